"""The administrator's Sieve scripts, which are read from files and apply to every account."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from mailraft.accounts.scripts.script_errors import ScriptStoreError
from mailraft.accounts.scripts.validation import check_script_size, decode_script_file
from mailraft.common import file_status
from mailraft.sieve import Script, ScriptError, compile_script

log = logging.getLogger(__name__)

SUFFIX: Final = ".sieve"
# rspamd adds X-Spam, and SpamAssassin and amavis add the other two fields.
SPAM_SCRIPT: Final = rb"""
require ["fileinto", "mailbox", "special-use"];
if anyof (
    header :is ["X-Spam", "X-Spam-Flag"] "yes",
    header :matches "X-Spam-Status" ["yes", "yes,*"]
) {
    fileinto :specialuse "\\Junk" :create "Junk";
}
"""


class GlobalScriptError(Exception):
    """A global script cannot be read or compiled. `setting` names the setting that lists it."""

    def __init__(self, setting: str, path: Path, cause: str) -> None:
        super().__init__(f"{path}: {cause}")
        self.setting = setting


@dataclass(frozen=True, slots=True)
class GlobalScriptSources:
    """The locations of the global scripts. `before` and `after` list files and directories."""

    before: Sequence[Path] = ()
    after: Sequence[Path] = ()
    include_dir: Path | None = None
    spam_to_junk: bool = False


class GlobalScriptSet(NamedTuple):
    """One version of all global scripts. `includes` is keyed by the name in `include :global`.

    `before` ends with the script of `spam_to_junk` if `files_spam` is true.
    """

    before: tuple[Script, ...]
    after: tuple[Script, ...]
    includes: Mapping[str, Script]
    files_spam: bool

    @property
    def has_own_scripts(self) -> bool:
        """Whether a script from a file runs for every message."""
        return len(self.before) + len(self.after) > self.files_spam


class _ScriptFile(NamedTuple):
    setting: str
    path: Path
    version: tuple[int, ...]


class GlobalScripts:
    """The current global scripts. The constructor raises GlobalScriptError if one is not valid."""

    def __init__(self, sources: GlobalScriptSources | None = None) -> None:
        self._sources = sources or GlobalScriptSources()
        self._files = self._list_files()
        self.current = self._compile(self._files)
        self.reload_error = ""

    async def reload_if_changed(self) -> None:
        """Load the scripts again if a file has changed.

        If any script is not valid, all previous scripts stay in use and `reload_error` is set.
        """
        if self._sources.before or self._sources.after or self._sources.include_dir:
            await asyncio.to_thread(self._reload)

    def _reload(self) -> None:
        try:
            files = self._list_files()
            if files == self._files:
                self.reload_error = ""
                return
            self.current, self._files, self.reload_error = self._compile(files), files, ""
        except GlobalScriptError as error:
            if str(error) != self.reload_error:
                log.error("the previous global Sieve scripts stay in use: %s", error)  # noqa: TRY400
            self.reload_error = str(error)
        else:
            log.info("reloaded the global Sieve scripts")

    def _list_files(self) -> list[_ScriptFile]:
        sources = self._sources
        locations = [("sieve_before", path) for path in sources.before]
        locations += [("sieve_after", path) for path in sources.after]
        if sources.include_dir is not None:
            locations.append(("sieve_global_dir", sources.include_dir))
        return [file for setting, path in locations for file in _list_location(setting, path)]

    def _compile(self, files: Sequence[_ScriptFile]) -> GlobalScriptSet:
        compiled = [(file, _compile_file(file)) for file in files]
        before = [script for file, script in compiled if file.setting == "sieve_before"]
        if self._sources.spam_to_junk:
            before.append(compile_script(SPAM_SCRIPT, "spam_to_junk"))
        return GlobalScriptSet(
            tuple(before),
            tuple(script for file, script in compiled if file.setting == "sieve_after"),
            {
                file.path.stem: script
                for file, script in compiled
                if file.setting == "sieve_global_dir"
            },
            self._sources.spam_to_junk,
        )


def _list_location(setting: str, location: Path) -> list[_ScriptFile]:
    try:
        paths = [location]
        if setting == "sieve_global_dir" or file_status.is_directory(location):
            # Editors keep their lock files under hidden names.
            visible = (each for each in location.iterdir() if not each.name.startswith("."))
            paths = sorted(each for each in visible if each.suffix == SUFFIX)
        return [_ScriptFile(setting, path, _read_version(path)) for path in paths]
    except OSError as error:
        path = Path(error.filename or location)
        raise GlobalScriptError(setting, path, error.strerror or str(error)) from error


def _read_version(path: Path) -> tuple[int, ...]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _compile_file(file: _ScriptFile) -> Script:
    try:
        check_script_size(file.path.stat().st_size)
        # Users can read the errors of these scripts, so the name does not disclose the directory.
        return compile_script(decode_script_file(file.path.read_bytes()), file.path.name)
    except OSError as error:
        raise GlobalScriptError(file.setting, file.path, error.strerror or str(error)) from error
    except (ScriptError, ScriptStoreError) as error:
        cause = str(error).removeprefix(f"{file.path.name}: ")
        raise GlobalScriptError(file.setting, file.path, cause) from error

"""Locations with Dovecot's variables, which name one import source for each account."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final
from urllib.parse import quote

from mailraft.common.errors import SettingsError
from mailraft.common.file_status import is_directory
from mailraft.migrate.sources.symlinks import is_absent

# Dovecot 2.4 has the long forms, and Dovecot 2.3 the short ones.
_PARTS: Final = {
    **dict.fromkeys(("%{user}", "%u"), "user"),
    **dict.fromkeys(("%{user|username}", "%{username}", "%n"), "username"),
    **dict.fromkeys(("%{user|domain}", "%{domain}", "%d"), "domain"),
}
_PATH_VARIABLE: Final = re.compile(r"(%\{[^}]*\}|%[A-Za-z%])")
# In a URL, % and two hexadecimal digits are an encoded character.
_URL_VARIABLE: Final = re.compile(r"(%\{[^}]*\}|%(?![0-9A-Fa-f]{2})[A-Za-z])")
# An import leaves these files next to its source.
_STATE_FILE: Final = re.compile(r"\.import\.(db|jsonl)[^/]*$")
_WILDCARD: Final = "\0"  # No file name contains this character.


class LocationTemplate:
    """A path or an IMAP URL in which %u, %n and %d stand for parts of an account ID.

    The constructor raises SettingsError if a variable is unknown or the user is not among them.
    """

    def __init__(self, text: str) -> None:
        self.is_url = "://" in text
        pieces = (_URL_VARIABLE if self.is_url else _PATH_VARIABLE).split(text)
        # Each item is literal text, and the name of the part that follows it or "".
        self._items: list[tuple[str, str]] = []
        for literal, variable in zip(pieces[::2], [*pieces[1::2], ""], strict=True):
            part = _PARTS.get(variable.replace(" ", ""), "")
            if variable not in ("", "%%") and not part:
                raise SettingsError(
                    f"{text} has the unknown variable {variable}", "use %u, %n or %d"
                )
            self._items.append((literal + "%" * (variable == "%%"), part))
        if not {"user", "username"} & {part for _, part in self._items}:
            raise SettingsError(
                f"{text} is the same for every account", "include %u or %n, as in /var/vmail/%d/%n"
            )

    def expand(self, account: str) -> str:
        """Return the location of an account. Raises SettingsError if its ID is unsuitable."""
        username, at, domain = account.rpartition("@")
        values = {"": "", "user": account, "username": username if at else account}
        values["domain"] = domain if at else ""
        result = ""
        for literal, part in self._items:
            value = values[part]
            if not self.is_url and ("/" in value or "\0" in value or value in (".", "..")):
                raise SettingsError(f"{value!r} cannot be the name of a file or directory")
            result += literal + (quote(value, safe="") if self.is_url else value)
        return result

    def find_accounts(self) -> dict[str, str]:
        """Return the account IDs that the existing paths stand for. A URL yields none.

        Each ID maps to "", or to the reason why its path cannot be read. The parts of an ID that an
        unreadable directory hides are given as "*".
        """
        if self.is_url:
            return {}
        expression, seen = "", set[str]()
        for literal, part in self._items:
            group = f"(?P={part})" if part in seen else f"(?P<{part}>[^/]+)"
            expression += re.escape(literal) + (group if part else "")
            seen.add(part)
        pattern = "".join(literal + _WILDCARD * bool(part) for literal, part in self._items)
        accounts = {}
        for path, problem in _expand_wildcards(pattern):
            if (match := re.fullmatch(expression, path)) and not _STATE_FILE.search(path):
                parts = match.groupdict()
                address = "@".join(filter(None, (parts.get("username"), parts.get("domain"))))
                accounts[parts.get("user") or address] = problem
        return dict(sorted(accounts.items()))


def _expand_wildcards(pattern: str) -> Iterator[tuple[str, str]]:
    """Yield each path that matches or cannot be read, with the error. `glob` would omit those."""
    start = pattern.rfind("/", 0, pattern.find(_WILDCARD)) + 1
    directory = pattern[:start]
    name, slash, rest = pattern[start:].partition("/")
    try:
        if _WILDCARD not in pattern:
            if not is_absent(Path(pattern)) and (
                not pattern.endswith("/") or is_directory(Path(pattern))
            ):
                yield pattern, ""
            return
        if is_absent(Path(directory)) or not is_directory(Path(directory)):
            return
        entries = [each.name for each in Path(directory).iterdir()]
    except OSError as error:
        yield pattern.replace(_WILDCARD, "*"), f"{error.filename} cannot be read: {error.strerror}"
        return
    name_pattern = glob.escape(name).replace(_WILDCARD, "*")
    for entry in entries:
        is_hidden = entry.startswith(".") and not name.startswith(".")
        if fnmatchcase(entry, name_pattern) and not is_hidden and entry != "lost+found":
            yield from _expand_wildcards(directory + entry + slash + rest)

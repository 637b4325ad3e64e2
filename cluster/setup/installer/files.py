"""Installs the files of a bundle, and preserves local edits as dpkg and ucf do."""

from __future__ import annotations

import difflib
import hashlib
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .archive import Bundle
from .context import Installation, compute_fingerprint
from .errors import InstallError, RefusedError
from .manifest import FileEntry
from .paths import (
    FAIL2BAN_DIRECTORY,
    SETTINGS_DIRECTORY,
    TLS_CERTIFICATE,
    TLS_KEY,
    USER,
    WEB_SETTINGS_DIRECTORY,
    WEB_TLS_COPIES,
    WEB_USER,
    get_user,
)

CERTBOT_DIRECTORY = "/etc/letsencrypt"
CERTBOT_HOOK = f"{CERTBOT_DIRECTORY}/renewal-hooks/deploy/mailraft"
# Any other file in the settings directory may be a key or a password, whatever its name is. Such a
# file is never merged, and its content is never printed or copied into the state.
_PRINTABLE_SUFFIXES = (".toml", ".env", ".sieve")
_DIFF_LINES_MAX = 40


@dataclass(frozen=True, slots=True)
class _Change:
    entry: FileEntry
    content: bytes | None  # None removes the file.
    description: str
    needs_backup: bool = False


class FilePlan:
    """The changes that bring the files of a host up to date. Creating a plan changes nothing."""

    def __init__(self, run: Installation, bundle: Bundle) -> None:
        self._run = run
        self._changes: dict[str, _Change] = {}
        self._notes: list[str] = []
        self._wanted = {
            each: bundle.read_file(each)
            for each in run.manifest.files
            # The jail would keep an existing fail2ban from starting without the packages it needs.
            if not (run.options.storage_only and each.path.startswith(FAIL2BAN_DIRECTORY))
        }
        self._tls_sources = run.state.tls_sources if run.manifest.tls_certificate else ""
        self.conflicts: list[str] = []
        if run.manifest.tls_certificate and not run.options.storage_only:
            self._plan_tls_copies()
        for entry, content in self._wanted.items():
            self._plan_file(entry, content)
        self._obsolete = run.state.digests.keys() - {each.path for each in self._wanted}
        if run.options.storage_only:
            self._obsolete = set()
        for path in sorted(self._obsolete):
            self._plan_removal(path)
        if not run.options.storage_only:
            self._plan_web_tls_copies()

    def read(self, path: str) -> bytes | None:
        """Return the content that a file has after the plan is applied."""
        return self._changes[path].content if path in self._changes else self._run.host.read(path)

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Make the changes, and undo them if the block raises InstallError."""
        run = self._run
        for note in self._notes:
            run.note(note)
        previous = {path: run.host.read(path) for path in self._changes}
        for path, change in self._changes.items():
            if run.announce(change.description):
                if change.needs_backup:
                    run.back_up(path)
                self._write(change.entry, change.content)
        try:
            yield
        except InstallError:
            for path, change in self._changes.items():
                self._write(change.entry, previous[path])
            raise
        for path in self._obsolete:
            del run.state.digests[path]
            run.state.texts.pop(path, None)
        for entry, content in self._wanted.items():
            run.state.digests[entry.path] = entry.sha256
            if _may_be_secret(entry.path):
                run.state.texts.pop(entry.path, None)  # An earlier release may have copied it.
            else:
                run.state.texts[entry.path] = _decode(content)
        run.state.tls_sources = self._tls_sources
        run.save_state()

    def _write(self, entry: FileEntry, content: bytes | None) -> None:
        if content is None:
            self._run.host.path(entry.path).unlink(missing_ok=True)
        else:
            self._run.host.write(entry.path, content, entry.mode, entry.owner, entry.group)

    def _plan_file(self, entry: FileEntry, content: bytes) -> None:
        path = entry.path
        current, installed = self._run.host.read(path), self._run.state.digests.get(path)
        if current == content:
            return
        if current is None:
            self._changes[path] = _Change(entry, content, f"create {path}")
        elif _digest(current) == installed:
            self._changes[path] = _Change(entry, content, f"update {path}")
        elif entry.sha256 == installed:
            self._notes.append(f"{path} has local edits, which are kept")
        elif (merged := self._merge(path, current, content)) is not None:
            if merged != current:
                self._changes[path] = _Change(entry, merged, f"update {path}, keeping local edits")
        elif self._run.options.on_conflict == "replace":
            self._changes[path] = _Change(entry, content, f"replace {path}", needs_backup=True)
        elif self._run.options.on_conflict == "keep":
            self._notes.append(f"{path} is kept, without the bundle's changes")
        else:
            self.conflicts.append(_describe_conflict(path, current, content))

    def _merge(self, path: str, current: bytes, wanted: bytes) -> bytes | None:
        """Apply the bundle's changes to an edited file. Return None if they overlap the edits."""
        if path not in self._run.state.texts:
            return None
        versions = {"local": current, "base": _encode(self._run.state.texts[path]), "new": wanted}
        with tempfile.TemporaryDirectory() as directory:
            for name, content in versions.items():
                Path(directory, name).write_bytes(content)
            # With --show-overlap, a change that both sides have made is not a conflict.
            result = self._run.host.try_run(
                "diff3", "--merge", "--show-overlap", *(f"{directory}/{each}" for each in versions)
            )
        return None if result.returncode else _encode(result.stdout)

    def _plan_removal(self, path: str) -> None:
        current = self._run.host.read(path)
        if current is None:
            return
        if _digest(current) == self._run.state.digests[path]:
            mode = self._run.host.path(path).stat().st_mode & 0o777
            entry = FileEntry(path, mode, "root", get_user(path), "")
            self._changes[path] = _Change(entry, None, f"remove {path}")
        else:
            self._notes.append(
                f"{path} is no longer in the bundle, but is kept for its local edits"
            )

    def _plan_tls_copies(self) -> None:
        """Copy the certificate for mail clients to a place where the gateway can read it."""
        manifest, host = self._run.manifest, self._run.host
        sources = {TLS_KEY: manifest.tls_key, TLS_CERTIFICATE: manifest.tls_certificate}
        self._tls_sources = compute_fingerprint(map(host.read, sources.values()))
        # A copy that differs from its unchanged source was renewed in place, and is the newer one.
        keeps_copies = self._tls_sources == self._run.state.tls_sources and all(
            map(host.read, sources)
        )
        for path, source in sources.items():
            content = host.read(source)
            if content is None:
                raise RefusedError(
                    f"{source} does not exist on this host",
                    "install the TLS certificate and its key there, or give `mailraft setup` "
                    "another --tls-certificate",
                )
            entry = FileEntry(path, 0o640, "root", USER, _digest(content))
            current = host.read(path)
            # An earlier bundle may have contained the file, and it must not be removed now.
            installed = self._run.state.digests.pop(path, None)
            if current != content and keeps_copies:
                self._notes.append(f"{path} has local edits, which are kept")
            elif current != content:
                needs_backup = current is not None and _digest(current) != installed
                self._changes[path] = _Change(
                    entry, content, f"copy {source} to {path}", needs_backup
                )
        if manifest.tls_certificate.startswith(f"{CERTBOT_DIRECTORY}/"):
            if manifest.has_web:
                sources |= {path: sources[each] for path, each in WEB_TLS_COPIES.items()}
            hook = _render_certbot_hook(sources)
            self._wanted[FileEntry(CERTBOT_HOOK, 0o755, "root", "root", _digest(hook))] = hook

    def _plan_web_tls_copies(self) -> None:
        """Give the web process the certificate of the gateways, or remove it with the process."""
        run = self._run
        if not run.manifest.has_web and "web" not in run.state.units.values():
            return  # The files may belong to a web process that was installed by hand.
        for path, source in WEB_TLS_COPIES.items():
            content = self.read(source) if run.manifest.has_web else None
            if content != run.host.read(path):
                entry = FileEntry(path, 0o640, "root", WEB_USER, "")
                change = f"remove {path}" if content is None else f"copy {source} to {path}"
                self._changes[path] = _Change(entry, content, change)


def _render_certbot_hook(sources: dict[str, str]) -> bytes:
    lines = ["#!/bin/sh", "# Gives a renewed certificate to mailraft and Postfix.", "set -e"]
    for path, source in sources.items():
        lines.append(f"install -g {get_user(path)} -m 0640 {shlex.quote(source)} {path}.new")
    lines.append(f"sync {' '.join(f'{path}.new' for path in sources)}")
    lines += [f"mv {path}.new {path}" for path in sources]
    lines += sorted({f"sync {Path(path).parent}" for path in sources})
    return "\n".join([*lines, "systemctl try-reload-or-restart postfix", ""]).encode()


def _may_be_secret(path: str) -> bool:
    is_setting = path.startswith((SETTINGS_DIRECTORY, WEB_SETTINGS_DIRECTORY))
    return is_setting and not path.endswith(_PRINTABLE_SUFFIXES)


def _describe_conflict(path: str, current: bytes, wanted: bytes) -> str:
    summary = f"{path} has local edits that conflict with the bundle"
    if _may_be_secret(path):
        return summary
    local, new = (each.decode(errors="replace").splitlines() for each in (current, wanted))
    diff = list(difflib.unified_diff(local, new, "local", "bundle", n=0, lineterm=""))
    return "\n    ".join([f"{summary}:", *diff[:_DIFF_LINES_MAX]])


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _decode(content: bytes) -> str:
    return content.decode(errors="surrogateescape")


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")

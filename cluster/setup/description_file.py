"""Reads setup.toml, applies the changes of a command line, and writes it back."""

from __future__ import annotations

import copy
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

from mailraft.cluster import toml_format
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import settings
from mailraft.cluster.setup.description import Description, merge
from mailraft.common import file_status, private_files, textfile

HEADER = (
    "# The description of a mail server (docs/setup.md). After you edit it, run `mailraft setup`\n"
    "# again and install the bundles that changed.\n"
)
_REQUIRED_OPTIONS = {
    "hosts": "--host NAME=ADDRESS",
    "domains": "--domain DOMAIN",
    "tls_certificate": "--tls-certificate FILE",
}


@dataclass(frozen=True, slots=True)
class DescriptionChanges:
    """The changes that a command line makes to a description."""

    values: Mapping[str, Any] = field(default_factory=dict)
    added_domains: Sequence[str] = ()
    removed_keys: Sequence[Sequence[str]] = ()
    initial_values: Mapping[str, Any] = field(default_factory=dict)  # Only for a new description.


class DescriptionFile:
    """A description with changes that are not saved yet. Construction raises SettingsError."""

    def __init__(self, path: Path, changes: DescriptionChanges) -> None:
        self._path = path
        self._text, self._stored = _read(path)
        self._values, self.absent_keys = _apply(self._stored, changes)
        missing = [text for name, text in _REQUIRED_OPTIONS.items() if name not in self._values]
        if missing:
            raise SettingsError(f"the description {path} is incomplete", f"add {' '.join(missing)}")
        self.description = settings.validate(Description, _add_defaults(self._values), path)

    def save(self) -> Path | None:
        """Write the changes.

        If that would lose comments or formatting, keep the previous file and return its path.
        """
        if self._values == self._stored:
            return None
        text, copy_path = self._append_new_tables(), None
        if text is None:
            text = _format(self._values)
            if self._text not in ("", _format(self._stored)):
                copy_path = private_files.save_numbered_copy(self._path)
        private_files.replace(self._path, text.encode())
        return copy_path

    def _append_new_tables(self) -> str | None:
        """Return the edited file with new tables at its end, or None if that is not the change."""
        if self._text in ("", _format(self._stored)):
            return None
        added = toml_format.format_document(_subtract(self._values, self._stored))
        text = f"{self._text.rstrip()}\n\n{added}"
        try:
            return text if tomllib.loads(text) == self._values else None
        except tomllib.TOMLDecodeError:
            return None


def _read(path: Path) -> tuple[str, dict[str, Any]]:
    if not file_status.exists(path):
        return "", {}
    try:
        text = textfile.read(path)
        return text, tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"{path} is not valid TOML: {error}") from error
    except ValueError as error:
        raise SettingsError(f"{path} {error}") from error


def _format(values: Mapping[str, Any]) -> str:
    return HEADER + toml_format.format_document(values)


def _apply(stored: dict[str, Any], changes: DescriptionChanges) -> tuple[dict[str, Any], list[str]]:
    """Return the changed values, and the keys that could not be removed because they are absent."""
    values, absent = copy.deepcopy(stored or dict(changes.initial_values)), []
    for *parents, name in changes.removed_keys:
        table: Any = values
        for parent in parents:
            table = table.get(parent) if isinstance(table, dict) else None
        if isinstance(table, dict) and name in table:
            del table[name]
        else:
            absent.append(".".join((*parents, name)))
    values = merge(values, changes.values)
    domains = values.get("domains", [])
    if changes.added_domains and isinstance(domains, list):
        added = dict.fromkeys(each for each in changes.added_domains if each not in domains)
        values["domains"] = [*domains, *added]
    # The host name is stored, so that it does not change with the list of domains.
    if isinstance(domains := values.get("domains"), list) and domains:
        values.setdefault("hostname", f"mail.{domains[0]}".lower())
    return values, absent


def _add_defaults(values: dict[str, Any]) -> dict[str, Any]:
    certificate = PurePosixPath(str(values["tls_certificate"]))
    key_name = "privkey.pem" if certificate.name == "fullchain.pem" else f"{certificate.stem}.key"
    return {"tls_key": str(certificate.parent / key_name), **values}


def _subtract(values: Mapping[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that are new or different."""
    return {
        name: _subtract(value, stored[name])
        if isinstance(value, Mapping) and isinstance(stored.get(name), Mapping)
        else value
        for name, value in values.items()
        if stored.get(name) != value
    }

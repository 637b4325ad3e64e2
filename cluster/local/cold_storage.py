"""Chooses the cold storage settings of a local cluster's nodes, and remembers them between runs.

A run that omitted the bucket could not read the bodies that an earlier run has moved there.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

from mailraft.cluster import toml_format
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.errors import SettingsError
from mailraft.common import file_status, private_files
from mailraft.objects.encryption import PURPOSE_COLD_STORAGE, KeyRing
from mailraft.objects.s3 import parse_url

SETTINGS_FILE, KEY_FILE = "cold.toml", "cold.key"


def prepare_settings(directory: Path, url: str, key_file: Path | None) -> dict[str, str]:
    """Return the node settings for the given options, which default to those of the last run.

    The first run with a bucket creates a key file unless it names one. Raises SettingsError.
    """
    path = directory / SETTINGS_FILE
    try:
        values: dict[str, str] = (
            tomllib.loads(path.read_text("utf-8-sig")) if file_status.exists(path) else {}
        )
    except ValueError as error:
        raise SettingsError(f"{path} is not valid TOML: {error}") from None
    if not url and key_file is None:
        return values
    values["cold_url"] = url or values.get("cold_url", "")
    try:
        parse_url(values["cold_url"])
    except ValueError as error:
        raise SettingsError(f"--cold-url: {error}") from None
    if key_file is not None:
        _check_key_file(key_file)
        values["cold_key_file"] = str(key_file.absolute())
    elif "cold_key_file" not in values:
        if not file_status.exists(directory / KEY_FILE):
            create_key_file(directory / KEY_FILE, PURPOSE_COLD_STORAGE)
        values["cold_key_file"] = f"../{KEY_FILE}"  # This is relative to a node's directory.
    private_files.replace(path, toml_format.format_document(values).encode())
    return values


def _check_key_file(path: Path) -> None:
    hint = "to create a key file, run: mailraft backup create-key --cold --key-file FILE"
    try:
        KeyRing.parse(path.read_bytes(), PURPOSE_COLD_STORAGE)
    except OSError as error:
        raise SettingsError(f"cannot read --cold-key-file {path}: {error.strerror}", hint) from None
    except ValueError as error:
        raise SettingsError(f"--cold-key-file {path} is not a key file: {error}", hint) from None

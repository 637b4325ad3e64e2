"""Creates and reads the file of the web key, which authenticates sessions, admins and tokens."""

from __future__ import annotations

import re
import secrets
from pathlib import Path

from mailraft.cluster.errors import SettingsError
from mailraft.common import file_status, private_files, textfile

FILE_NAME = "web.secret"  # The file web.key is the private key of the certificate web.pem.
KEY_BYTES = 32
_HINT = (
    f"use the {FILE_NAME} of the cluster's web processes; if there is none yet, "
    "`mailraft certs init` or `mailraft setup --web` creates it"
)


def ensure(directory: Path, *, dry_run: bool = False) -> bool:
    """Create the key in a directory unless it exists, and return whether it was missing.

    It is never renewed, because a new key invalidates all admins and tokens.
    """
    path = directory / FILE_NAME
    is_missing = not file_status.exists(path)
    if is_missing and not dry_run:
        private_files.replace(path, f"{secrets.token_hex(KEY_BYTES)}\n".encode())
    return is_missing


def read(path: Path) -> bytes:
    """Return the key in a file. Raises SettingsError, which never quotes the content."""
    try:
        text = textfile.read(path).strip()
    except OSError as error:
        raise SettingsError(f"cannot read the web key {path}: {error.strerror}", _HINT) from error
    except ValueError:
        text = ""
    if not re.fullmatch(f"[0-9a-fA-F]{{{2 * KEY_BYTES}}}", text):
        raise SettingsError(
            f"{path} is not a web key, which consists of {2 * KEY_BYTES} hexadecimal digits", _HINT
        )
    return bytes.fromhex(text)

"""Identifies a build of the native core. setup.py runs this file, so it imports only the standard
library.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

SOURCES = Path(__file__).with_name("core")


def source_digest(folder: Path = SOURCES) -> str:
    """Returns a hash of the C++ sources; empty if there are none, as in an installed wheel."""
    files = sorted([*folder.rglob("*.cpp"), *folder.rglob("*.h")])
    digests = b"".join(hashlib.sha256(each.read_bytes()).digest() for each in files)
    return hashlib.sha256(digests).hexdigest() if files else ""


def build_id(version: str) -> str:
    """Returns the string that is compiled into the library."""
    return f"{version}/{source_digest()}"


def is_current(built: str, version: str, folder: Path = SOURCES) -> bool:
    """Returns whether a library with this build id belongs to the installed code.

    The sources are compared too, because a checkout can change without a new installation.
    """
    built_version, _, built_digest = built.partition("/")
    return built_version == version and source_digest(folder) in ("", built_digest)

"""Identifies a build of the native core.

setup.py runs this file, so it imports only the standard library.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

SOURCES = Path(__file__).with_name("core")


def source_digest(directory: Path = SOURCES) -> str:
    """Return a hash of the C++ sources, or an empty string if they are absent, as in a wheel."""
    files = sorted([*directory.rglob("*.cpp"), *directory.rglob("*.h")])
    digests = b"".join(hashlib.sha256(each.read_bytes()).digest() for each in files)
    return hashlib.sha256(digests).hexdigest() if files else ""


def build_id(version: str) -> str:
    """Return the build id to compile into the library: the package version and a source hash."""
    return f"{version}/{source_digest()}"


def is_current(built: str, version: str, directory: Path = SOURCES) -> bool:
    """Return whether a library with the build id `built` matches the installed code.

    The sources are compared as well as the version, because a checkout can change without being
    reinstalled.
    """
    built_version, _, built_digest = built.partition("/")
    return built_version == version and source_digest(directory) in ("", built_digest)

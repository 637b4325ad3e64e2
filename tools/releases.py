"""Reads the commit of each release from CHANGELOG.md.

The section of each release has one machine-readable marker:
    <!-- release 0.1.0 commit: 0123456789abcdef0123456789abcdef01234567 -->

A commit cannot contain its own hash, so the marker says "(entered by the next commit)" at first.
Run this script to list each version and its commit, newest first.
"""

import re
from dataclasses import dataclass
from pathlib import Path

CHANGELOG = Path(__file__).parent.parent / "CHANGELOG.md"

_MARK = re.compile(r"^<!-- release (?P<version>\S+) commit: (?P<commit>.+?) -->$", re.MULTILINE)
_COMMIT = re.compile(r"[0-9a-f]{40}")
PENDING = "(entered by the next commit)"


@dataclass(frozen=True)
class Release:
    """A released version and its commit, which is None until the changelog records it."""

    version: str
    commit: str | None


def parse_releases(changelog: str) -> list[Release]:
    """Return all releases that a changelog marks, newest first.

    Raises ValueError if a marker has neither a full commit hash nor the placeholder.
    """
    result = []
    for mark in _MARK.finditer(changelog):
        commit = mark["commit"]
        if commit != PENDING and not _COMMIT.fullmatch(commit):
            raise ValueError(f"release {mark['version']}: {commit!r} is not a full commit hash")
        result.append(Release(mark["version"], None if commit == PENDING else commit))
    return result


def find_last_release(changelog: str) -> Release | None:
    """Return the newest release whose commit is recorded, or None."""
    return next((release for release in parse_releases(changelog) if release.commit), None)


def find_previous_release(changelog: str, version: str) -> Release | None:
    """Return the newest recorded release other than `version`, which is upgraded from it."""
    others = (each for each in parse_releases(changelog) if each.version != version)
    return next((release for release in others if release.commit), None)


if __name__ == "__main__":
    for release in parse_releases(CHANGELOG.read_text("utf-8")):
        print(release.version, release.commit or PENDING)

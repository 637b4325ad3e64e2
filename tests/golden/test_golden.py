"""Tests that the stored bytes of every release decode to the values recorded next to them.

If a stored type or field has no sample yet, run tests/golden/make.py.
"""

import subprocess
from pathlib import Path

import pytest
from google.protobuf.message import Message

from golden_samples import (
    GOLDEN_DIRECTORY,
    build_sample,
    list_covered_fields,
    list_stored_types,
    to_text,
)
from releases import CHANGELOG, Release, parse_releases

TYPES = {kind.DESCRIPTOR.name: kind for kind in list_stored_types()}
ROOT = GOLDEN_DIRECTORY.parents[1]
FILES = sorted(GOLDEN_DIRECTORY.glob("*/*.hex"))


def read_samples(kind: type[Message], name: str) -> list[Message]:
    """Return the decoded samples of a type from every release that has one."""
    samples = [path.read_text() for path in FILES if path.stem == name]
    return [kind.FromString(bytes.fromhex(text)) for text in samples]


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_released_samples_decode_to_recorded_values(path: Path) -> None:
    """The current code decodes every sample of every release to its original values."""
    message = TYPES[path.stem].FromString(bytes.fromhex(path.read_text()))
    assert to_text(message) == path.with_suffix(".txt").read_text()


@pytest.mark.parametrize("name", sorted(TYPES))
def test_every_stored_type_has_a_sample(name: str) -> None:
    """Every field of every record and command has a sample that later versions must decode."""
    kind = TYPES[name]
    covered = {
        field for message in read_samples(kind, name) for field in list_covered_fields(message)
    }
    assert covered == list_covered_fields(build_sample(kind)), "run tests/golden/make.py"
    assert read_samples(kind, name), "run tests/golden/make.py"


def test_no_stored_type_has_a_map() -> None:
    """Stored types have no map fields, whose undefined order would make replicas differ."""
    for kind in list_stored_types():
        for field in kind.DESCRIPTOR.fields:
            nested = field.message_type
            assert nested is None or not nested.GetOptions().map_entry, field.full_name


@pytest.mark.parametrize(
    "release", parse_releases(CHANGELOG.read_text("utf-8")), ids=lambda each: each.version
)
def test_released_samples_are_unchanged(release: Release) -> None:
    """The sample directory of a release is identical to that in the release commit."""
    if release.commit is None:
        pytest.skip("not applicable: the changelog does not record the commit of this release yet")
    directory = f"tests/golden/{release.version}"
    command = ("git", "diff", "--name-only", release.commit, "--", directory)
    changed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if changed.returncode != 0:
        pytest.skip(f"no git history to compare with: {changed.stderr.strip()}")
    assert changed.stdout == ""

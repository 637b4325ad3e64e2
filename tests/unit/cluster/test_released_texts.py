"""Tests that JSON output keeps the keys and enumerated values of release 0.4.0."""

from __future__ import annotations

from pathlib import Path

import pytest

from mailraft.cluster import released_texts
from mailraft.cluster.ops.recovery import describe_condition
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.migrate.sources import kinds


@pytest.mark.parametrize(
    ("start", "key"),
    [
        (b"a {} shopping list", "no mail: it begins with 'a {} shopping list'"),
        (b"\x1f\x8b", "compressed with gzip: unpack it first"),
        (b"\xd0\xcf\x11\xe0", "a file of Outlook: save it as .eml"),
        (
            b"x\nFrom a Sat 10:00\nTo: b\n",
            "an mbox from line 2 on, but it begins with 'x'",
        ),
        (b"", "empty"),
    ],
)
def test_reasons_for_ignored_files(start: bytes, key: str) -> None:
    """The description of a file that is not imported maps to its released key."""
    assert released_texts.to_released_import_reason(kinds.describe_file(start)) == key


def test_every_mapped_reason_is_in_use() -> None:
    """Rewording a reason without updating the table would change its key, and fails here."""
    package = Path(released_texts.__file__).parents[1] / "migrate"
    source = "".join(each.read_text() for each in package.rglob("*.py"))
    for template in released_texts.IMPORT_REASONS:
        assert all(part in source for part in template.split("{}")), template


@pytest.mark.parametrize(
    ("copy", "condition"),
    [
        (pb.SurveyedReplica(copy="quarantine"), "set aside, has no log"),
        (pb.SurveyedReplica(amnesic=True), "began on an empty disk, has no log"),
        (
            pb.SurveyedReplica(refilling=True, damage="a: quarantined"),
            "is being filled again after damage: a: quarantined",
        ),
        (pb.SurveyedReplica(last_term=1), "runs, given up when the shard was recovered before"),
    ],
)
def test_conditions_of_copies(copy: pb.SurveyedReplica, condition: str) -> None:
    """The condition of a copy maps to its released value, and the damage text is unchanged."""
    assert released_texts.to_released_condition(describe_condition(copy, 1)) == condition

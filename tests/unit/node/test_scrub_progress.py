"""The saved progress of the scrub is used only if it is intact and belongs to the current pass."""

import pytest

from mailraft.node.engine.files.scrub_files import FileFingerprint
from mailraft.node.repair.rebuild import SCRUB_FILE
from mailraft.node.repair.scrub_progress import (
    ScrubPosition,
    ScrubState,
    load,
    load_position,
    save,
)

SAVED = ScrubPosition(5, file="000007.sst", group=3, section=1, key="ab")


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        pytest.param(ScrubState(begun_ms=5), SAVED, id="in the files"),
        pytest.param(ScrubState(begun_ms=5, completed_ms=9, group=0), SAVED, id="clock set back"),
        pytest.param(ScrubState(begun_ms=6), ScrubPosition(6), id="another pass"),
        pytest.param(ScrubState(begun_ms=5, completed_ms=5), ScrubPosition(), id="complete"),
    ],
)
def test_only_an_unfinished_pass_has_a_position(tmp_path, state, expected):
    """The position of another pass would skip data."""
    save(tmp_path, state, SAVED)
    assert load_position(tmp_path, load(tmp_path / SCRUB_FILE)) == expected


def test_a_state_with_a_wrong_checksum_is_ignored(tmp_path):
    """A changed digit leaves the JSON valid, but would make an intact file look damaged."""
    state = ScrubState(passes=2, files={"000007.sst": FileFingerprint(1, 12345, "digest")})
    save(tmp_path, state, SAVED)
    path = tmp_path / SCRUB_FILE
    assert load(path) == state
    path.write_text(path.read_text().replace("12345", "12346"))
    assert load(path) == ScrubState()


def test_a_failure_to_save_does_not_stop_the_scrub(tmp_path):
    """The disk may be full."""
    save(tmp_path / "missing", ScrubState(passes=1), SAVED)
    assert load(tmp_path / "missing" / SCRUB_FILE) == ScrubState()

"""The check for private words finds them in prose and in names, and accepts released names."""

import pytest

from private_words import EXEMPTION, find_private_words


@pytest.mark.parametrize(
    "line",
    [
        "# Each door has a port.",
        "def give_way(): ...",
        "class BatchLane: ...",
        "PATIENCE_S = 1",
        "The replica is amnesic until then.",
    ],
)
def test_a_private_word_is_reported_with_its_line(line):
    """A released name is no excuse for using its word in prose."""
    ((number, message),) = find_private_words(f"first line\n{line}\n", {"amnesic"})
    assert number == 2
    assert "write:" in message


@pytest.mark.parametrize(
    "line",
    [
        "Leave headroom in the control plane for their requests.",
        "if reply.amnesic:",
        "Reply(amnesic=True)",
        "The field `amnesic` of GroupBirth",
        f'KEY = b"birth"  # {EXEMPTION}',
    ],
)
def test_other_words_and_released_names_are_accepted(line):
    """Only whole words match, and a name that cannot change is accepted as a name."""
    assert not list(find_private_words(line, {"amnesic", "GroupBirth"}))

"""The access rights of RFC 4314, as the letters of the API and as the bit masks that are stored."""

from __future__ import annotations

from typing import Final

# The position of a letter is the number of its bit, so the order must never change.
LETTERS: Final = "lrswipkxtea"
LOOKUP, READ, SEEN, WRITE, INSERT, POST, CREATE, DELETE, MARK_DELETED, EXPUNGE, ADMINISTER = (
    1 << number for number in range(len(LETTERS))
)
ALL: Final = (1 << len(LETTERS)) - 1
SEND_AS: Final = 1 << 13  # This right has no letter.
# Each of these rights reveals that a mailbox exists (MYRIGHTS in RFC 4314 section 4).
REVEALING: Final = LOOKUP | READ | INSERT | CREATE | DELETE | ADMINISTER


def parse_letters(letters: str) -> int:
    """Return the bit mask of rights, or raise ValueError for an unknown letter."""
    if not (distinct := set(letters)) <= set(LETTERS):
        raise ValueError(f"must contain only the letters {LETTERS}")
    return sum(1 << LETTERS.index(each) for each in distinct)


def format_letters(mask: int) -> str:
    """Return the letters of the rights in a bit mask, in their standard order."""
    return "".join(each for number, each in enumerate(LETTERS) if mask >> number & 1)

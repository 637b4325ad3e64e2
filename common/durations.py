"""Formats durations as the commands accept them."""

from __future__ import annotations


def format_duration(milliseconds: int) -> str:
    """Format milliseconds in the largest unit that divides them: 90000 is "90s", and 0 is "0"."""
    for unit, length in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)):
        if milliseconds and milliseconds % length == 0:
            return f"{milliseconds // length}{unit}"
    return f"{milliseconds}ms" if milliseconds else "0"

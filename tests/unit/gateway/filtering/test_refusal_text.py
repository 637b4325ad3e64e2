"""Tests of the text with which `ereject` refuses a message."""

from __future__ import annotations

import pytest

from mailraft.gateway.filtering.planning import DEFAULT_REASON, REASON_MAX_CHARS, sanitize_reason


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("Why?\r\n250 ok\x00\u2028.", "Why? 250 ok ."),
        ("Grüße, 5 €", "Grusse, 5 ?"),
        ("Не пишите мне", DEFAULT_REASON),
        (" \r\n", DEFAULT_REASON),
        ("x" * 5_000, "x" * REASON_MAX_CHARS),
    ],
    ids=["controls", "accents", "cyrillic", "empty", "long"],
)
def test_a_reason_becomes_one_ascii_line(reason: str, expected: str) -> None:
    """A script cannot add a reply line, and the reply is never empty or unreadable."""
    assert sanitize_reason(reason) == expected

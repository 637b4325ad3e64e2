"""Tests of parsing sizes, durations and times in CLI arguments."""

from __future__ import annotations

import time

import pytest
import typer

from mailraft.cluster.cli.quantities import parse_duration_argument, parse_size_bytes, parse_time_ms


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("5000000000", 5_000_000_000),
        ("5G", 5 << 30),
        ("500mb", 500 << 20),
        ("1KiB", 1024),
    ],
)
def test_sizes(text: str, size: int) -> None:
    """A size is a number of bytes, optionally with a case-insensitive unit."""
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "-1", "5 G", "5iB", "1.5G", "much"])
def test_an_invalid_size(text: str) -> None:
    """An invalid size is a usage error."""
    with pytest.raises(typer.BadParameter, match="is not a size"):
        parse_size_bytes(text)


def test_durations() -> None:
    """A nonzero duration requires a unit, because a bare number would be ambiguous."""
    assert (
        parse_duration_argument("0"),
        parse_duration_argument("90s"),
        parse_duration_argument("2w"),
    ) == (0, 90_000, 1_209_600_000)
    with pytest.raises(typer.BadParameter, match="expected a duration with a unit"):
        parse_duration_argument("30")


def test_accepted_time_formats(monkeypatch: pytest.MonkeyPatch) -> None:
    """A time is a date, an ISO 8601 time with or without a zone, or an age."""
    assert (
        parse_time_ms("2026-01-01")
        == parse_time_ms("2026-01-01T01:00:00+01:00")
        == 1_767_225_600_000
    )
    monkeypatch.setattr(time, "time", lambda: 10_000.0)
    assert parse_time_ms("2h") == 10_000_000 - 7_200_000
    with pytest.raises(typer.BadParameter, match="is not a time"):
        parse_time_ms("soon")

"""Tests of parsing sizes, durations and times in CLI arguments."""

from __future__ import annotations

import time

import pytest
import typer

from mailraft.cluster.cli.quantities import (
    make_duration_parser,
    parse_duration_argument,
    parse_mebibytes,
    parse_size_bytes,
    parse_time_ms,
)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("5000000000", 5_000_000_000),
        ("5G", 5 << 30),
        ("500mb", 500 << 20),
        ("1KiB", 1024),
        ("1.5G", 3 << 29),
        (" 500 MB ", 500 << 20),
        ("100 bytes", 100),
    ],
)
def test_sizes(text: str, size: int) -> None:
    """A size is a number of bytes, optionally with a case-insensitive unit."""
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "-1", "1,5G", "5iB", "1.5", "1 000", "1G500M", "much"])
def test_an_invalid_size(text: str) -> None:
    """An invalid size is a usage error."""
    with pytest.raises(typer.BadParameter, match="is not a size"):
        parse_size_bytes(text)


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        (parse_size_bytes, "1,5 GB", "decimal point"),
        (parse_size_bytes, "1,500 MB", "thousands"),
        (parse_size_bytes, "1 500 MB", "thousands"),
        (parse_size_bytes, "-5G", "minus"),
        (parse_duration_argument, "1,5h", "decimal point"),
        (parse_duration_argument, "6 months", "30d"),
        (parse_duration_argument, "1y", "365d"),
    ],
)
def test_a_refusal_names_its_cause(parse, text, cause):
    """The message says what to change."""
    with pytest.raises(typer.BadParameter, match=cause):
        parse(text)


def test_a_point_that_may_separate_thousands_is_reported(capsys):
    """A script keeps its result, and a person learns how the size was read."""
    assert parse_size_bytes("0.125G") == 128 << 20
    assert capsys.readouterr().err == ""
    assert parse_size_bytes("1.500 MB") == 3 << 19
    assert "is 1.5 MiB; if it separates thousands, write 1500 MB" in capsys.readouterr().err


def test_durations() -> None:
    """A nonzero duration requires a unit, because a bare number would be ambiguous."""
    assert (
        parse_duration_argument("0"),
        parse_duration_argument("90s"),
        parse_duration_argument("2w"),
    ) == (0, 90_000, 1_209_600_000)
    with pytest.raises(typer.BadParameter, match="expected a duration with a unit"):
        parse_duration_argument("30")


@pytest.mark.parametrize("text", ["36h", "36 H", "1.5d", "1d12h", "1 day 12 hours", "2160min"])
def test_spellings_of_a_duration(text: str) -> None:
    """A duration may have a fraction, spaces, long unit names and several parts."""
    assert parse_duration_argument(text) == 36 * 3_600_000


@pytest.mark.parametrize("text", ["", "1M", "1 month", "1,5h", "-1h", "1h30", "0.4ms", "h"])
def test_an_ambiguous_duration_is_refused(text: str) -> None:
    """No duration is guessed, and none is rounded to zero."""
    with pytest.raises(typer.BadParameter, match="expected a duration"):
        parse_duration_argument(text)


def test_options_with_a_default_unit() -> None:
    """A plain number keeps the option's unit, and the limits apply to both spellings."""
    parse = make_duration_parser("h", 1, 48)
    assert (parse("1.5"), parse("90m"), parse("2d")) == (1.5, 1.5, 48)
    for text in ("0.5", "3d", "nan"):
        with pytest.raises(typer.BadParameter, match="at least 1h and at most 48h"):
            parse(text)
    assert (parse_mebibytes("50"), parse_mebibytes("50 MB"), parse_mebibytes("1.5G")) == (
        50,
        50,
        1536,
    )
    with pytest.raises(typer.BadParameter, match="whole number of MiB"):
        parse_mebibytes("500K")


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

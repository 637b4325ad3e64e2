"""Tests of days and time zones as people type them."""

from datetime import date

import pytest

from mailraft.common.dates import parse_day, parse_time_zone

TODAY = date(2030, 12, 23)


@pytest.mark.parametrize(
    "text",
    [
        *("2030-12-24", "2030/12/24", "24.12.2030", " 24. 12. 30 ", "24/12/2030", "12/24/2030"),
        *("24 Dec 2030", "24-Dec-2030", "December 24th, 2030", "Tomorrow"),
    ],
)
def test_spellings_of_a_day(text):
    """Each unambiguous spelling is understood."""
    assert parse_day(text, TODAY) == date(2030, 12, 24)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("03/04/2030", "ambiguous"),
        ("30.02.2030", "does not exist"),
        ("24.12.", "with its year"),
        ("2030-12-24 12:00", "without a time"),
        ("0030-12-24", "year must be"),
        ("24 Dez 2030", "English name"),
    ],
)
def test_a_refusal_names_its_cause(text, cause):
    """A day is never guessed."""
    with pytest.raises(ValueError, match=cause):
        parse_day(text, TODAY)


def test_time_zones():
    """A city selects its zone, and names that would mislead are refused."""
    assert parse_time_zone(" new york") == parse_time_zone("america/NEW_YORK") == "America/New_York"
    assert parse_time_zone("utc") == "UTC"
    for text in ("", "EST", "GMT+1", "Europe"):
        with pytest.raises(ValueError, match="time zone of a place"):
            parse_time_zone(text)

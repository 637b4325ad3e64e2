"""Formats times for backup output, in the form that --at accepts."""

from __future__ import annotations

import datetime as dt


def when(time_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 time in UTC, omitting milliseconds if they are
    zero.
    """
    at = dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC)
    exactly = "milliseconds" if time_ms % 1000 else "seconds"
    return at.isoformat(timespec=exactly).replace("+00:00", "Z")

"""Formats times for backup output, in the form that --at accepts."""

from __future__ import annotations

import datetime as dt


def format_time(time_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 time in UTC, omitting milliseconds if they are
    zero.
    """
    moment = dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC)
    timespec = "milliseconds" if time_ms % 1000 else "seconds"
    return moment.isoformat(timespec=timespec).replace("+00:00", "Z")

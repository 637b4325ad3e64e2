"""Renders the lines of the mail log.

They bypass structlog for two reasons. A busy gateway writes a line for every message, and
`fail2ban.conf` relies on the order of the fields. Every value is quoted and escaped as in JSON, so
text from a client can neither end a line nor imitate a field.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

FIELDS_ATTRIBUTE: Final = "mail_log"  # This attribute of a log record holds its fields.

_encode: Final = json.JSONEncoder(check_circular=False).encode


def render_json(record: logging.LogRecord, fields: Mapping[str, object]) -> str:
    """Return a line for the log format `json`."""
    return _encode(
        {
            "timestamp": _format_time(record.created),
            "level": record.levelname.lower(),
            "event": record.msg,
            **fields,
            "logger": record.name,
        }
    )


def render_console(record: logging.LogRecord, fields: Mapping[str, object]) -> str:
    """Return a line for the log format `console`."""
    pairs = " ".join(f"{name}={_encode(value)}" for name, value in fields.items())
    return f"{_format_time(record.created)} [{record.levelname.lower():<9}] {record.msg} {pairs}"


def _format_time(time_s: float) -> str:
    return f"{_format_second(int(time_s))}.{int(time_s % 1 * 1_000_000):06d}Z"


@lru_cache(maxsize=1)
def _format_second(time_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time_s))

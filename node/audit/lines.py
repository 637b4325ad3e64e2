"""The format of the deletion log, which has one JSON object on each line.

Every line begins with its time and its account, so that a search can select lines without parsing
them. JSON escapes quotes and line ends, so no text from a caller can imitate either.
"""

from __future__ import annotations

import datetime as dt
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Self

# The lines with these actions describe the log itself.
START = "start_log"
GAP = "drop_records"
ALL_ACCOUNTS = ""  # A line with this account concerns every account.

_TIME_START = len('{"time":"')
_TIME_END = _TIME_START + len("2026-01-01T00:00:00.000Z")
_encode = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode


@dataclass(slots=True)
class LogGap:
    """A period in which records of an account were dropped. A `count` of 0 means unknown."""

    account: str
    reason: str
    from_ms: int
    until_ms: int
    count: int = 0

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Self:
        """Return the gap of a parsed line. Raises KeyError or ValueError if it is damaged."""
        period = parse_time_ms(record["from"]), parse_time_ms(record["until"])
        return cls(record["account"], record["reason"], *period, record["count"])

    def to_line(self, now_ms: int) -> bytes:
        fields = {
            "account": self.account,
            "action": GAP,
            "reason": self.reason,
            "from": format_time(self.from_ms),
            "until": format_time(self.until_ms),
            "count": self.count,
        }
        return encode(now_ms, fields)


def encode(time_ms: int, fields: Mapping[str, object]) -> bytes:
    """Return the line of a record, whose first field must be `account`."""
    return f'{{"time":"{format_time(time_ms)}",{_encode(fields)[1:]}\n'.encode()


def encode_account(account: str) -> bytes:
    """Return the text that occurs in exactly the lines of an account."""
    return f'Z","account":{_encode(account)},'.encode()


def get_time(line: bytes) -> str:
    """Return the time of a line. Such times sort like the moments for which they stand."""
    return line[_TIME_START:_TIME_END].decode("ascii", "replace")


def is_start(line: bytes) -> bool:
    """Return whether a line only tells from when on the log is complete."""
    return f',"action":"{START}"'.encode() in line


def format_time(time_ms: int) -> str:
    return f"{_format_second(time_ms // 1000)}.{time_ms % 1000:03d}Z"


def parse_time_ms(text: str) -> int:
    return round(dt.datetime.fromisoformat(text).timestamp() * 1000)


@lru_cache(maxsize=1)
def _format_second(time_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time_s))

"""The most recent run-time errors of an account's Sieve scripts, in the document `sieve/errors`.

The document is a JSON array of objects with the fields of `ScriptFailure`, oldest first. Readers
ignore unknown fields, so that a later release can add some.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import json
from dataclasses import dataclass
from typing import Any, Final

from mailraft.client import AsyncClient, Consistency

ERRORS_DOCUMENT: Final = "sieve/errors"
FAILURES_MAX: Final = 10
TEXT_MAX_CHARS: Final = 500
_TIME_MAX_MS: Final = 253_402_300_799_999  # This is the end of the year 9999.


@dataclass(frozen=True, slots=True)
class ScriptFailure:
    """A run-time error of a script.

    `count` is how often the error has occurred. `time_ms` and `message_id`, the Message-ID of the
    mail, belong to its last occurrence. `line` and `column` are 0 if they are unknown.
    """

    time_ms: int
    script: str
    message: str
    line: int = 0
    column: int = 0
    message_id: str = ""
    count: int = 1

    def format_time(self) -> str:
        """Return the time of the last occurrence in the format of RFC 3339."""
        return f"{dt.datetime.fromtimestamp(self.time_ms // 1000, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"


def append_failure(content: bytes, failure: ScriptFailure) -> bytes:
    """Return the content of `sieve/errors` with one more failure. `content` may be empty.

    A repeated error is counted in one entry, so that it does not displace the other errors.
    """
    failure = dataclasses.replace(
        failure,
        script=_shorten(failure.script),
        message=_shorten(failure.message),
        message_id=_shorten(failure.message_id),
    )
    failures = []
    for earlier in parse_failures(content):
        if _identify(earlier) == _identify(failure):
            failure = dataclasses.replace(failure, count=earlier.count + failure.count)
        else:
            failures.append(earlier)
    entries = [dataclasses.asdict(each) for each in [*failures, failure][-FAILURES_MAX:]]
    return json.dumps(entries, separators=(",", ":")).encode()


def parse_failures(content: bytes) -> list[ScriptFailure]:
    """Return the failures in the content of `sieve/errors`, oldest first.

    Any client of the API can write the document. Content in another format counts as empty, because
    it must not prevent the delivery of mail.
    """
    try:
        return [_parse_entry(entry) for entry in json.loads(content)[-FAILURES_MAX:]]
    except ValueError, TypeError, KeyError, RecursionError, OverflowError:
        return []


async def read_failures(client: AsyncClient, account_id: str) -> list[ScriptFailure]:
    """Return the recorded failures of an account's scripts, oldest first."""
    documents = await client.get_documents(
        account_id, [ERRORS_DOCUMENT], consistency=Consistency.LINEARIZABLE
    )
    return parse_failures(documents[ERRORS_DOCUMENT].content) if documents else []


def _parse_entry(entry: dict[str, Any]) -> ScriptFailure:
    return ScriptFailure(
        min(max(int(entry["time_ms"]), 0), _TIME_MAX_MS),
        _shorten(str(entry["script"])),
        _shorten(str(entry["message"])),
        int(entry["line"]),
        int(entry["column"]),
        _shorten(str(entry["message_id"])),
        int(entry["count"]),
    )


def _identify(failure: ScriptFailure) -> tuple[str, int, int, str]:
    return failure.script, failure.line, failure.column, failure.message


def _shorten(text: str) -> str:
    """Return a text as one line of limited length, without control characters."""
    return "".join(each if each.isprintable() else "?" for each in text[:TEXT_MAX_CHARS])

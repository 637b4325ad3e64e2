"""The stored out-of-office reply of an account, which is independent of its Sieve scripts.

The record has the properties of a VacationResponse (RFC 8621 section 8). It is the only document of
its collection, so the account that RCPT reads shows whether it exists and whether it has changed.
Like the scripts, it is below `sieve/`, where the right `a` in the whole account gives access.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime
from email.message import MIMEPart
from email.policy import SMTP
from typing import Final, Literal, Self

from mailraft.common.dates import format_day, load_time_zone

COLLECTION: Final = "sieve/out-of-office"
DOCUMENT: Final = f"{COLLECTION}/reply"
DOCUMENT_MAX_BYTES: Final = 256 * 1024
DEFAULT_TEXT: Final = "I am away, and will read your message when I return."
_TIME_MAX_MS: Final = 2**47  # Every time zone can represent this time.

ReplyState = Literal["off", "scheduled", "active", "ended"]


@dataclass(frozen=True, slots=True)
class OutOfOfficeReply:
    """A reply to the mail that arrives from `from_time_ms` on, and before `to_time_ms`.

    `time_zone` is the zone in which people enter and see the days. Delivery compares only the
    times, so it does not depend on the time zone database of a gateway.
    """

    is_enabled: bool = False
    from_time_ms: int | None = None
    to_time_ms: int | None = None
    time_zone: str = "UTC"
    subject: str = ""
    text_body: str = ""
    html_body: str = ""

    def encode(self) -> bytes:
        """Return the content of the document."""
        return json.dumps(asdict(self), ensure_ascii=False).encode()

    @classmethod
    def decode(cls, content: bytes) -> Self:
        """Parse the document, and ignore the members of later releases. Raises ValueError."""
        if len(content) > DOCUMENT_MAX_BYTES:
            raise ValueError("the record is too large")
        try:
            members = json.loads(content)
        except RecursionError:
            raise ValueError("the record is nested too deeply") from None
        match members:
            case {
                "is_enabled": bool(is_enabled),
                "from_time_ms": int() | None as from_ms,
                "to_time_ms": int() | None as to_ms,
                "time_zone": str(time_zone),
                "subject": str(subject),
                "text_body": str(text_body),
                "html_body": str(html_body),
            } if all(each is None or 0 < each < _TIME_MAX_MS for each in (from_ms, to_ms)):
                reply = cls(is_enabled, from_ms, to_ms, time_zone, subject, text_body, html_body)
                reply.encode()  # JSON allows lone surrogates, which UTF-8 does not.
                return reply
            case _:
                raise ValueError("a member of the record is missing or invalid")

    @property
    def first_day(self) -> date | None:
        """The first day on which mail is answered, or None if the reply starts at once."""
        return None if self.from_time_ms is None else self.get_day(self.from_time_ms)

    @property
    def last_day(self) -> date | None:
        """The last day on which mail is answered, or None if the reply has no end."""
        return None if self.to_time_ms is None else self.get_day(self.to_time_ms - 1)

    def get_day(self, time_ms: int) -> date:
        """Return the day of a time in the reply's time zone."""
        return datetime.fromtimestamp(time_ms // 1000, load_time_zone(self.time_zone)).date()

    def get_state(self, time_ms: int) -> ReplyState:
        """Return the state at a time. Only an active reply is sent."""
        if not self.is_enabled:
            return "off"
        if self.to_time_ms is not None and time_ms >= self.to_time_ms:
            return "ended"
        if self.from_time_ms is not None and time_ms < self.from_time_ms:
            return "scheduled"
        return "active"

    def is_pending(self, time_ms: int) -> bool:
        """Return whether the reply is active at a time, or will become active after it."""
        return self.get_state(time_ms) in ("active", "scheduled")

    def describe(self, time_ms: int) -> str:
        """Return one sentence that states when mail is answered."""
        state = self.get_state(time_ms)
        if state == "off":
            return "The out-of-office reply is off."
        zone = f" ({load_time_zone(self.time_zone)})" if self.first_day or self.last_day else ""
        if state == "ended" and self.last_day:
            return f"The out-of-office reply ended on {format_day(self.last_day)}{zone}."
        start = f" from {format_day(self.first_day)}" if self.first_day else ""
        end = f"through {format_day(self.last_day)}" if self.last_day else "until it is turned off"
        verb = "is" if state == "active" else "will be"
        return f"The out-of-office reply {verb} on{start} {end}{zone}."

    def derive_handle(self) -> str:
        """Return a handle (RFC 5230 section 4.2) that changes with the text and with the days."""
        return hashlib.sha256(self.encode()).hexdigest()[:32]

    def format_reason(self) -> str:
        """Return the reason of a `vacation` action, which is a MIME entity if there is HTML."""
        if not self.html_body:
            return self.text_body or DEFAULT_TEXT
        entity = MIMEPart(SMTP)
        if self.text_body:
            entity.set_content(self.text_body, cte="quoted-printable")
        entity.add_alternative(self.html_body, subtype="html", cte="quoted-printable")
        # A retried delivery must compose the same message.
        entity.set_boundary(f"=_{self.derive_handle()}")
        return entity.as_string()

    def format_script(self) -> str:
        """Return a Sieve script with which another server sends this reply."""
        tests = ['not header :matches ["x-spam", "x-spam-flag", "x-spam-status"] "yes*"']
        for relation, time_ms in (("ge", self.from_time_ms), ("lt", self.to_time_ms)):
            if time_ms is not None:
                limit = f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}"
                tests.append(f'currentdate :zone "+0000" :value "{relation}" "iso8601" "{limit}"')
        condition = ",\n          ".join(tests)
        tags = f" :subject {_quote(self.subject)}" if self.subject else ""
        if self.html_body:
            tags += " :mime"
        return (
            'require ["date", "relational", "vacation"];\n'
            f"if allof ({condition}) {{\n"
            f"    vacation{tags} {_quote(self.format_reason())};\n"
            "}\n"
        )


def _quote(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'

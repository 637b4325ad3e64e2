"""Composes the mail about the alarms in a ledger, and hands it to the relay without a queue."""

from __future__ import annotations

import secrets
import textwrap
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Final

from mailraft.cluster.ops.runbooks import find_runbook
from mailraft.cluster.process.alarm_mail.ledger import AlarmLedger, AlarmRecord
from mailraft.gateway.outgoing.fields import format_mailbox, format_subject
from mailraft.gateway.outgoing.smtp import SmtpRelay, SmtpReply
from mailraft.gateway.queue.handler import TemporaryError
from mailraft.mime.compose.body import format_text_part
from mailraft.mime.compose.header import format_date, format_field

_SUBJECT_ALARMS_MAX: Final = 3
_LINE_CHARS: Final = 76
# These labels are in the order in which a mail lists the alarms.
_BEGUN: Final = "ALARM"
_PASSED: Final = "BEGAN AND ENDED"
_ENDED: Final = "ENDED"
_LASTING: Final = "STILL ACTIVE"
_LABELS: Final = (_BEGUN, _PASSED, _ENDED, _LASTING)


@dataclass(frozen=True, slots=True)
class AlarmRoute:
    """The relay and the addresses of the mail. `hostname` is the name of the mail server."""

    relay: SmtpRelay
    hostname: str
    sender: str
    recipient: str


def compose_alarm_mail(route: AlarmRoute, ledger: AlarmLedger, now_ms: int) -> bytes:
    """Return a mail that lists all alarms of a ledger, and names the news in its subject."""
    groups: dict[str, list[str]] = {label: [] for label in _LABELS}
    for alarm_id in sorted(ledger.alarms, key=lambda each: not ledger.alarms[each].is_critical):
        groups[_choose_label(ledger.alarms[alarm_id])].append(alarm_id)
    summaries = [f"{label}: {_format_ids(ids)}" for label, ids in groups.items() if ids]
    lines = [
        line
        for ids in groups.values()
        for alarm_id in ids
        for line in _iter_lines(alarm_id, ledger.alarms[alarm_id])
    ]
    lines.append("To see the current alarms, run: mailraft alarm list\n")
    domain = route.sender.rpartition("@")[2]
    parts = [
        format_field("From", format_mailbox("mailraft", route.sender)),
        format_field("To", route.recipient),
        format_subject(f"[{route.hostname}] {'; '.join(summaries)}"),
        format_field("Date", format_date(now_ms / 1000)),
        format_field("Message-ID", f"<alarm-{secrets.token_hex(16)}@{domain}>"),
        format_field("Auto-Submitted", "auto-generated"),  # RFC 3834 section 5 defines this.
        format_field("MIME-Version", "1.0"),
        format_text_part("text/plain; charset=utf-8", "\n".join(lines).encode(errors="replace")),
    ]
    return b"".join(parts)


def _choose_label(record: AlarmRecord) -> str:
    if record.has_ended:
        return _ENDED if record.mailed_ms else _PASSED
    return _LASTING if record.mailed_ms else _BEGUN


def _format_ids(ids: list[str]) -> str:
    text = ", ".join(ids[:_SUBJECT_ALARMS_MAX])
    if others := ids[_SUBJECT_ALARMS_MAX:]:
        text += f" and {len(others)} more"
    return text


def _iter_lines(alarm_id: str, record: AlarmRecord) -> Iterator[str]:
    severity = "critical" if record.is_critical else "warning"
    first_seen = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(record.begin_ms // 1000))
    yield f"{_choose_label(record)}: {alarm_id} ({severity}, first seen {first_seen})"
    yield _indent(record.message)
    if not record.has_ended:
        runbook = find_runbook(alarm_id)
        yield ""
        yield _indent(runbook.advice)
        yield from (f"    {command}" for command in runbook.commands)
        yield f"  See {runbook.page} in the manual."
    yield ""


def _indent(text: str) -> str:
    wrapped = textwrap.fill(text, _LINE_CHARS, break_long_words=False, break_on_hyphens=False)
    return textwrap.indent(wrapped, "  ")


async def send_alarm_mail(
    route: AlarmRoute, content: bytes, before_commit: Callable[[], None]
) -> None:
    """Submit a mail in a session of its own. Raises TemporaryError, even for a final refusal."""

    async def read_chunks() -> AsyncIterator[bytes]:
        yield content

    session = await route.relay.open(route.hostname)
    try:
        _check(await session.begin(route.sender, len(content), is_8bit=False, needs_smtputf8=False))
        _check(await session.add_recipient(route.recipient))
        _check(await session.send_data(read_chunks(), before_commit))
    finally:
        session.close()


def _check(reply: SmtpReply) -> None:
    if not reply.is_positive:
        raise TemporaryError(reply.describe())

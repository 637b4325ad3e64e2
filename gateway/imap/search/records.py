"""What sorting and threading need of many messages, as little as there is."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.client import AsyncClient, MessageView
from mailraft.gateway.imap.errors import NoError
from mailraft.gateway.imap.mailbox import uids
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.search.subjects import base_subject
from mailraft.v1 import message_pb2

MESSAGES_MAX = 100_000  # that are sorted in memory


@dataclass(frozen=True, slots=True)
class Record:
    """Texts in upper case, as they are compared. answers: the subject begins with Re: or so."""

    uid: int
    arrival: int
    sent: int
    subject: str
    answers: bool
    people: tuple[str, str, str, str, str]
    message_id: str
    references: tuple[str, ...]


async def read(mail: AsyncClient, selected: Selected, found: uids.Ranges) -> list[Record]:
    """By UID."""
    if uids.count(found) > MESSAGES_MAX:
        raise NoError(f"{MESSAGES_MAX} messages can be put in order at once", "LIMIT")
    messages = selected.messages(mail, found, MessageView.ENVELOPE)
    return [_record(each, selected.membership(each).uid) async for each in messages]


def _record(message: message_pb2.Message, uid: int) -> Record:
    envelope = message.derived.envelope
    subject, answers = base_subject(envelope.subject)
    has_date = envelope.HasField("sent_time_ms")
    references = tuple(message.derived.references) or tuple(envelope.in_reply_to[:1])
    return Record(
        uid=uid,
        arrival=message.internal_time_ms,
        sent=envelope.sent_time_ms if has_date else message.internal_time_ms,
        subject=subject.upper(),
        answers=answers,
        people=(
            _mailbox(envelope.from_addrs),
            _mailbox(envelope.to_addrs),
            _mailbox(envelope.cc_addrs),
            _displayed(envelope.from_addrs),
            _displayed(envelope.to_addrs),
        ),
        message_id=envelope.message_id,
        references=references,
    )


def _mailbox(addresses: Sequence[message_pb2.Address]) -> str:
    return addresses[0].mailbox.upper() if addresses else ""


def _displayed(addresses: Sequence[message_pb2.Address]) -> str:
    """RFC 5957 section 3."""
    if not addresses:
        return ""
    first = addresses[0]
    return (first.name or "@".join(each for each in (first.mailbox, first.host) if each)).upper()

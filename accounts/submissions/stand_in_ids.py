"""Links a stored reply to an original whose Message-ID is missing or not ASCII.

The In-Reply-To field of such a reply has a stand-in ID, which follows from the original. It keeps
the later versions of a draft in the thread, and identifies the message that gets `$answered`. The
transmitted message omits it (RFC 5322 section 3.6.4).
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Final

from mailraft.accounts.copy.threads import choose_message_id
from mailraft.client import AsyncClient, MessageView, errors
from mailraft.mime.compose.header import MESSAGE_ID
from mailraft.mime.fields import HEADER_MAX_BYTES
from mailraft.v1.compose_pb2 import MessageFields
from mailraft.v1.delivery_pb2 import AppendItem
from mailraft.v1.message_pb2 import Message

_SUFFIX: Final = "@original.invalid"


def choose_parent_id(original: Message) -> str:
    """Return the ID by which a stored reply names a message, without angle brackets."""
    envelope = original.derived.envelope
    if MESSAGE_ID.fullmatch(envelope.message_id):
        return envelope.message_id
    # Unlike the message's ID in the account, these values survive a rename.
    values = [original.internal_time_ms, original.size_bytes]
    identity = ascii([*values, envelope.message_id, envelope.subject, envelope.date])
    return hashlib.sha256(identity.encode()).hexdigest()[:32] + _SUFFIX


def is_stand_in(message_id: str) -> bool:
    """Return whether an ID, with or without angle brackets, is a stand-in."""
    return message_id.removesuffix(">").endswith(_SUFFIX)


async def join_original(
    mail: AsyncClient, account_id: str, fields: MessageFields, raw: bytes, item: AppendItem
) -> None:
    """Put a reply into the thread of its original, if its header in `raw` cannot do that."""
    if not fields.HasField("reply") or raw.find(_SUFFIX.encode(), 0, HEADER_MAX_BYTES) < 0:
        return
    original_id = fields.reply.message_id
    with suppress(errors.MessageNotFoundError):
        original = await mail.get_message(account_id, original_id, view=MessageView.ENVELOPE)
        item.thread_reference = choose_message_id(original)
        item.answered_message_id = original_id

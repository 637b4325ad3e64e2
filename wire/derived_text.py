"""Header field values of a Derived record, in the form that nodes and gateways search."""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.mime import folding
from mailraft.v1 import message_pb2

# Folded text has no capital letters, so no search can match across this separator.
_VALUE_SEPARATOR = " A "

_ADDRESSES = {
    "from": "from_addrs",
    "sender": "sender_addrs",
    "reply-to": "reply_to_addrs",
    "to": "to_addrs",
    "cc": "cc_addrs",
    "bcc": "bcc_addrs",
}


def fold_field(derived: message_pb2.Derived, name: str) -> str | None:
    """Return all values of a header field in a Derived record as one folded text for searching.

    Return None if the record has no value for the field.
    """
    values = get_header_values(derived, name)
    return _VALUE_SEPARATOR.join(map(folding.fold_text, values)) if values else None


def get_header_values(derived: message_pb2.Derived, name: str) -> list[str] | None:
    """Return the values of a header field in a Derived record, as text.

    Return None if Derived records never contain this field.
    """
    envelope = derived.envelope
    if name in _ADDRESSES:
        return [format_address(each) for each in getattr(envelope, _ADDRESSES[name])]
    match name:
        case "subject":
            values: Iterable[str] = [envelope.subject]
        case "date":
            values = [envelope.date]
        case "message-id":
            values = [f"<{envelope.message_id}>"] if envelope.message_id else []
        case "in-reply-to":
            values = [f"<{each}>" for each in envelope.in_reply_to]
        case "references":
            values = [f"<{each}>" for each in derived.references]
        case _:
            return None
    return [each for each in values if each]


def format_address(address: message_pb2.Address) -> str:
    """Format an address as it appears in a header: name <mailbox@host>."""
    plain = f"{address.mailbox}@{address.host}" if address.host else address.mailbox
    return f"{address.name} <{plain}>" if address.name and plain else address.name or plain

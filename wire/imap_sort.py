"""The keys by which IMAP SORT compares text (RFC 5256 section 3, RFC 5957).

Nodes save these keys, so a change to them needs a new format in query_index/table_files.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from mailraft.mime.collation import collation_key
from mailraft.mime.subjects import extract_base_subject
from mailraft.v1 import message_pb2

UIDS_MAX: Final = 100_000  # The limit for one call of SortUids.


def _make_mailbox_key(addresses: Sequence[message_pb2.Address]) -> bytes:
    return collation_key(addresses[0].mailbox) if addresses else b""


def _make_display_key(addresses: Sequence[message_pb2.Address]) -> bytes:
    """Return the DISPLAYFROM or DISPLAYTO sort key of an address list (RFC 5957 section 3)."""
    if not addresses:
        return b""
    first = addresses[0]
    return collation_key(first.name or "@".join(filter(None, (first.mailbox, first.host))))


TEXT_KEYS: Final[Mapping[str, Callable[[message_pb2.Envelope], bytes]]] = {
    "SUBJECT": lambda envelope: collation_key(extract_base_subject(envelope.subject)[0]),
    "FROM": lambda envelope: _make_mailbox_key(envelope.from_addrs),
    "TO": lambda envelope: _make_mailbox_key(envelope.to_addrs),
    "CC": lambda envelope: _make_mailbox_key(envelope.cc_addrs),
    "DISPLAYFROM": lambda envelope: _make_display_key(envelope.from_addrs),
    "DISPLAYTO": lambda envelope: _make_display_key(envelope.to_addrs),
}

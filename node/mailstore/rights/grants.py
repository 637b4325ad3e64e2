"""Identifies grantees, and lists the grants of an account."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.v1 import common_pb2, rights_pb2
from mailraft.wire import rights, tokens


@functools.lru_cache(maxsize=4096)
def compute_grantee_id(kind: int, name: str = "", incarnation: str = "") -> bytes:
    """Return the ID of a grantee. Without an incarnation, it is a prefix of all IDs of the name.

    The hash keeps a command small even if its principal has many groups with long names.
    """
    return hashlib.sha256(keys.U32.pack(kind) + name.encode()).digest()[:16] + incarnation.encode()


def read_summary(view: View, prefix: bytes) -> record_pb2.GrantSummaryRecord:
    return record_pb2.GrantSummaryRecord.FromString(view.get(keys.grant_summary(prefix)) or b"")


def scan_grantees(
    view: View, prefix: bytes, id_prefix: bytes = b"", first_id: bytes = b""
) -> Iterator[tuple[bytes, record_pb2.GranteeRecord]]:
    """Yield the ID and the record of each grantee whose ID has a prefix, from `first_id` on."""
    start = keys.grantee(prefix, max(id_prefix, first_id))
    end, offset = keys.prefix_end(keys.grantee(prefix, id_prefix)), len(keys.grantee(prefix))
    if start < end:
        for key, value in view.scan(start, end):
            yield key[offset:], record_pb2.GranteeRecord.FromString(value)


def list_grants(view: View, account_id: str) -> list[rights_pb2.Grant]:
    """Return all grants of an account at once, for tools that read a backup."""
    return [
        to_grant(record, mailbox, mask)
        for _, record in scan_grantees(view, account_key_prefix(account_id))
        for mailbox, mask in zip(record.mailboxes, record.rights, strict=True)
    ]


def to_grant(record: record_pb2.GranteeRecord, mailbox: int, mask: int) -> rights_pb2.Grant:
    kind = common_pb2.GranteeKind.ValueType(record.kind)
    return rights_pb2.Grant(
        mailbox_id=tokens.format_mailbox_id(mailbox) if mailbox else "",
        grantee=common_pb2.Grantee(kind=kind, name=record.name, incarnation=record.incarnation),
        rights=rights.format_letters(mask),
        send_as=bool(mask & rights.SEND_AS),
        unlisted=record.is_unlisted,
    )

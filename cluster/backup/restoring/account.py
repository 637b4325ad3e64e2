"""Reads an account's record, mailboxes and messages from a restored shard."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.restoring.replay import ShardAt
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.wire import bodies
from mailraft.wire.slots import slot_of

_END = 2**32 - 1  # Greater than every mailbox number.


@dataclass(frozen=True, slots=True)
class AccountAt:
    """The records of one account at a point in time."""

    account_id: str
    record: record_pb2.AccountRecord
    mailboxes: tuple[record_pb2.MailboxRecord, ...]  # Sorted by mailbox number.
    # Sorted by number, which is the order of arrival.
    messages: tuple[record_pb2.MessageRecord, ...]
    shard: ShardAt

    def raw(self, message: record_pb2.MessageRecord) -> bytes:
        """Return the raw bytes of a message after verifying their hash.

        Raises DamagedBackupError.
        """
        at = message.body
        row = self.shard.view.get(keys.blob(at.index, at.ordinal))
        blob = record_pb2.BlobRecord.FromString(row or b"")
        blob.size_bytes, blob.sha256 = message.size_bytes, message.sha256
        return raw_of(self.shard, (at.index, at.ordinal), blob)


def raw_of(shard: ShardAt, at: tuple[int, int], blob: record_pb2.BlobRecord) -> bytes:
    """Return the body at (index, ordinal) after verifying its hash. Raises DamagedBackupError."""
    index, ordinal = at
    alone = record_pb2.BlobPart(index=index, ordinal=ordinal, size_bytes=blob.size_bytes)
    raw = b"".join(_part(shard, part) for part in blob.parts or [alone])
    if hashlib.sha256(raw).digest() != blob.sha256:
        raise DamagedBackupError(f"body {index}-{ordinal} has the wrong sha256")
    return raw


def _part(shard: ShardAt, part: record_pb2.BlobPart) -> bytes:
    packed = shard.body(part.index, part.ordinal)
    if packed is None:
        raise DamagedBackupError(f"body {part.index}-{part.ordinal} is missing")
    try:
        return bodies.unpack(packed, part.size_bytes)
    except bodies.BodyCorruptError as error:
        raise DamagedBackupError(f"body {part.index}-{part.ordinal}: {error}") from error


def account_at(shard: ShardAt, account_id: str) -> AccountAt | None:
    """Read an account from a restored shard, or return None if it did not exist at that time."""
    view = shard.view
    prefix = keys.account_prefix(slot_of(account_id), account_id.encode())
    row = view.get(keys.account_record(prefix))
    if row is None:
        return None
    mailboxes = tuple(
        record_pb2.MailboxRecord.FromString(value)
        for _, value in view.scan(keys.mailbox_record(prefix), keys.mailbox_record(prefix, _END))
    )
    messages = tuple(
        record_pb2.MessageRecord.FromString(value)
        for _, value in view.scan(
            keys.message_record(prefix), keys.message_record(prefix, keys.INDEX_END)
        )
    )
    return AccountAt(
        account_id,
        record_pb2.AccountRecord.FromString(row),
        mailboxes,
        tuple(_visible(messages, {each.mailbox for each in mailboxes})),
        shard,
    )


def _visible(
    messages: Iterable[record_pb2.MessageRecord], mailboxes: set[int]
) -> Iterator[record_pb2.MessageRecord]:
    """Yield the messages without their memberships in deleted mailboxes, and skip those with none
    left.

    Such memberships exist because a deleted mailbox is emptied in the background.
    """
    for message in messages:
        kept = [each for each in message.memberships if each.mailbox in mailboxes]
        if kept:
            del message.memberships[:]
            message.memberships.extend(kept)
            yield message


def account_ids(shard: ShardAt) -> Iterator[str]:
    """Yield the IDs of all accounts in a restored shard."""
    at = b""
    while (row := next(shard.view.scan(at, keys.SHARD_ROWS), None)) is not None:
        key, _ = row
        header = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        if shard.view.get(keys.account_record(header)) is not None:
            yield keys.account_of(key).decode()
        at = keys.after(header)

"""Reads an account's record, mailboxes, messages and documents from a restored shard."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from mailraft.client.paths import SEPARATOR
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.v1 import message_pb2
from mailraft.wire import bodies, tokens
from mailraft.wire.slots import compute_slot

SUBJECT_CHARACTERS_MAX = 100
_END = 2**32 - 1  # Greater than every mailbox number.


@dataclass(frozen=True, slots=True)
class AccountSnapshot:
    """The records of one account at a point in time."""

    account_id: str
    record: record_pb2.AccountRecord
    mailboxes: tuple[record_pb2.MailboxRecord, ...]  # Sorted by mailbox number.
    shard: ShardState

    @property
    def _prefix(self) -> bytes:
        return keys.account_prefix(compute_slot(self.account_id), self.account_id.encode())

    @property
    def messages(self) -> tuple[record_pb2.MessageRecord, ...]:
        """All messages in the order of arrival. `iter_messages` needs less memory."""
        return tuple(self.iter_messages())

    def iter_messages(self) -> Iterator[record_pb2.MessageRecord]:
        """Yield the messages by number, which is the order of arrival."""
        rows = self.shard.view.scan(
            keys.message_record(self._prefix), keys.message_record(self._prefix, keys.INDEX_END)
        )
        messages = (record_pb2.MessageRecord.FromString(value) for _, value in rows)
        return _filter_visible(messages, {each.mailbox for each in self.mailboxes})

    def iter_expunged(self) -> Iterator[record_pb2.MessageRecord]:
        """Yield the messages that had been expunged, and could still be undeleted."""
        end = keys.expunged_record(self._prefix, keys.INDEX_END)
        for _, value in self.shard.view.scan(keys.expunged_record(self._prefix), end):
            yield record_pb2.ExpungedRecord.FromString(value).message

    def load(self, messages: Iterable[record_pb2.MessageRecord] | None = None) -> None:
        """Load the account's rows and bodies, so that no later read waits for the backup store.

        If `messages` is given, only their bodies are loaded.
        """
        if (partial := self.shard.partial) is not None:
            partial.get(keys.SHARD_CLOCK)
            partial.load_range(self._prefix, keys.prefix_end(self._prefix))
            wanted = self.iter_messages() if messages is None else messages
            partial.load_bodies(part for each in wanted for part in self.locate_parts(each))

    def locate_parts(self, message: record_pb2.MessageRecord) -> list[tuple[int, int]]:
        """Return the log index and the ordinal of each stored part of a message's body."""
        position = message.body.index, message.body.ordinal
        blob = record_pb2.BlobRecord.FromString(self.shard.view.get(keys.blob(*position)) or b"")
        return [(part.index, part.ordinal) for part in blob.parts] or [position]

    def read_message(self, number: int) -> record_pb2.MessageRecord:
        """Return the record of a message that exists in the snapshot."""
        row = self.shard.view.get(keys.message_record(self._prefix, number))
        assert row is not None, f"message {number} was listed"
        return record_pb2.MessageRecord.FromString(row)

    def list_paths(self, message: record_pb2.MessageRecord) -> list[str]:
        """Return the path of each mailbox that contains a message."""
        by_number = {each.mailbox: each for each in self.mailboxes}
        paths = []
        for membership in message.memberships:
            names: list[str] = []
            mailbox = by_number.get(membership.mailbox)
            while mailbox is not None:
                names.insert(0, mailbox.name)
                mailbox = by_number.get(mailbox.parent)
            if names:
                paths.append(SEPARATOR.join(names))
        return paths

    def describe_message(self, message: record_pb2.MessageRecord) -> str:
        """Name a message by its ID, its mailboxes and its subject."""
        subject = message_pb2.Derived.FromString(message.derived).envelope.subject
        mailboxes = " and ".join(map(repr, self.list_paths(message)))
        text = f"message {tokens.format_message_id(message.message)} in {mailboxes}"
        return f"{text} (subject {subject[:SUBJECT_CHARACTERS_MAX]!r})" if subject else text

    def read_raw(self, message: record_pb2.MessageRecord) -> bytes:
        """Return the raw bytes of a message after verifying their hash.

        Raises DamagedBackupError.
        """
        position = message.body
        row = self.shard.view.get(keys.blob(position.index, position.ordinal))
        blob = record_pb2.BlobRecord.FromString(row or b"")
        blob.size_bytes, blob.sha256 = message.size_bytes, message.sha256
        return read_body(self.shard, (position.index, position.ordinal), blob)


def read_body(shard: ShardState, position: tuple[int, int], blob: record_pb2.BlobRecord) -> bytes:
    """Return message body number `ordinal` of log entry `index` after verifying its hash. Raises
    DamagedBackupError.
    """
    index, ordinal = position
    single_part = record_pb2.BlobPart(index=index, ordinal=ordinal, size_bytes=blob.size_bytes)
    raw = b"".join(_read_part(shard, part) for part in blob.parts or [single_part])
    if hashlib.sha256(raw).digest() != blob.sha256:
        raise DamagedBackupError(f"body {index}-{ordinal} has the wrong sha256")
    return raw


def _read_part(shard: ShardState, part: record_pb2.BlobPart) -> bytes:
    compressed = shard.body(part.index, part.ordinal)
    if compressed is None:
        raise DamagedBackupError(shard.describe_missing_body(part.index, part.ordinal))
    try:
        return bodies.decode(compressed, part.size_bytes)
    except bodies.BodyCorruptError as error:
        raise DamagedBackupError(f"body {part.index}-{part.ordinal}: {error}") from error


def read_document(snapshot: AccountSnapshot, name: str, record: record_pb2.DocumentRecord) -> bytes:
    """Return the content of a document of the account. Raises DamagedBackupError."""
    prefix = keys.account_prefix(compute_slot(snapshot.account_id), snapshot.account_id.encode())
    content = snapshot.shard.view.get(keys.document_content(prefix, name))
    if content is None or len(content) != record.size_bytes:
        raise DamagedBackupError(f"document {name!r} is missing or has the wrong size")
    return content


def read_account(shard: ShardState, account_id: str) -> AccountSnapshot | None:
    """Read an account from a restored shard, or return None if it did not exist at that time."""
    view = shard.view
    prefix = keys.account_prefix(compute_slot(account_id), account_id.encode())
    row = view.get(keys.account_record(prefix))
    if row is None or not shard.owns(account_id):
        return None
    mailboxes = tuple(
        record_pb2.MailboxRecord.FromString(value)
        for _, value in view.scan(keys.mailbox_record(prefix), keys.mailbox_record(prefix, _END))
    )
    return AccountSnapshot(account_id, record_pb2.AccountRecord.FromString(row), mailboxes, shard)


def _filter_visible(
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


def iter_account_ids(shard: ShardState) -> Iterator[str]:
    """Yield the IDs of all accounts that a restored shard owns."""
    position = b""
    while (row := next(shard.view.scan(position, keys.SHARD_ROWS), None)) is not None:
        key, _ = row
        header = key[: keys.ACCOUNT_HEADER_BYTES + key[2]]
        name = keys.parse_account(key).decode()
        if shard.owns(name) and shard.view.get(keys.account_record(header)) is not None:
            yield name
        position = keys.prefix_end(header)

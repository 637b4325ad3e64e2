"""Checks the rows, bodies and accounts of a shard that was restored into a temporary engine."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from mailraft.cluster.backup.format.chunks import decode_rows, parse_slot
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import ShardBackup
from mailraft.cluster.backup.restoring.account import (
    iter_account_ids,
    read_account,
    read_body,
    read_document,
)
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import BODY_FAMILY, SnapshotPack
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.wire import bodies, tokens

# The number of affected accounts to list by name; the rest are only counted.
LISTED_ACCOUNTS_MAX = 5
_ONLY_DELETED_MAIL = "no current message needs them; deleted mail keeps its bodies until its purge"
_ORDINAL_END = 2**32 - 1


@dataclass(slots=True)
class RowCounter:
    """Counts the rows of a shard as they are loaded, and checks their order and totals."""

    slots: Container[int]  # The accounts and messages of other slots are foreign.
    rows: int = 0
    bodies: int = 0
    size_bytes: int = 0
    problems: list[str] = field(default_factory=list)
    _live: int = 0
    _accounts: int = 0
    _messages: int = 0
    _last: tuple[int, bytes] = (0, b"")

    def add(self, pack: SnapshotPack) -> None:
        """Count one batch of snapshot rows.

        Raises DamagedBackupError if they are damaged or out of order.
        """
        self.size_bytes += pack.size_bytes
        for key, _ in decode_rows(f"pack {pack.number}", pack):
            if (pack.family, key) <= self._last:
                raise DamagedBackupError(f"row {key.hex()} is out of order")
            self._last = (pack.family, key)
            self.rows += 1
            if pack.family == BODY_FAMILY:
                self.bodies += 1
            else:
                self._accounts += keys.is_account_record(key) and parse_slot(key) in self.slots
                self._messages += keys.is_message_record(key) and parse_slot(key) in self.slots
                self._live += keys.is_blob(key)

    def finish(self, shard: ShardBackup) -> None:
        """Compare the final counts with the manifest, and record a problem if they differ."""
        counted = self._accounts, self._messages, self._live
        recorded = shard.accounts, shard.messages, shard.bodies
        if counted != recorded:
            self.problems.append(
                f"(accounts, messages, bodies) are {counted}, but the manifest records {recorded}"
            )


@dataclass(frozen=True, slots=True)
class UnreadableMessage:
    """A message whose body cannot be restored."""

    account: str
    message: str  # Its ID.
    mailboxes: list[str]
    description: str


def find_unreadable(
    shard: RestoredShard,
    above: int = 0,
    on_message: Callable[[UnreadableMessage], None] = lambda _: None,
) -> Iterator[str]:
    """Yield a description of each problem that would prevent a full restore of the shard.

    Only the bodies of log entries after the index `above` are read.
    """
    bad: set[tuple[int, int]] = set()
    first = ""
    end = keys.blob(keys.INDEX_END, _ORDINAL_END)
    for key, value in shard.view.scan(keys.blob(above + 1, 0), end):
        position = keys.parse_blob(key)
        try:
            read_body(shard, position, record_pb2.BlobRecord.FromString(value))
        except DamagedBackupError as error:
            bad.add(position)
            first = first or str(error)
    affected: list[str] = []
    for account_id in iter_account_ids(shard):
        try:
            for message in _iter_unreadable(shard, account_id, bad):
                on_message(message)
                if account_id not in affected[-1:]:
                    affected.append(account_id)
        except (DecodeError, DamagedBackupError) as error:
            yield f"account {account_id!r} cannot be read: {error}"
    if bad or affected:
        names = ", ".join(
            affected[:LISTED_ACCOUNTS_MAX]
        ) + f" and {len(affected) - LISTED_ACCOUNTS_MAX} more" * (
            len(affected) > LISTED_ACCOUNTS_MAX
        )
        first = first or "the sha256 or size of a message does not match its body"
        owners = f"accounts: {names}" if names else _ONLY_DELETED_MAIL
        yield f"{len(bad)} bodies cannot be restored, the first: {first} ({owners})"


def _iter_unreadable(
    shard: RestoredShard, account_id: str, bad: set[tuple[int, int]]
) -> Iterator[UnreadableMessage]:
    """Yield each message of the account that lacks an undamaged body with the right hash and
    size. Raises DamagedBackupError if one of its documents cannot be read.
    """
    account = read_account(shard, account_id)
    assert account is not None, "the account was just listed"
    for name, record in scan_documents(shard.view, account_id, shard.clock_ms):
        read_document(account, name, record)
    for message in account.iter_messages():
        position = message.body.index, message.body.ordinal
        row = shard.view.get(keys.blob(*position))
        blob = record_pb2.BlobRecord.FromString(row or b"")
        if position in bad or (blob.sha256, blob.size_bytes) != (
            message.sha256,
            message.size_bytes,
        ):
            yield UnreadableMessage(
                account_id,
                tokens.format_message_id(message.message),
                account.list_paths(message),
                f"{account_id}, {account.describe_message(message)}",
            )


def check_bodies(entry: Entry) -> None:
    """Verify the bodies of an archived entry against the hashes in its commands.

    Raises DamagedBackupError.
    """
    if entry.kind is not EntryKind.COMMAND:
        return
    for command in command_pb2.CommandBatch.FromString(entry.payload).commands:
        for body in _iter_new_bodies(command):
            ordinal = command.body_base + body.ordinal
            label = f"body {entry.index}-{ordinal} of the log"
            if ordinal >= len(entry.bodies):
                raise DamagedBackupError(f"{label} is missing")
            try:
                raw = bodies.decode(entry.bodies[ordinal], body.size_bytes)
            except bodies.BodyCorruptError as error:
                raise DamagedBackupError(f"{label}: {error}") from error
            if hashlib.sha256(raw).digest() != body.sha256:
                raise DamagedBackupError(f"{label} has the wrong sha256")


def _iter_new_bodies(command: command_pb2.Command) -> Iterator[command_pb2.NewBody]:
    if command.HasField("deliver") and command.deliver.HasField("body"):
        yield command.deliver.body
    yield from (each.body for each in command.append.items if each.HasField("body"))
    if command.HasField("upload_part"):
        yield command.upload_part.body

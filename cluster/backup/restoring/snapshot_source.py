"""Presents an account in a backup, or one of its folders, as the source of a copy."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property

from mailraft.accounts.copy.index import PAGE_ROWS, CopyIndex
from mailraft.accounts.copy.source import DamagedMessageError, SourceScan
from mailraft.accounts.queue.entries import now_ms
from mailraft.client import paths
from mailraft.client.calls import INBOX_ID
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring.account import AccountSnapshot, read_account, read_document
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore.queries.documents import scan_documents
from mailraft.node.services.convert import to_mailbox
from mailraft.v1 import document_pb2, mailbox_pb2, message_pb2
from mailraft.wire import errors, tokens


class MailboxAbsentAtTimeError(ClusterError):
    """The mailbox did not exist at the requested time."""

    exit_code = ExitCode.NOT_FOUND
    reason = "NO_MAILBOX_THEN"


class BackupSnapshotSource:
    """An account as it was at one time.

    With `mailbox`, a path such as Projects/2026, the source has only the messages of that mailbox
    and its descendants, and its ancestors are empty. Raises MailboxAbsentAtTimeError.
    """

    def __init__(self, snapshot: AccountSnapshot, mailbox: str | None = None) -> None:
        self.snapshot = snapshot
        mailboxes = [to_mailbox(each, command_pb2.AccountState()) for each in snapshot.mailboxes]
        self._inbox = next(each for each in mailboxes if each.id == INBOX_ID)
        names = paths.split_paths(mailboxes)
        top = () if mailbox is None else names[_find_mailbox(mailboxes, mailbox).id]
        # The mailboxes whose messages belong to the source, by id.
        self.selected = {each.id: each for each in mailboxes if names[each.id][: len(top)] == top}
        self.mailboxes = [
            each
            for each in mailboxes
            if each.id in self.selected or names[each.id] == top[: len(names[each.id])]
        ]
        for each in self.mailboxes:
            if each.id not in self.selected:
                each.total_messages = 0

    @property
    def identity(self) -> str:
        return format_identity(self.snapshot.account_id, self.snapshot.record.created_ms)

    async def scan(self, index: CopyIndex, *, everything: bool) -> SourceScan | None:
        if not everything:
            return None
        index.clear_originals()
        for number, (message, record) in enumerate(self.iter_messages(), 1):
            index.put_original(message, record.sha256)
            if not number % PAGE_ROWS:
                await asyncio.sleep(0)  # Other accounts are being restored at the same time.
        return self.describe()

    def describe(self) -> SourceScan:
        """Return everything about the source except its messages."""
        state = str(self.snapshot.shard.clock_ms)
        return SourceScan(state, self.mailboxes, self._inbox, self._documents, is_complete=True)

    def iter_messages(self) -> Iterator[tuple[message_pb2.Message, record_pb2.MessageRecord]]:
        """Yield each message with its record, in the order of arrival."""
        for record in self.snapshot.iter_messages():
            message = message_pb2.Message(
                id=tokens.format_message_id(record.message),
                thread_id=tokens.format_thread_id(record.thread),
                size_bytes=record.size_bytes,
                keywords=record.keywords,
                internal_time_ms=record.internal_time_ms,
                modseq=record.modseq,
            )
            for each in record.memberships:
                if mailbox := self.selected.get(tokens.format_mailbox_id(each.mailbox)):
                    message.memberships.add(
                        mailbox_id=mailbox.id,
                        uid_validity=mailbox.uid_validity,
                        uid=each.uid,
                        deleted=each.deleted,
                    )
            if message.memberships:
                yield message, record

    def split_paths(self) -> dict[str, tuple[str, ...]]:
        """Return the path under which a dry run shows each mailbox, by id."""
        return paths.split_paths(self.mailboxes)

    def read_record(self, message: message_pb2.Message) -> record_pb2.MessageRecord:
        """Return the stored record of one of the messages."""
        return self.snapshot.read_message(tokens.parse_message_id(message.id))

    def describe_damage(self, record: record_pb2.MessageRecord) -> str:
        """Read the body of a message, and return why that failed, or "" if it is intact."""
        try:
            self.snapshot.read_raw(record)
        except DamagedBackupError as error:
            return self.describe_loss(record, str(error))
        return ""

    def describe_loss(self, record: record_pb2.MessageRecord, cause: str) -> str:
        """Name a message whose body is lost, and the cause."""
        # The ID is that of the backup's account, and may name another message in the target.
        return f"{self.snapshot.account_id}, {self.snapshot.describe_message(record)}: {cause}"

    async def read_small_bodies(self, messages: Sequence[message_pb2.Message]) -> dict[str, bytes]:
        return {}  # A snapshot is local, so there are no calls to save.

    async def read_body(self, message: message_pb2.Message) -> bytes | None:
        record = self.read_record(message)
        try:
            return self.snapshot.read_raw(record)
        except DamagedBackupError as error:
            raise DamagedMessageError(self.describe_loss(record, str(error))) from error

    async def read_documents(self, names: Sequence[str]) -> dict[str, document_pb2.Document]:
        return {
            name: document_pb2.Document(
                name=name,
                content=read_document(self.snapshot, name, record),
                expire_time_ms=record.expire_ms,
                due_time_ms=record.due_ms,
                modified_time_ms=record.modified_ms,
            )
            for name in names
            if (record := self._documents.get(name)) is not None
        }

    @cached_property
    def _documents(self) -> dict[str, record_pb2.DocumentRecord]:
        return dict(scan_documents(self.snapshot.shard.view, self.snapshot.account_id, now_ms()))


def format_identity(account_id: str, created_ms: int) -> str:
    """Return the identity of an incarnation of an account as the source of a copy."""
    return f"{account_id}\n{created_ms}"


def list_unreadable(
    shard: ShardState, account_ids: Iterable[str], mailbox: str | None = None
) -> list[str]:
    """Load and read all that a restore of some accounts needs, and describe each lost message.

    Raises DamagedBackupError or NotStoredError if anything other than a body is unreadable.
    """
    problems: list[str] = []
    for snapshot in filter(None, (read_account(shard, each) for each in account_ids)):
        try:
            source = BackupSnapshotSource(snapshot, mailbox)
        except MailboxAbsentAtTimeError:
            continue  # The restore reports this, unless the log has ended too soon.
        snapshot.load(record for _, record in source.iter_messages())
        for name, record in scan_documents(shard.view, snapshot.account_id, now_ms()):
            read_document(snapshot, name, record)
        records = (record for _, record in source.iter_messages())
        problems += filter(None, map(source.describe_damage, records))
    return problems


def _find_mailbox(mailboxes: Sequence[mailbox_pb2.Mailbox], path: str) -> mailbox_pb2.Mailbox:
    try:
        return paths.find(mailboxes, path)
    except errors.MailboxNotFoundError as error:
        raise MailboxAbsentAtTimeError(
            f"at the restored time, {error}",
            "choose a time before its deletion with --at, or list the mailboxes with --dry-run",
        ) from error

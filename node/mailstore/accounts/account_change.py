"""Tracks the changes that one command makes to an account, and assigns their MODSEQ."""

from __future__ import annotations

import functools
from typing import Literal, Protocol

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records, rules
from mailraft.node.mailstore.errors import MailstoreError, mailbox_not_found_error
from mailraft.node.mailstore.feed_objects import describe_objects
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries.deleted_mailboxes import find_clearing_mailboxes
from mailraft.node.mailstore.queries.marked_messages import is_marked
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2
from mailraft.wire.slots import compute_slot

_CREATED = record_pb2.CHANGE_KIND_CREATED
_UPDATED = record_pb2.CHANGE_KIND_UPDATED
_DESTROYED = record_pb2.CHANGE_KIND_DESTROYED
_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE

# A document is identified by its name, and every other object by its number.
_Object = tuple[record_pb2.ObjectKind.ValueType, int | str]
_Change = tuple[record_pb2.ChangeKind.ValueType, int]


@functools.lru_cache(maxsize=8192)  # Cached because each command calls it several times.
def account_key_prefix(account_id: str) -> bytes:
    """Return the prefix of all storage keys of an account.

    Raises BAD_FIELD if `account_id` is not a valid account id.
    """
    return keys.account_prefix(compute_slot(account_id), rules.encode_account_id(account_id))


def account_not_found_error() -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND, "no such account")


def to_account_state(record: record_pb2.AccountRecord) -> command_pb2.AccountState:
    state = command_pb2.AccountState()
    state.restore_epoch, state.creation_index = record.restore_epoch, record.creation_index
    state.modseq = record.modseq
    return state


class AccountChange:
    """An account that is opened for modification by one command.

    All changes of the command share one MODSEQ, which is higher than every earlier MODSEQ of the
    account (RFC 7162 section 3.1), so a reader can never see half of a command. A command that
    changes nothing does not consume a MODSEQ.
    """

    __slots__ = (
        "_changes",
        "_deleted_mailboxes",
        "_previous_marks",
        "_previous_threads",
        "_removals",
        "_submission_changes",
        "context",
        "former_roles",
        "modseq",
        "prefix",
        "record",
        "txn",
    )

    def __init__(
        self,
        context: CommandContext,
        prefix: bytes,
        record: record_pb2.AccountRecord | None = None,
    ) -> None:
        record = record or context.txn.edit(keys.account_record(prefix), record_pb2.AccountRecord)
        if record is None:
            raise account_not_found_error()
        self.txn = context.txn
        self.context = context
        self.prefix = prefix
        self.record = record
        self.modseq = record.modseq + 1
        self._deleted_mailboxes: frozenset[int] | None = None
        # The kind of change of each object and, for a message, its thread. Entries are in the order
        # of their first change, so the change record is identical on every replica.
        self._changes: dict[_Object, _Change] = {}
        # The thread that each message had before the command, if a merge has moved it.
        self._previous_threads: dict[int, int] = {}
        self._previous_marks: dict[int, bool] = {}
        self._removals: dict[int, list[int]] = {}
        self._submission_changes: list[command_pb2.DocumentChange] = []
        self.former_roles: dict[int, int] = {}  # The roles of the mailboxes that are being cleared.

    def check_state(self, expected: command_pb2.AccountState) -> None:
        """Raise STATE_MISMATCH unless the account is still in the expected state.

        This implements ifInState of RFC 8620 section 5.3.
        """
        if expected != to_account_state(self.record):
            raise MailstoreError(
                error_pb2.ERROR_REASON_STATE_MISMATCH,
                "the account state does not match the expected state",
                {
                    "restore_epoch": self.record.restore_epoch,
                    "creation_index": self.record.creation_index,
                    "modseq": self.record.modseq,
                },
            )

    def check_not_frozen(self) -> None:
        """Raise OVERLOADED, which callers treat as temporary, while the account is frozen."""
        if self.record.frozen_until_ms > self.context.now_ms:
            raise MailstoreError(
                error_pb2.ERROR_REASON_OVERLOADED,
                "the account is frozen while it is being renamed; retry later",
            )

    def check_etag(
        self, expected: command_pb2.AccountState, object_modseq: int, object_name: str
    ) -> None:
        """Raise ETAG_MISMATCH if an object was modified after the caller read its etag."""
        record = self.record
        current = (record.restore_epoch, record.creation_index, object_modseq)
        if (expected.restore_epoch, expected.creation_index, expected.modseq) != current:
            raise MailstoreError(
                error_pb2.ERROR_REASON_ETAG_MISMATCH,
                f"etag mismatch: the {object_name} was modified after it was read",
                {
                    "restore_epoch": record.restore_epoch,
                    "creation_index": record.creation_index,
                    "modseq": object_modseq,
                },
            )

    def raise_modseq_above(self, floor: int) -> None:
        """Raise the command's MODSEQ above `floor`.

        Call this before making any change.

        The history below the floor is treated as trimmed. A client with a lower MODSEQ may have
        obtained it from another server, whose expunges are not recorded here, so that client must
        resynchronize in full.
        """
        self.modseq = max(self.modseq, floor + 1)
        self.record.trimmed_modseq = max(self.record.trimmed_modseq, floor)

    # ---- Recording changes -----------------------------------------------------------------------

    def record_created(
        self, kind: record_pb2.ObjectKind.ValueType, number: int, *, thread: int = 0
    ) -> None:
        self._changes[kind, number] = _CREATED, thread

    def record_updated(self, kind: record_pb2.ObjectKind.ValueType, number: int) -> None:
        if (kind, number) not in self._changes:
            self._changes[kind, number] = _UPDATED, 0

    def record_destroyed(
        self, kind: record_pb2.ObjectKind.ValueType, number: int, *, thread: int = 0
    ) -> None:
        if kind == _MESSAGE:  # Clients know the thread from before any merge by this command.
            thread = self._previous_threads.get(number, thread)
        self._changes[kind, number] = _DESTROYED, thread

    def record_message_updated(self, message: record_pb2.MessageRecord) -> None:
        """Stamp a message that was edited in place with the new MODSEQ and record the update."""
        message.modseq = self.modseq
        self.record_updated(_MESSAGE, message.message)

    def remember_mark(self, message: record_pb2.MessageRecord) -> None:
        """Remember whether a message is marked. Call this before changing its memberships."""
        self._previous_marks.setdefault(message.message, is_marked(message))

    def record_removal(self, message: int, mailbox: int) -> None:
        """Record for the feed that a message has left a mailbox."""
        self._removals.setdefault(message, []).append(mailbox)

    def record_thread_changed(self, message: record_pb2.MessageRecord, previous: int) -> None:
        """Record that a merge has moved a message from the thread `previous` to its current one.

        The message keeps its MODSEQ. A new one would fail conditional writes, make a restore assume
        a change by the user, and show a delegate that hidden mail has a certain Message-ID.
        """
        self.record_updated(_MESSAGE, message.message)
        change, _ = self._changes[_MESSAGE, message.message]
        self._changes[_MESSAGE, message.message] = change, message.thread
        if change == _UPDATED:
            self._previous_threads.setdefault(message.message, previous)

    def get_recorded_thread(self, number: int) -> int:
        """Return the current thread of a message that the command has created."""
        return self._changes[_MESSAGE, number][1]

    def record_document_change(self, name: str, change: record_pb2.ChangeKind.ValueType) -> None:
        self._changes[record_pb2.OBJECT_KIND_DOCUMENT, name] = change, 0

    def record_submission_changes(self, change: command_pb2.DocumentChange) -> None:
        """Record for the feed what became of a submission whose document the command changes."""
        self._submission_changes.append(change)

    @property
    def changed(self) -> bool:
        return bool(self._changes)

    # ---- Looking up mailboxes --------------------------------------------------------------------

    def edit_mailbox(self, number: int) -> record_pb2.MailboxRecord | None:
        """Return a mailbox record for editing in place, or None if it does not exist.

        The caller must report its modification with record_updated().
        """
        return self.txn.edit(keys.mailbox_record(self.prefix, number), record_pb2.MailboxRecord)

    def edit_existing_mailbox(self, number: int) -> record_pb2.MailboxRecord:
        """Return a mailbox record for editing in place, or raise MAILBOX_NOT_FOUND."""
        edit_mailbox = self.edit_mailbox(number)
        if edit_mailbox is None:
            raise mailbox_not_found_error("no such mailbox")
        return edit_mailbox

    def read_mailbox(self, number: int) -> record_pb2.MailboxRecord:
        """Return a mailbox record that must not be modified, or raise MAILBOX_NOT_FOUND."""
        key = keys.mailbox_record(self.prefix, number)
        edit_mailbox = self.txn.read(key, record_pb2.MailboxRecord)
        if edit_mailbox is None:
            raise mailbox_not_found_error("no such mailbox")
        return edit_mailbox

    def edit_mailbox_by_role(self, role: int) -> record_pb2.MailboxRecord:
        number = self.txn.get(keys.mailbox_role(self.prefix, role))
        if number is None:
            raise mailbox_not_found_error("no mailbox has this role")
        return self.edit_existing_mailbox(int.from_bytes(number))

    def edit_target_mailbox(self, target: command_pb2.Target) -> record_pb2.MailboxRecord:
        if target.WhichOneof("target") == "role":
            return self.edit_mailbox_by_role(target.role)
        return self.edit_existing_mailbox(target.mailbox)

    @property
    def deleted_mailboxes(self) -> frozenset[int]:
        """The numbers of deleted mailboxes whose messages have not all been removed yet."""
        if self._deleted_mailboxes is None:
            self._deleted_mailboxes = find_clearing_mailboxes(self.txn, self.prefix, self.record)
        return self._deleted_mailboxes

    # ---- Finishing the command -------------------------------------------------------------------

    def next_uid_validity(self) -> int:
        """Allocate a UIDVALIDITY that is higher than every earlier one of the account.

        The value is the current time in seconds, as RFC 9051 section 2.3.1.1 suggests, or the
        previous value plus one if that is higher.
        """
        seconds = self.context.now_ms // 1000
        next_value = self.record.last_uid_validity + 1
        if next_value > rules.UINT32_MAX:
            raise MailstoreError(
                error_pb2.ERROR_REASON_LIMIT_REACHED,
                "the account has exhausted its UIDVALIDITY values",
            )
        self.record.last_uid_validity = (
            max(next_value, seconds) if seconds <= rules.UINT32_MAX else next_value
        )
        return self.record.last_uid_validity

    def close(self) -> command_pb2.AccountState:
        """Write the change record, advance the account's MODSEQ and return the new state."""
        if self._changes:
            self.record.modseq = self.modseq
            change = record_pb2.ChangeRecord()
            change.format, change.time_ms = rules.FORMAT, self.context.now_ms
            add = change.changes.add
            for (kind, key), (change_kind, thread) in self._changes.items():  # tidy: a plain dict
                entry = add()
                entry.object, entry.change, entry.thread = kind, change_kind, thread
                if isinstance(key, str):
                    entry.name = key
                else:
                    entry.number = key
                    if thread and change_kind == _UPDATED:
                        entry.previous_thread = self._previous_threads[key]
                    if kind == _MESSAGE and self.context.record_marks:
                        self._fill_marks(entry)
            self.txn.put(keys.change(self.prefix, self.modseq), change)
            objects = describe_objects(
                self.txn, self.prefix, change, self._removals, self.former_roles
            )
            feed_records.append(self.context, self.prefix, self.record, objects)
            # A page of the feed ends only between records, so each submission has its own.
            for each in self._submission_changes:
                feed_records.append(self.context, self.prefix, self.record, submission=each)
            if not self.record.trim_due_ms:
                due_ms = self.context.now_ms + rules.CHANGES_KEPT_MS
                self.record.trim_due_ms = due_ms
                task_queue.enqueue(self.txn, due_ms, task_queue.TRIM_CHANGES, self.prefix)
        return to_account_state(self.record)

    def _fill_marks(self, entry: record_pb2.ObjectChange) -> None:
        if entry.change == _DESTROYED:
            entry.was_marked = self._previous_marks[entry.number]
            return
        key = keys.message_record(self.prefix, entry.number)
        message = self.txn.read(key, record_pb2.MessageRecord)
        assert message is not None, f"changed message {entry.number} is missing"
        entry.is_marked = is_marked(message)
        if entry.change == _UPDATED:
            # A merge of threads updates a message without changing its memberships.
            entry.was_marked = self._previous_marks.get(entry.number, entry.is_marked)
            if entry.was_marked != entry.is_marked:
                entry.marked_thread = message.thread


class _AccountCommand(Protocol):
    """A command that applies to one account and can have an `if_in_state` precondition."""

    account_id: str

    @property
    def if_in_state(self) -> command_pb2.AccountState: ...

    def HasField(self, field_name: Literal["if_in_state"], /) -> bool: ...  # noqa: N802 - protobuf's


def open_account(
    context: CommandContext, command: _AccountCommand, *, allow_frozen: bool = False
) -> AccountChange:
    """Open the account that a command names, and check its `if_in_state` precondition."""
    account = AccountChange(context, account_key_prefix(command.account_id))
    if not allow_frozen:
        account.check_not_frozen()
    if command.HasField("if_in_state"):
        account.check_state(command.if_in_state)
    return account

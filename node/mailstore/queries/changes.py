"""Lists the changes of an account since a given state, from its change records.

Every MODSEQ of an account has one change record, so a missing record means that the history was
trimmed. This raises STATE_TOO_OLD and is never skipped (cannotCalculateChanges in RFC 8620 section
5.2). One command can change more objects than fit in a page, so a page can end inside a record, and
the offset in the record is part of the state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import marked_messages, queries, thread_ids
from mailraft.v1 import error_pb2

type ObjectKind = record_pb2.ObjectKind.ValueType
# Threads are not in the change log, and have no ObjectKind. A thread changes when a message joins
# or leaves it (RFC 8621 section 3).
THREAD = record_pb2.ObjectKind.ValueType(100)
# A document is identified by its name, and every other object by its number.
type ObjectKey = int | str
# Given a MODSEQ and its record, this returns each change as a caller sees it, or None to hide it.
type ChangeTranslator = Callable[
    [int, record_pb2.ChangeRecord], Sequence[record_pb2.ObjectChange | None]
]
# Given a thread, this returns the numbers of its current messages.
type MemberLister = Callable[[int], Iterable[int]]
_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX
_CREATED = record_pb2.CHANGE_KIND_CREATED
_DESTROYED = record_pb2.CHANGE_KIND_DESTROYED

# The maximum number of changes, of any kind, that one page scans. It limits the time spent on the
# event loop.
SCANNED_CHANGES_MAX = 8_000
# Translating a change for a delegate reads further rows, and takes about ten times as long.
TRANSLATED_CHANGES_MAX = 1_000
# The maximum number of change records that a summary reads. Beyond it, the summary reports that
# anything may have changed.
SUMMARY_ROWS_MAX = 200
SUMMARY_MAILBOXES_MAX = 100


class ChangePosition(NamedTuple):
    """A position in an account's change history.

    It covers all changes up to `modseq` and the first `position` changes of the next MODSEQ.
    """

    modseq: int
    position: int = 0

    @property
    def reached_modseq(self) -> int:
        """The lowest account MODSEQ at which a replica's state contains this position."""
        return self.modseq + (1 if self.position else 0)


@dataclass(slots=True)
class ChangedObjects:
    """The keys of the created, updated and destroyed objects of one kind.

    Each key is in only one list, and each list is in the order of first change.
    """

    created: list[ObjectKey] = field(default_factory=list)
    updated: list[ObjectKey] = field(default_factory=list)
    destroyed: list[ObjectKey] = field(default_factory=list)
    # For mailboxes: only their counters changed, not their names or other properties.
    only_counts: bool = False

    @property
    def has_changes(self) -> bool:
        return bool(self.created or self.updated or self.destroyed)


@dataclass(frozen=True, slots=True)
class AccountChanges:
    kinds: dict[ObjectKind, ChangedObjects]
    position: ChangePosition
    more: bool
    # The first and the last thread that the page records for a message.
    logged_threads: dict[int, tuple[int, int]] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class ChangeSummary:
    """The kinds of objects and the mailboxes that changed. None means too many to list."""

    modseq: int
    kinds: frozenset[ObjectKind] | None
    mailboxes: dict[int, int] | None  # Maps each mailbox number to its current highest_modseq.


class _NetChange:
    """The net effect of a page of changes on one object: whether it existed before and after."""

    __slots__ = ("existed", "exists")

    def __init__(self, change: record_pb2.ChangeKind.ValueType) -> None:
        self.existed = change != _CREATED
        self.exists = change != _DESTROYED


class ChangeCollector:
    """Collects the changes after a position until a page has the requested number of object ids."""

    def __init__(
        self,
        view: View,
        account_id: str,
        since: ChangePosition,
        kinds: Collection[ObjectKind] | None,
        count: int,
    ) -> None:
        self._view = view
        self._account_id = account_id
        self._prefix = account_key_prefix(account_id)
        self._since = since
        self._position = since
        self._is_full = False
        self._scanned_max = SCANNED_CHANGES_MAX
        self._includes_threads = kinds is None or THREAD in kinds
        self._kinds, self._count = kinds, count
        self._net_changes: dict[tuple[ObjectKind, ObjectKey], _NetChange] = {}
        self._scanned = 0
        # Maps each thread to the net changes of the messages that joined or left it.
        self.threads: dict[int, dict[int, _NetChange]] = {}
        self.logged_threads: dict[int, tuple[int, int]] = {}

    def scan(self, translate: ChangeTranslator | None, *, hides_deleted: bool = False) -> None:
        """Read the changes of the page. Raises STATE_TOO_OLD if the history was trimmed."""
        since = self._since
        last = queries.get_account(self._view, self._account_id).modseq
        if translate is not None:
            self._scanned_max = TRANSLATED_CHANGES_MAX
        for modseq, row in scan_records(self._view, self._prefix, since, last):
            begin = since.position if modseq == since.modseq + 1 else 0
            visible = row.changes if translate is None else translate(modseq, row)
            for index in range(begin, len(visible)):
                change = visible[index]
                if hides_deleted and change is not None:
                    change = marked_messages.translate_change(change)
                if not self._try_add(change):
                    self._position = ChangePosition(modseq - 1, index)
                    self._is_full = True
                    return
            self._position = ChangePosition(modseq)

    def finish(
        self, list_members: MemberLister | None = None, *, lists_transient_threads: bool = False
    ) -> AccountChanges:
        """Return the scanned page. By default, the members of `threads` are the stored ones."""
        by_kind = self._group_by_kind()
        mailboxes = by_kind.get(_MAILBOX)
        if mailboxes is not None and mailboxes.updated:
            mailboxes.only_counts = _have_only_counts_changed(
                self._view, self._prefix, mailboxes.updated, self._since
            )
        if list_members is None:
            list_members = partial(thread_ids.scan_member_numbers, self._view, self._prefix)
        by_kind[THREAD] = self._list_changed_threads(
            list_members, lists_transient=lists_transient_threads
        )
        listed = {kind: each for kind, each in by_kind.items() if each.has_changes}
        return AccountChanges(listed, self._position, self._is_full, self.logged_threads)

    def _try_add(self, change: record_pb2.ObjectChange | None) -> bool:
        """Add a change to the page and return True, or return False if the page is full."""
        if change is None:
            self._scanned += 1
            return self._scanned <= self._scanned_max
        key = change.object, change.name or change.number
        is_requested = self._kinds is None or change.object in self._kinds
        thread_changes = _list_thread_changes(change) if self._includes_threads else ()
        new = int(is_requested and key not in self._net_changes)
        for thread, _ in thread_changes:
            new += thread not in self.threads
        ids = len(self._net_changes) + len(self.threads)
        if (ids and new and ids + new > self._count) or self._scanned >= self._scanned_max:
            return False
        self._scanned += 1
        if is_requested:
            _merge_change(self._net_changes, key, change.change)
        if is_requested and change.thread:
            logged = self.logged_threads.get(change.number)
            first = logged[0] if logged else change.previous_thread or change.thread
            self.logged_threads[change.number] = first, change.thread
        for thread, kind in thread_changes:
            _merge_change(self.threads.setdefault(thread, {}), change.number, kind)
        return True

    def _group_by_kind(self) -> dict[ObjectKind, ChangedObjects]:
        by_kind: dict[ObjectKind, ChangedObjects] = {}
        for (kind, key), net_change in self._net_changes.items():
            _classify(by_kind.setdefault(kind, ChangedObjects()), key, net_change)
        return by_kind

    def _list_changed_threads(
        self, list_members: MemberLister, *, lists_transient: bool
    ) -> ChangedObjects:
        """Return the threads that this page's message changes created, updated or destroyed.

        A thread exists while it has a message. If the page is not the last one, the current state
        can be newer than the page, so the next page may report the same thread again. The
        caller may thus know a thread that a later page creates and destroys, which
        `lists_transient` reports as destroyed (RFC 8620 section 5.2).
        """
        changed = ChangedObjects()
        for thread, net_changes in self.threads.items():
            net_change = _NetChange(record_pb2.CHANGE_KIND_UPDATED)
            net_change.exists = any(True for _ in list_members(thread))
            is_destroyed = lists_transient and not net_change.exists
            if not is_destroyed and not any(each.existed for each in net_changes.values()):
                # The thread existed before if it has a message that was not added within this page.
                first = net_changes.get(thread)  # A thread has the number of its first message.
                started_in_page = first is not None and not first.existed
                if self._is_full:
                    net_change.existed = not started_in_page
                else:
                    members = list_members(thread)
                    net_change.existed = any(each not in net_changes for each in members)
            _classify(changed, thread, net_change)
        return changed


def _list_thread_changes(
    change: record_pb2.ObjectChange,
) -> list[tuple[int, record_pb2.ChangeKind.ValueType]]:
    """Return the threads that a message joined (CREATED) or left (DESTROYED) in a change."""
    if change.previous_thread:
        return [(change.previous_thread, _DESTROYED), (change.thread, _CREATED)]
    return [(change.thread, change.change)] if change.thread else []


def _merge_change[K](
    net_changes: dict[K, _NetChange], key: K, change: record_pb2.ChangeKind.ValueType
) -> None:
    net_changes.setdefault(key, _NetChange(change)).exists = change != _DESTROYED


def _classify(changed: ChangedObjects, key: ObjectKey, net_change: _NetChange) -> None:
    if not net_change.existed:
        if net_change.exists:
            changed.created.append(key)
    elif net_change.exists:
        changed.updated.append(key)
    else:
        changed.destroyed.append(key)


def list_changes(
    view: View,
    account_id: str,
    since: ChangePosition,
    kinds: Collection[ObjectKind] | None,
    count: int,
) -> AccountChanges:
    """Return a page of up to `count` ids of objects that changed after the position `since`.

    Only the given `kinds` of objects are listed, or all kinds if it is None. An object that was
    created and then updated is reported as created; created and then destroyed, not at all; updated
    and then destroyed, as destroyed; destroyed and then undeleted, as updated. Raises STATE_TOO_OLD
    if the history was trimmed.
    """
    collector = ChangeCollector(view, account_id, since, kinds, count)
    collector.scan(None)
    return collector.finish()


def list_message_threads(
    view: View, account_id: str, page: AccountChanges
) -> Iterator[tuple[int, int, int]]:
    """Yield each message of a page with its thread before and after it, or 0 if it had none."""
    messages = page.kinds.get(_MESSAGE, ChangedObjects())
    logged = page.logged_threads
    if not logged.keys() >= {*messages.created, *messages.destroyed}:
        raise state_too_old_error("the threads of these changes are unknown; resynchronize in full")
    for number in map(int, messages.created):
        yield number, 0, logged[number][1]
    for number in map(int, messages.destroyed):
        yield number, logged[number][0], 0
    unlogged = []
    for number in map(int, messages.updated):
        if number in logged:
            yield number, *logged[number]
        else:
            unlogged.append(number)
    records, _ = queries.get_messages(view, account_id, unlogged)
    # Only a merge or an undelete can have changed the thread of a message since the page.
    movable = {
        each.message
        for each in records
        if each.original_thread or each.created_modseq > page.position.modseq
    }
    former: dict[int, int] = {}
    if page.more and movable:
        former = _find_former_threads(view, account_id, page.position, movable)
    for record in records:
        thread = former.get(record.message, record.thread)
        yield record.message, thread, thread


def _find_former_threads(
    view: View, account_id: str, since: ChangePosition, numbers: Collection[int]
) -> dict[int, int]:
    """Return the thread at a position for those of some messages that have left it since."""
    last = queries.get_account(view, account_id).modseq
    former: dict[int, int] = {}
    scanned = 0
    for modseq, row in scan_records(view, account_key_prefix(account_id), since, last):
        if scanned >= SCANNED_CHANGES_MAX:
            raise state_too_old_error("too many changes follow this page; resynchronize in full")
        scanned += len(row.changes)
        begin = since.position if modseq == since.modseq + 1 else 0
        for change in row.changes[begin:]:
            if change.thread and change.number in numbers:
                former.setdefault(change.number, change.previous_thread or change.thread)
    return former


def summarize_changes(view: View, account_id: str, since: ChangePosition) -> ChangeSummary:
    """Return the kinds of objects and the mailboxes that changed after the position `since`.

    Raises STATE_TOO_OLD if the history was trimmed.
    """
    prefix, record = account_key_prefix(account_id), queries.get_account(view, account_id)
    kinds: set[ObjectKind] = set()
    numbers: dict[int, None] = {}
    for count, (_, row) in enumerate(scan_records(view, prefix, since, record.modseq)):
        if count >= SUMMARY_ROWS_MAX:
            return ChangeSummary(record.modseq, None, None)
        for change in row.changes:
            kinds.add(change.object)
            if change.thread:
                kinds.add(THREAD)
            if change.object == _MAILBOX:
                numbers[change.number] = None
    if len(numbers) > SUMMARY_MAILBOXES_MAX:
        return ChangeSummary(record.modseq, frozenset(kinds), None)
    mailboxes: dict[int, int] = {}
    for number in numbers:
        stored = view.get(keys.mailbox_record(prefix, number))
        if stored is not None:
            mailboxes[number] = record_pb2.MailboxRecord.FromString(stored).highest_modseq
    return ChangeSummary(record.modseq, frozenset(kinds), mailboxes)


def check_retained(view: View, account_id: str, since: ChangePosition) -> None:
    """Raise STATE_TOO_OLD if any change after the position `since` has been trimmed."""
    prefix, record = account_key_prefix(account_id), queries.get_account(view, account_id)
    for _ in scan_records(view, prefix, since, record.modseq):
        return


def state_too_old_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_STATE_TOO_OLD, message)


def scan_records(
    view: View, prefix: bytes, since: ChangePosition, last: int
) -> Iterator[tuple[int, record_pb2.ChangeRecord]]:
    """Yield the change records after `since` up to the MODSEQ `last`, each with its MODSEQ.

    Raises STATE_TOO_OLD if a record is missing.
    """
    expected = since.modseq + 1
    end = keys.change(prefix, last + 1)
    for key, value in view.scan(keys.change(prefix, expected), end):
        modseq = int(keys.U64.unpack(key[-8:])[0])
        if modseq != expected:
            break
        yield modseq, record_pb2.ChangeRecord.FromString(value)
        expected += 1
    if expected <= last:
        raise state_too_old_error(
            f"the changes at MODSEQ {expected} are no longer retained; resynchronize in full"
        )


def _have_only_counts_changed(
    view: View, prefix: bytes, numbers: list[ObjectKey], since: ChangePosition
) -> bool:
    for number in numbers:
        stored = view.get(keys.mailbox_record(prefix, int(number)))
        if stored is None:
            return False  # The mailbox was destroyed since then, which a later page reports.
        if record_pb2.MailboxRecord.FromString(stored).object_modseq > since.modseq:
            return False
    return True

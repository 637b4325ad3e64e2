"""Lists the changes of an account since a given state, from its change records.

Every MODSEQ of an account has one change record, so a missing record means that the history was
trimmed. This raises STATE_TOO_OLD and is never skipped (cannotCalculateChanges in RFC 8620 section
5.2). One command can change more objects than fit in a page, so a page can end inside a record, and
the offset in the record is part of the state.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias, TypeVar

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.v1 import error_pb2

Kind: TypeAlias = record_pb2.ObjectKind.ValueType
# Threads have no records and therefore no ObjectKind value. A thread changes when a message joins
# or leaves it (RFC 8621 section 3).
THREAD = record_pb2.ObjectKind.ValueType(100)
_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX
_CREATED = record_pb2.CHANGE_KIND_CREATED
_DESTROYED = record_pb2.CHANGE_KIND_DESTROYED

# The maximum number of changes, of any kind, that one page scans. It limits the time spent on the
# event loop.
WALKED_MAX = 8_000
# The maximum number of change records that a summary reads. Beyond it, the summary reports that
# anything may have changed.
SUMMED_ROWS_MAX = 200
SUMMED_MAILBOXES_MAX = 100


class Place(NamedTuple):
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
class Changed:
    """The numbers of the created, updated and destroyed objects of one kind.

    Each number is in only one list, and each list is in the order of first change.
    """

    created: list[int] = field(default_factory=list)
    updated: list[int] = field(default_factory=list)
    destroyed: list[int] = field(default_factory=list)
    # For mailboxes: only their counters changed, not their names or other properties.
    only_counts: bool = False

    @property
    def any(self) -> bool:
        return bool(self.created or self.updated or self.destroyed)


@dataclass(frozen=True, slots=True)
class Changes:
    kinds: dict[Kind, Changed]
    place: Place
    more: bool


@dataclass(frozen=True, slots=True)
class Summary:
    """The kinds of objects and the mailboxes that changed. None means too many to list."""

    modseq: int
    kinds: frozenset[Kind] | None
    mailboxes: dict[int, int] | None  # Maps each mailbox number to its current highest_modseq.


class _Fate:
    """The net effect of a page of changes on one object: whether it existed before and after."""

    __slots__ = ("existed", "exists")

    def __init__(self, change: record_pb2.ChangeKind.ValueType) -> None:
        self.existed = change != _CREATED
        self.exists = change != _DESTROYED


class _Page:
    """Collects changes until the page contains the requested number of object ids."""

    def __init__(self, kinds: Collection[Kind] | None, count: int) -> None:
        self._threads_wanted = kinds is None or THREAD in kinds
        self._kinds, self._count = kinds, count
        self._fates: dict[tuple[Kind, int], _Fate] = {}
        self._walked = 0
        # Maps each thread to the net changes of the messages that joined or left it.
        self.threads: dict[int, dict[int, _Fate]] = {}

    def take(self, change: record_pb2.ObjectChange) -> bool:
        """Add a change to the page and return True, or return False if the page is full."""
        key = change.object, change.number
        wanted = self._kinds is None or change.object in self._kinds
        thread = change.thread if self._threads_wanted else 0
        new = (wanted and key not in self._fates) + (thread > 0 and thread not in self.threads)
        ids = len(self._fates) + len(self.threads)
        if (ids and new and ids + new > self._count) or self._walked >= WALKED_MAX:
            return False
        self._walked += 1
        if wanted:
            _meet(self._fates, key, change.change)
        if thread:
            _meet(self.threads.setdefault(thread, {}), change.number, change.change)
        return True

    def lists(self) -> dict[Kind, Changed]:
        found: dict[Kind, Changed] = {}
        for (kind, number), fate in self._fates.items():
            _list(found.setdefault(kind, Changed()), number, fate)
        return found

    def threads_changed(self, view: View, prefix: bytes, *, whole: bool) -> Changed:
        """Return the threads that this page's message changes created, updated or destroyed.

        A thread exists while it has a message. If the page is not the last one, the current state
        can be newer than the page, so the next page may report the same thread again.
        """
        found = Changed()
        for thread, fates in self.threads.items():
            fate = _Fate(record_pb2.CHANGE_KIND_UPDATED)
            fate.exists = _any_member(view, prefix, thread, ())
            if not any(each.existed for each in fates.values()):
                # The thread existed before if it has a message that was not added within this page.
                first = fates.get(thread)  # A thread has the number of its first message.
                began = first is not None and not first.existed
                fate.existed = _any_member(view, prefix, thread, fates) if whole else not began
            _list(found, thread, fate)
        return found


K = TypeVar("K")


def _meet(fates: dict[K, _Fate], key: K, change: record_pb2.ChangeKind.ValueType) -> None:
    fates.setdefault(key, _Fate(change)).exists = change != _DESTROYED


def _list(changed: Changed, number: int, fate: _Fate) -> None:
    if not fate.existed:
        if fate.exists:
            changed.created.append(number)
    elif fate.exists:
        changed.updated.append(number)
    else:
        changed.destroyed.append(number)


def _any_member(view: View, prefix: bytes, thread: int, but: Collection[int]) -> bool:
    """Return whether a thread contains any message whose number is not in `excluded`."""
    start = keys.thread_member(prefix, thread)
    for key, _ in view.scan(start, keys.thread_member(prefix, thread + 1)):
        if keys.message_of(key) not in but:
            return True
    return False


def changes(
    view: View, account_id: str, since: Place, kinds: Collection[Kind] | None, count: int
) -> Changes:
    """Return a page of up to `count` ids of objects that changed after the position `since`.

    Only the given `kinds` of objects are listed, or all kinds if it is None. An object that was
    created and then updated is reported as created; created and then destroyed, not at all; updated
    and then destroyed, as destroyed; destroyed and then undeleted, as updated. Raises STATE_TOO_OLD
    if the history was trimmed.
    """
    prefix, record = prefix_of(account_id), queries.account(view, account_id)
    page = _Page(kinds, count)
    place, full = since, False
    for modseq, row in _rows(view, prefix, since, record.modseq):
        begin = since.position if modseq == since.modseq + 1 else 0
        for index in range(begin, len(row.changes)):
            if not page.take(row.changes[index]):
                place, full = Place(modseq - 1, index), True
                break
        if full:
            break
        place = Place(modseq)
    found = page.lists()
    mailboxes = found.get(_MAILBOX)
    if mailboxes is not None and mailboxes.updated:
        mailboxes.only_counts = _only_counts(view, prefix, mailboxes.updated, since)
    if page.threads:
        found[THREAD] = page.threads_changed(view, prefix, whole=not full)
    listed = {kind: each for kind, each in found.items() if each.any}
    return Changes(listed, place, full)


def summary(view: View, account_id: str, since: Place) -> Summary:
    """Return the kinds of objects and the mailboxes that changed after the position `since`.

    Raises STATE_TOO_OLD if the history was trimmed.
    """
    prefix, record = prefix_of(account_id), queries.account(view, account_id)
    kinds: set[Kind] = set()
    numbers: dict[int, None] = {}
    for count, (_, row) in enumerate(_rows(view, prefix, since, record.modseq)):
        if count >= SUMMED_ROWS_MAX:
            return Summary(record.modseq, None, None)
        for change in row.changes:
            kinds.add(change.object)
            if change.thread:
                kinds.add(THREAD)
            if change.object == _MAILBOX:
                numbers[change.number] = None
    if len(numbers) > SUMMED_MAILBOXES_MAX:
        return Summary(record.modseq, frozenset(kinds), None)
    mailboxes: dict[int, int] = {}
    for number in numbers:
        stored = view.get(keys.mailbox_record(prefix, number))
        if stored is not None:
            mailboxes[number] = record_pb2.MailboxRecord.FromString(stored).highest_modseq
    return Summary(record.modseq, frozenset(kinds), mailboxes)


def check_held(view: View, account_id: str, since: Place) -> None:
    """Raise STATE_TOO_OLD if any change after the position `since` has been trimmed."""
    prefix, record = prefix_of(account_id), queries.account(view, account_id)
    for _ in _rows(view, prefix, since, record.modseq):
        return


def state_too_old(message: str) -> Refused:
    return Refused(error_pb2.ERROR_REASON_STATE_TOO_OLD, message)


def _rows(
    view: View, prefix: bytes, since: Place, last: int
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
        raise state_too_old(
            f"the changes at MODSEQ {expected} are no longer retained; resynchronize in full"
        )


def _only_counts(view: View, prefix: bytes, numbers: list[int], since: Place) -> bool:
    for number in numbers:
        stored = view.get(keys.mailbox_record(prefix, number))
        if stored is None:
            return False  # The mailbox was destroyed since then, which a later page reports.
        if record_pb2.MailboxRecord.FromString(stored).object_modseq > since.modseq:
            return False
    return True

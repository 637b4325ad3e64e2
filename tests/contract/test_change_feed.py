"""Tests of the change feeds against the state machine.

A client that applies every page of changes to its copy of an account or a mailbox must end up with
the server's state.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dict_view import DictView
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import Entry, EntryKind, Proposal, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore import uid_sets
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import (
    changes,
    changes_mailbox,
    changes_shard,
    queries,
    threads,
)
from mailraft.v1 import error_pb2, message_pb2
from mailraft.wire import bodies

ACCOUNT = "alice"
START_MS = 1_750_000_000_000
MESSAGE, MAILBOX = record_pb2.OBJECT_KIND_MESSAGE, record_pb2.OBJECT_KIND_MAILBOX


class SingleAccountStore:
    """A state machine that contains a single account."""

    def __init__(self) -> None:
        self.view = DictView()
        self.machine = MailStateMachine()
        self.index = 1
        self.run(command_pb2.Command(create_account=command_pb2.CreateAccount(account_id=ACCOUNT)))

    def run(self, command: command_pb2.Command, *compressed: bytes) -> command_pb2.Reply:
        self.index += 1
        command.time_ms = START_MS + self.index
        payload, stored = self.machine.encode([Proposal(command, compressed)])
        applied = self.machine.apply(
            self.view, Entry(self.index, 1, EntryKind.COMMAND, payload, stored)
        )
        self.view.apply(applied.effects)
        (reply,) = applied.replies
        assert isinstance(reply, command_pb2.Reply)
        return reply

    def append(self, count: int, mailbox: int, thread: int) -> None:
        command = command_pb2.Command()
        command.append.account_id = ACCOUNT
        compressed = []
        for ordinal in range(count):
            raw = b"%d" % ordinal
            compressed.append(bodies.encode(raw))
            envelope = message_pb2.Envelope(message_id=f"thread{thread}@example.org")
            derived = message_pb2.Derived(parser_version=1, envelope=envelope)
            command.append.items.add(
                body=command_pb2.NewBody(
                    ordinal=ordinal,
                    size_bytes=len(raw),
                    stored_bytes=len(compressed[-1]),
                    sha256=hashlib.sha256(raw).digest(),
                ),
                targets=[command_pb2.Target(mailbox=mailbox)],
                derived=derived.SerializeToString(),
            )
        self.run(command, *compressed)

    @property
    def modseq(self) -> int:
        return queries.get_account(self.view, ACCOUNT).modseq

    def numbers(self) -> list[int]:
        rows = self.view.scan(
            keys.message_record(account_key_prefix(ACCOUNT)),
            keys.message_record(account_key_prefix(ACCOUNT), 2**63),
        )
        return [record_pb2.MessageRecord.FromString(value).message for _, value in rows]

    def objects(self) -> dict[tuple[int, int], int]:
        """Return a version for each existing object, keyed by (kind, number).

        The version is a MODSEQ or, for a thread, its number of messages.
        """
        result: dict[tuple[int, int], int] = {}
        for mailbox in queries.list_mailboxes(self.view, ACCOUNT, 0, 100)[0]:
            result[MAILBOX, mailbox.mailbox] = mailbox.highest_modseq + mailbox.object_modseq
        for record in queries.get_messages(self.view, ACCOUNT, self.numbers())[0]:
            result[MESSAGE, record.message] = record.modseq
            key = (changes.THREAD, record.thread)
            result[key] = result.get(key, 0) + 1
        return result

    def list_flags(self, mailbox: int) -> dict[int, tuple[int, tuple[str, ...], bool]]:
        """Return the MODSEQ, keywords and Deleted flag of each message in a mailbox, by UID."""
        page = queries.list_messages(
            self.view,
            ACCOUNT,
            queries.get_mailbox(self.view, ACCOUNT, mailbox),
            queries.ListingOrder.UID_ASCENDING,
            1000,
        )
        result = {}
        for record, uid in zip(page.messages, page.uids, strict=True):
            member = next(each for each in record.memberships if each.mailbox == mailbox)
            result[uid] = (member.modseq, tuple(record.keywords), member.deleted)
        return result


@dataclass
class ClientCopy:
    """A client's cached copy of an account's objects, which it updates from the change feed."""

    position: changes.ChangePosition
    objects: dict[tuple[int, int], int]
    stale: set[tuple[int, int]] = field(default_factory=set)

    def apply_page(self, store: SingleAccountStore, count: int) -> bool:
        result = changes.list_changes(store.view, ACCOUNT, self.position, None, count)
        for kind, each in result.kinds.items():
            if kind == record_pb2.OBJECT_KIND_ACCOUNT:
                continue
            reported = [*each.created, *each.updated, *each.destroyed]
            assert len(reported) == len(set(reported)), "each id must be listed only once"
            for number in each.created:
                self.objects.setdefault((kind, number), -1)
            for number in (*each.created, *each.updated):
                self.stale.add((kind, number))
                self.objects.setdefault((kind, number), -1)
            for number in each.destroyed:
                self.objects.pop((kind, number), None)
        self.position = result.position
        return result.more

    def refresh(self, store: SingleAccountStore) -> None:
        """Fetch the current version of each object that the feed reported as changed."""
        now = store.objects()
        for key in self.stale:
            if key in now:
                self.objects[key] = now[key]
            else:
                self.objects.pop(key, None)
        self.stale.clear()


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ["append", "append", "flag", "move", "copy", "expunge", "undelete", "mailbox", "mark"]
        ),
        st.integers(0, 7),
        st.integers(1, 3),
    ),
    min_size=1,
    max_size=14,
)


def run_step(store: SingleAccountStore, step: tuple[str, int, int]) -> None:
    """Run one generated command on some of the store's existing or expunged messages."""
    name, pick, count = step
    numbers = store.numbers()[pick % 3 :: 2][:count] or [pick]
    selection = command_pb2.Selection(messages=numbers)
    target = command_pb2.Target(mailbox=1 + pick % 3)
    command = command_pb2.Command()
    match name:
        case "append":
            store.append(count, 1 + pick % 2, pick)
            return
        case "flag":
            flagged = command_pb2.ModifyKeywords(messages=selection, add=[f"k{pick}"])
            command.modify_keywords.CopyFrom(flagged)
        case "move":
            moved = command_pb2.MoveMessages(messages=selection, source=1, target=target)
            command.move_messages.CopyFrom(moved)
        case "copy":
            copied = command_pb2.CopyMessages(
                messages=selection, target=target, duplicate=pick % 2 == 0
            )
            command.copy_messages.CopyFrom(copied)
        case "expunge":
            command.expunge_messages.CopyFrom(command_pb2.ExpungeMessages(messages=selection))
        case "undelete":
            back = command_pb2.UndeleteMessages(messages=range(1, 9))
            command.undelete_messages.CopyFrom(back)
        case "mark":
            marked = command_pb2.UpdateMemberships(messages=selection)
            marked.deleted.add(mailbox=1, deleted=pick % 2 == 0)
            command.update_memberships.CopyFrom(marked)
        case _:
            create = command_pb2.CreateMailbox(account_id=ACCOUNT, name=f"box{pick}")
            command.create_mailbox.CopyFrom(create)
    action = command.WhichOneof("action")
    assert action is not None
    getattr(command, action).account_id = ACCOUNT
    store.run(command)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(before=STEPS, between=STEPS, after=STEPS, count=st.integers(2, 6), pages=st.integers(0, 4))
def test_applying_changes_to_a_copy_yields_the_current_state(
    before: list[tuple[str, int, int]],
    between: list[tuple[str, int, int]],
    after: list[tuple[str, int, int]],
    count: int,
    pages: int,
) -> None:
    """A copy of an account that applies all pages of ListChanges equals the account.

    This holds with expunges, undeletes, small pages and changes between two pages.
    """
    store = SingleAccountStore()
    for step in before:
        run_step(store, step)
    copy = ClientCopy(changes.ChangePosition(store.modseq), store.objects())
    for step in between:
        run_step(store, step)
    for _ in range(pages):
        if not copy.apply_page(store, count):
            break
    for step in after:
        run_step(store, step)
    while copy.apply_page(store, count):
        pass
    copy.refresh(store)
    assert copy.objects == store.objects()
    assert copy.position == changes.ChangePosition(store.modseq)


def read_memberships(store: SingleAccountStore) -> dict[int, set[int]]:
    """Return the mailboxes of each visible message, by message number."""
    numbers = store.numbers()
    pages = (numbers[at : at + 1000] for at in range(0, len(numbers), 1000))
    records = (
        each for page in pages for each in queries.get_messages(store.view, ACCOUNT, page)[0]
    )
    return {each.message: {position.mailbox for position in each.memberships} for each in records}


def test_a_destroyed_mailbox_implies_the_removal_of_its_memberships() -> None:
    """A client stays consistent while a large deleted mailbox is emptied in steps.

    It only has to drop the memberships of a mailbox that is reported as destroyed.
    """
    store = SingleAccountStore()
    create = command_pb2.CreateMailbox(account_id=ACCOUNT, name="large")
    mailbox = store.run(command_pb2.Command(create_mailbox=create)).mailbox.mailbox
    for thread in range(7):
        store.append(300, mailbox, thread)
    numbers = store.numbers()
    both = command_pb2.CopyMessages(
        account_id=ACCOUNT,
        messages=command_pb2.Selection(messages=[numbers[0], numbers[-1]]),
        target=command_pb2.Target(mailbox=1),
    )
    store.run(command_pb2.Command(copy_messages=both))
    position, copy = changes.ChangePosition(store.modseq), read_memberships(store)
    assert len(copy) == 2100
    command = command_pb2.Command(
        delete_mailbox=command_pb2.DeleteMailbox(account_id=ACCOUNT, mailbox=mailbox, force=True)
    )
    for steps_left in (2, 1, 0):
        store.run(command)
        result = changes.list_changes(store.view, ACCOUNT, position, None, 10_000)
        position = result.position
        current = read_memberships(store)
        for number in result.kinds.get(MAILBOX, changes.ChangedObjects()).destroyed:
            copy = {message: memberships - {number} for message, memberships in copy.items()}
            copy = {message: memberships for message, memberships in copy.items() if memberships}
        reported = result.kinds.get(MESSAGE, changes.ChangedObjects())
        for message in reported.destroyed:
            copy.pop(message, None)
        copy.update(
            {message: current[message] for message in reported.updated if message in current}
        )
        assert copy == current == {numbers[0]: {1}, numbers[-1]: {1}}
        due = list(task_queue.list_due_commands(store.view, START_MS + store.index + 1, 1))
        assert len(due) == (steps_left > 0)
        command = due[0] if due else command


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(before=STEPS, between=STEPS, after=STEPS, count=st.integers(1, 4), known=st.booleans())
def test_applying_mailbox_changes_yields_the_current_mailbox(
    before: list[tuple[str, int, int]],
    between: list[tuple[str, int, int]],
    after: list[tuple[str, int, int]],
    count: int,
    known: bool,
) -> None:
    """A client that applies changed and vanished UIDs ends up with the mailbox's content.

    This holds both from a known MODSEQ and for an initial synchronization (RFC 7162 section 3.2.5).
    """
    store = SingleAccountStore()
    for step in before:
        run_step(store, step)
    mailbox = queries.get_mailbox(store.view, ACCOUNT, 1)
    copy = store.list_flags(1) if known else {}
    since = mailbox.highest_modseq if known else 0

    def take() -> bool:
        nonlocal since
        page = changes_mailbox.list_mailbox_changes(
            store.view, ACCOUNT, 1, mailbox.uid_validity, since, count
        )
        uids = [each.uid for each in page.changed]
        assert len(uids) == len(set(uids))
        assert [each.modseq for each in page.changed] == sorted(m.modseq for m in page.changed)
        for uid in page.vanished:
            copy.pop(uid, None)
        for each in page.changed:
            copy[each.uid] = (each.modseq, tuple(each.keywords), each.deleted)
        since = page.modseq
        return page.more

    for step in between:
        run_step(store, step)
    take()
    for step in after:
        run_step(store, step)
    while take():
        pass
    assert copy == store.list_flags(1)
    assert since == queries.get_mailbox(store.view, ACCOUNT, 1).highest_modseq


def test_an_idle_mailbox_can_be_resynchronized_after_trimming() -> None:
    """A client that has a mailbox's last MODSEQ can resynchronize after history is trimmed."""
    store = SingleAccountStore()
    create = command_pb2.CreateMailbox(account_id=ACCOUNT, name="quiet")
    quiet = store.run(command_pb2.Command(create_mailbox=create)).mailbox.mailbox
    store.append(3, quiet, 1)
    record = queries.get_mailbox(store.view, ACCOUNT, quiet)
    for thread in range(5):
        store.append(2, 1, thread)
    account = record_pb2.AccountRecord()
    account.CopyFrom(queries.get_account(store.view, ACCOUNT))
    account.trimmed_modseq = account.modseq - 1
    store.view.apply(
        [Put(keys.account_record(account_key_prefix(ACCOUNT)), account.SerializeToString())]
    )

    def list_changes(mailbox: int, since: int) -> changes_mailbox.MailboxChangePage:
        validity = queries.get_mailbox(store.view, ACCOUNT, mailbox).uid_validity
        return changes_mailbox.list_mailbox_changes(
            store.view, ACCOUNT, mailbox, validity, since, 10
        )

    page = list_changes(quiet, record.highest_modseq)
    assert (page.changed, page.vanished, page.modseq) == ([], [], record.highest_modseq)
    for mailbox, since in ((quiet, record.highest_modseq - 1), (1, account.trimmed_modseq - 1)):
        with pytest.raises(MailstoreError, match="no longer retained"):
            list_changes(mailbox, since)


@settings(max_examples=100, deadline=None)
@given(gaps=st.lists(st.integers(0, 3), min_size=1, max_size=40), data=st.data())
def test_the_first_change_since_a_time_is_found(gaps: list[int], data: st.DataObject) -> None:
    """The search for the first change since a time agrees with a full scan, even after trimming."""
    view, prefix, times = DictView(), account_key_prefix(ACCOUNT), list(accumulate(gaps))
    trimmed = data.draw(st.integers(0, len(times)))
    for modseq, time_ms in enumerate(times, 1):
        if modseq > trimmed:
            row = record_pb2.ChangeRecord(time_ms=time_ms).SerializeToString()
            view.apply([Put(keys.change(prefix, modseq), row)])
    account = record_pb2.AccountRecord(modseq=len(times), trimmed_modseq=trimmed)
    since_ms = data.draw(st.integers(0, times[-1] + 1))
    retained = enumerate(times[trimmed:], trimmed + 1)
    expected = next((at for at, time_ms in retained if time_ms >= since_ms), len(times) + 1)
    assert changes_shard._find_first_modseq_since(view, prefix, account, since_ms) == expected


def test_a_page_ends_within_a_command() -> None:
    """A command with more changes than fit in a page is split, and each id is listed once."""
    store = SingleAccountStore()
    position = changes.ChangePosition(store.modseq)
    store.append(25, 1, 1)
    reported: list[int] = []
    pages = 0
    while True:
        result = changes.list_changes(store.view, ACCOUNT, position, {MESSAGE}, 10)
        reported += result.kinds[MESSAGE].created
        position, pages = result.position, pages + 1
        if not result.more:
            break
        assert position == changes.ChangePosition(store.modseq - 1, position.position)
    assert (pages, reported) == (3, store.numbers())
    assert position == changes.ChangePosition(store.modseq)


def test_successive_changes_are_reported_by_their_net_effect() -> None:
    """The change feed reports the net effect of several changes to a message and its thread.

    An object that was created and destroyed is omitted, and one that was destroyed and undeleted is
    reported as updated.
    """
    store = SingleAccountStore()
    store.append(1, 1, 1)
    position = changes.ChangePosition(store.modseq)
    old = store.numbers()[0]
    store.append(1, 1, 2)
    expunge = command_pb2.ExpungeMessages(account_id=ACCOUNT)
    expunge.messages.messages.extend(store.numbers())
    store.run(command_pb2.Command(expunge_messages=expunge))
    result = changes.list_changes(store.view, ACCOUNT, position, {MESSAGE, changes.THREAD}, 10)
    for kind in (MESSAGE, changes.THREAD):
        assert result.kinds[kind] == changes.ChangedObjects(destroyed=[old])
    undelete = command_pb2.UndeleteMessages(account_id=ACCOUNT, messages=[old])
    store.run(command_pb2.Command(undelete_messages=undelete))
    result = changes.list_changes(store.view, ACCOUNT, position, {MESSAGE, changes.THREAD}, 10)
    for kind in (MESSAGE, changes.THREAD):
        assert result.kinds[kind] == changes.ChangedObjects(updated=[old])
    assert threads.list_members(store.view, ACCOUNT, old)[0].message == old


def test_counter_only_mailbox_changes_are_marked() -> None:
    """`only_counts` is set if only a mailbox's counters changed (updatedProperties in JMAP)."""
    store = SingleAccountStore()
    position = changes.ChangePosition(store.modseq)
    store.append(1, 1, 1)
    result = changes.list_changes(store.view, ACCOUNT, position, {MAILBOX}, 10)
    assert result.kinds[MAILBOX] == changes.ChangedObjects(updated=[1], only_counts=True)
    rename = command_pb2.UpdateMailbox(account_id=ACCOUNT, mailbox=1, sort_order=7)
    store.run(command_pb2.Command(update_mailbox=rename))
    result = changes.list_changes(store.view, ACCOUNT, position, {MAILBOX}, 10)
    assert result.kinds[MAILBOX] == changes.ChangedObjects(updated=[1], only_counts=False)


@pytest.mark.parametrize("gone", ["first", "middle", "all"])
def test_a_gap_is_never_silent(gone: str) -> None:
    """A missing change record anywhere in the requested range raises STATE_TOO_OLD."""
    store = SingleAccountStore()
    position = changes.ChangePosition(store.modseq)
    for _ in range(3):
        store.append(1, 1, 1)
    first = position.modseq + 1
    lost = {"first": [first], "middle": [first + 1], "all": [first, first + 1, first + 2]}[gone]
    for modseq in lost:
        del store.view.rows[keys.change(account_key_prefix(ACCOUNT), modseq)]
    store.view.apply(())
    counts = (2, 100) if gone != "middle" else (100,)  # A page that ends before the gap is valid.
    for count in counts:
        with pytest.raises(MailstoreError) as refused:
            changes.list_changes(store.view, ACCOUNT, position, None, count)
        assert refused.value.reason == error_pb2.ERROR_REASON_STATE_TOO_OLD


def test_pages_of_a_mailbox_are_bounded() -> None:
    """A page of mailbox changes ends at the first MODSEQ boundary after `count` changes."""
    store = SingleAccountStore()
    for size in (3, 1, 4, 1, 5):
        store.append(size, 1, 1)
    uid_validity = queries.get_mailbox(store.view, ACCOUNT, 1).uid_validity
    sizes, since = [], 0
    while True:
        page = changes_mailbox.list_mailbox_changes(store.view, ACCOUNT, 1, uid_validity, since, 4)
        sizes.append(len(page.changed))
        since = page.modseq
        if not page.more:
            break
    assert sizes == [4, 4, 6]


def test_listing_mailbox_changes_reads_only_changed_rows() -> None:
    """The cost of listing a mailbox's changes depends on neither its size nor other mailboxes."""
    store = SingleAccountStore()
    store.run(
        command_pb2.Command(
            create_mailbox=command_pb2.CreateMailbox(account_id=ACCOUNT, name="other")
        )
    )
    for _ in range(5):
        store.append(50, 1, 1)
    mailbox = queries.get_mailbox(store.view, ACCOUNT, 1)
    for _ in range(20):
        store.append(10, 2, 1)
    store.append(1, 1, 1)
    read = 0

    class CountingView(DictView):
        def get(self, key: bytes) -> bytes | None:
            nonlocal read
            read += 1
            return super().get(key)

    page = changes_mailbox.list_mailbox_changes(
        CountingView(store.view.rows), ACCOUNT, 1, mailbox.uid_validity, mailbox.highest_modseq, 100
    )
    assert [each.uid for each in page.changed] == [mailbox.uid_next]
    assert read <= 4


@pytest.mark.parametrize(
    ("uids", "known", "expected"),
    [
        ([], [], []),
        ([1, 2, 3, 7], [], [(1, 3), (7, 7)]),
        ([1, 2, 3, 7], [(2, 2), (5, 9)], [(2, 2), (7, 7)]),
        ([4], [(1, 3), (5, 9)], []),
        ([10], [(1, 3), (5, 9)], []),
    ],
)
def test_vanished_uids_are_restricted_to_known_ranges(
    uids: list[int], known: list[tuple[int, int]], expected: list[tuple[int, int]]
) -> None:
    """Vanished UIDs are reported as ascending ranges, limited to the client's known UIDs."""
    bounds = uid_sets.to_range_list(uid_sets.filter_by_ranges(uids, known))
    assert uid_sets.parse_range_list(bounds, len(expected)) == expected

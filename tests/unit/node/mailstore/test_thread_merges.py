"""Tests the merging of threads in the state machine, with and without the native core."""

import itertools
import os
import random
from collections import defaultdict

import pytest

import mailbox_driver as d
from apply_driver import ApplyDriver
from driver_commands import build_proposal
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.engine import keys
from mailraft.node.mailstore import native_run, rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import thread_merges
from mailraft.node.mailstore.messages.threads import hash_message_id
from mailraft.node.mailstore.queries import changes, queries, thread_ids
from mailraft.node.native.library import core
from threaded_mail import DisjointSets

ACCOUNT = "alice"
PREFIX = account_key_prefix(ACCOUNT)
MESSAGE = record_pb2.OBJECT_KIND_MESSAGE


def build_delivery(ids, accounts=(ACCOUNT,)):
    """Return the delivery of a message whose own ID is the first, and which references the rest."""
    own, *references = map(str, ids)
    recipients = tuple(map(d.CallRecipient, accounts))
    return d.Deliver(b"text", recipients, message_id=own, references=tuple(references))


class ThreadStore(ApplyDriver):
    """A shard with one account, whose messages are identified by their numbers."""

    def __init__(self):
        super().__init__()
        self.run(d.CreateAccount(ACCOUNT))

    def deliver(self, ids, *, merge=True):
        """Deliver a message and return its number. Without `merge`, act like feature level 5."""
        proposal = build_proposal(build_delivery(ids), self.now_ms, self._uid_validity)
        proposal.command.merge_threads = merge
        [reply] = self.propose(proposal)
        return reply.deliver.recipients[0].message.message

    def expunge(self, *numbers):
        self.run(d.Expunge(ACCOUNT, d.Selector(tuple(map(str, numbers)))))

    def undelete(self, *numbers):
        self.run(d.Undelete(ACCOUNT, tuple(map(str, numbers))))

    def wait_days(self, days):
        self.now_ms += days * 86_400_000
        self.run_maintenance()

    def step_if_due(self):
        if task_queue.list_due_commands(self.view, self.now_ms, 1):
            self.step()

    def read_family(self, key):
        """Return the values of all rows whose keys differ from `key` only in their number."""
        return [value for _, value in self.view.scan(key[:-8], keys.prefix_end(key[:-8]))]

    def read_messages(self, account=ACCOUNT):
        rows = self.read_family(keys.message_record(account_key_prefix(account)))
        return [record_pb2.MessageRecord.FromString(each) for each in rows]

    def read_threads(self):
        """Return the thread of each message."""
        return {each.message: each.thread for each in self.read_messages()}

    def resolve(self, thread):
        return thread_ids.resolve(self.view, PREFIX, thread)

    def read_position(self):
        return changes.ChangePosition(queries.get_account(self.view, ACCOUNT).modseq)


def group(threads):
    """Return the messages of each thread, given the thread of each message."""
    members = defaultdict(list)
    for message, thread in threads.items():
        members[thread].append(message)
    return dict(members)


@pytest.fixture
def store():
    """Yield a shard, which is audited after the test."""
    store = ThreadStore()
    yield store
    store.audit()


@pytest.fixture
def _small_steps(monkeypatch):
    """Make the merges of a few messages take several maintenance steps."""
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 4)
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 3)


def test_every_order_of_a_chain_gives_one_thread():
    """Replies that name only their parents end in one thread, without a maintenance step."""
    for order in itertools.permutations(["ba", "cb", "dc", "ed"]):
        store = ThreadStore()
        for ids in order:
            store.deliver(ids)
        assert len(group(store.read_threads())) == 1, order


def test_the_smaller_thread_moves(store):
    """The larger thread keeps its ID although it is newer, and IMAP sees no modification."""
    for ids in ("a", "b", "cb", "dac"):
        store.deliver(ids)
    messages = store.read_messages()
    assert [each.thread for each in messages] == [2, 2, 2, 2]
    assert [each.original_thread for each in messages] == [1, 0, 0, 0]
    assert messages[0].memberships[0].modseq == messages[0].created_modseq == messages[0].modseq


def test_earlier_levels_do_not_merge(store):
    """Below level 6 the nearest reference decides, and a later reply merges the stored threads."""
    for ids in ("a", "b", "cab"):
        store.deliver(ids, merge=False)
    store.expunge(3)
    store.propose(_undelete_without_merging(store, 3))
    assert store.read_threads() == {1: 1, 2: 2, 3: 2}
    assert not store.read_family(keys.thread_record(PREFIX, 0))
    store.deliver("dabc")
    assert len(group(store.read_threads())) == 1


def _undelete_without_merging(store, number):
    proposal = build_proposal(d.Undelete(ACCOUNT, (str(number),)), store.now_ms, lambda *_: 1)
    proposal.command.merge_threads = False
    return proposal


def test_a_leader_with_an_old_map_does_not_revive_a_merged_thread(store):
    """A command without the flag follows the merges that have already happened."""
    for ids in ("a", "bx", "cab"):
        store.deliver(ids)
    reply = store.deliver("dx", merge=False)
    assert store.read_threads()[reply] == 1


def test_a_rejected_delivery_merges_nothing(store):
    """The merge is part of the delivery, and is rolled back with it."""
    store.deliver("a")
    store.deliver("b")
    store.run(d.SetQuota(ACCOUNT, quota_bytes=0, quota_messages=2))
    assert not store.deliver("cab")
    assert store.read_threads() == {1: 1, 2: 2}


@pytest.mark.usefixtures("_small_steps")
def test_the_work_of_an_entry_is_bounded(store, monkeypatch):
    """All recipients share one limit, and maintenance steps of a limited size move the rest."""
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 10)
    accounts = (ACCOUNT, "bob", "carol", "dave")
    store.run(*map(d.CreateAccount, accounts[1:]))
    store.run(*(build_delivery(ids, accounts) for ids in "ab" * 6))

    def count_moved():
        return sum(bool(m.original_thread) for each in accounts for m in store.read_messages(each))

    store.run(build_delivery("cab", accounts))
    assert 0 < count_moved() <= 10
    while (before := count_moved()) < 24:
        store.audit()
        store.step()
        assert count_moved() - before <= 3


def test_paths_stay_short(store, monkeypatch):
    """Linking a thread to ever older ones builds no chain, even if nothing can be counted."""
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 0)
    for number in range(20):
        store.deliver([number, f"other{number}"])
    for number in reversed(range(19)):
        store.deliver([number, f"other{number + 1}"])
    rows = store.read_family(keys.thread_record(PREFIX, 0))
    assert {record_pb2.ThreadRecord.FromString(each).merged_into for each in rows} == {0, 19}


def test_an_id_lasts_as_long_as_a_message_can_be_undeleted(store):
    """The records of a merge are kept for a recoverable message, and are removed with it."""
    for ids in ("a", "b", "cab"):
        store.deliver(ids)
    store.expunge(1, 3)
    store.wait_days(4)
    store.expunge(2)
    store.wait_days(4)
    store.undelete(2)
    assert store.read_threads() == {2: store.resolve(2)} == {2: 1}
    store.expunge(2)
    store.wait_days(8)
    assert not store.read_family(keys.thread_record(PREFIX, 0))


@pytest.mark.usefixtures("_small_steps")
def test_a_merge_moves_the_messages_of_a_deleted_mailbox(store):
    """Messages that wait to be removed are moved, but their mailbox is not reported again."""
    [created] = store.run(d.CreateMailbox(ACCOUNT, "Old"))
    recipient = d.CallRecipient(ACCOUNT, mailboxes=(created.mailbox,))
    store.run(*[build_delivery("a")] * 5, *[d.Deliver(b"old", (recipient,), message_id="b")] * 4)
    since = store.read_position()
    store.run(d.DeleteMailbox(ACCOUNT, created.mailbox, force=True))
    store.deliver("cab")
    assert store.read_threads()[9] == 1
    kinds = changes.list_changes(store.view, ACCOUNT, since, None, 100).kinds
    assert kinds[record_pb2.OBJECT_KIND_MAILBOX].destroyed == [int(created.mailbox)]


def test_an_expunged_message_follows_a_second_merge(store):
    """The survivor inherits the references, so its records last until the final purge."""
    for ids in ("a", "b", "cab", *"xxxxx"):
        store.deliver(ids)
    store.expunge(3)
    link = store.deliver("dax")
    survivor = store.read_threads()[link]
    assert survivor != 1
    store.expunge(*sorted(store.read_threads().keys() - {2}))
    store.wait_days(4)
    store.expunge(2)
    store.wait_days(4)
    store.undelete(2)
    assert store.read_threads() == {2: survivor}
    assert store.resolve(1) == store.resolve(2) == survivor


def test_a_queued_removal_spares_a_message_that_was_expunged_since(store):
    """The step that removes the records of a thread checks its references again."""
    for ids in ("a", "b", "cab"):
        store.deliver(ids)
    store.expunge(3)
    store.now_ms += rules.UNDELETE_WINDOW_DEFAULT_MS + rules.PURGE_INTERVAL_MS
    while store.view.get(keys.thread_task(PREFIX, 1)) is None:
        store.step()
    store.expunge(1, 2)
    store.run_maintenance()
    assert store.resolve(2) == 1


def test_the_native_core_keeps_ordinary_replies(store):
    """A merging delivery is left to Python, but a later reply to the merged thread is not."""

    def is_native(ids):
        proposal = build_proposal(build_delivery(ids), store.now_ms, lambda *_: 1)
        entry = Entry(99, 1, EntryKind.COMMAND, *store.machines[0].encode([proposal]))
        result = native_run.NativeRun(store.view, entry).start()
        return result is not None and result.whole

    store.deliver("a")
    store.deliver("b")
    assert not is_native("cab")
    store.deliver("cab")
    assert is_native("dabc") == (not core.unavailable_reason)


def check_changes(store, since, before):
    """Check that the changes since a state describe the difference in messages and threads."""
    after = store.read_threads()
    kinds = changes.list_changes(store.view, ACCOUNT, since, None, 1_000).kinds
    watched = changes.summarize_changes(store.view, ACCOUNT, since).kinds
    assert before == after or watched >= {MESSAGE, changes.THREAD}
    for kind, old, new in ((MESSAGE, before, after), (changes.THREAD, group(before), group(after))):
        reported = kinds.get(kind, changes.ChangedObjects())
        assert set(reported.created) == new.keys() - old.keys()
        assert set(reported.destroyed) == old.keys() - new.keys()
        assert set(reported.updated) >= {
            each for each in old if new.get(each, old[each]) != old[each]
        }


def test_a_replaced_message_leaves_the_thread_that_clients_know(store):
    """If an append moves a message and then replaces it, the earlier thread is reported."""
    store.deliver("a")
    store.deliver("b")
    since = store.read_position()
    call = d.Append(ACCOUNT, (d.MessageToAppend(b"draft"),))
    proposal = build_proposal(call, store.now_ms, lambda *_: 1)
    proposal.command.append.replaced_message = 2
    proposal.command.append.items[0].thread_keys.extend(map(hash_message_id, (b"a", b"b")))
    store.propose(proposal)
    assert store.read_threads() == {1: 1, 3: 1}
    check_changes(store, since, {1: 1, 2: 2})


def run_history(store, rng, model, *, with_purges):
    """Make and check random changes. Return each message's Message-ID and all its threads."""
    own_ids = {}
    seen = defaultdict(list)
    states = []
    for _ in range(90):
        live = store.read_threads()
        states.append((store.read_position(), live))
        match rng.choice("dddddeucssp") if live else "d":
            case "d":  # The IDs include duplicates, cycles and ancestors that never arrive.
                ids = rng.sample(range(60), rng.choice((1, 1, 2, 2, 2, 5)))
                own_ids[store.deliver(ids)] = ids[0]
                model.unite(ids)
            case "e":
                thread = group(live)[rng.choice(list(live.values()))]
                for number in thread if rng.random() < 0.5 else thread[:1]:
                    store.expunge(number)
            case "u":
                store.undelete(*rng.choices(list(own_ids), k=3))
            case "c":
                original = rng.choice(list(live))
                store.run(d.Copy(ACCOUNT, d.Selector((str(original),)), "1", duplicate=True))
                copy = max(store.read_threads())
                own_ids[copy] = own_ids[original]
                seen[copy] = seen[original][:]
            case "p" if with_purges:
                store.now_ms += rules.UNDELETE_WINDOW_DEFAULT_MS * 2 // 3
                states = states[-1:]
                for _ in range(rng.randrange(12)):
                    store.step_if_due()
            case _:
                store.step_if_due()
        for each in store.read_messages():
            seen[each.message].append(each.thread)
            assert store.resolve(each.thread) == each.thread
            assert (each.original_thread or each.thread) == seen[each.message][0]
        check_changes(store, *rng.choice(states))
        store.audit()
    return own_ids, seen


@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("with_purges", [False, True])
@pytest.mark.parametrize("seed", range(int(os.environ.get("MAILRAFT_THREAD_SEEDS", "4"))))
def test_random_histories_match_a_union_find_model(store, seed, with_purges):
    """Threads equal the model's sets, all earlier IDs resolve, and no record outlives the mail."""
    model = DisjointSets()
    own_ids, seen = run_history(store, random.Random(seed), model, with_purges=with_purges)
    store.run_maintenance()
    threads = store.read_threads()
    expected = {number: model.find(own_ids[number]) for number in threads}
    if not with_purges:  # A purged message no longer links its IDs.
        assert sorted(group(threads).values()) == sorted(group(expected).values())
    threads_by_key = {}
    for each in store.read_messages():
        assert {store.resolve(earlier) for earlier in seen[each.message]} == {each.thread}
        for key in each.thread_keys:
            assert threads_by_key.setdefault(key, each.thread) == each.thread
    for number in threads:
        store.expunge(number)
    store.wait_days(8)
    assert not store.read_family(keys.thread_record(PREFIX, 0))

"""Tests that the page cache of ListMessages is used, is bounded, and never changes a response."""

import asyncio
import math
import random
from contextlib import suppress

import pytest
from prometheus_client import CollectorRegistry
from tests.support.mutated import mutated
from tests.unit.node.services.test_node import ALICE, FakeNode, account_in

import fuzzing
from dict_view import DictView
from mailraft.common import pacing
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import renumber, rules
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import mailbox_history, queries
from mailraft.node.services.base import HandlerCall, to_error
from mailraft.node.services.reading import pages
from mailraft.node.services.reading.messages import ListingHandler
from mailraft.node.services.reading.pages import PageCache
from mailraft.node.services.time_slicing import ReadScheduler
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2, message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, limits, tokens

INBOX, WORK, ARCHIVE = 1, 2, 3
CAROL = account_in(0, "carol")  # This account is in the same shard as ALICE.
VIEWS = (message_pb2.MESSAGE_VIEW_BASIC, message_pb2.MESSAGE_VIEW_FULL)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    """Make a deleted mailbox with more than two messages be emptied in several steps."""
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 2)


def make_derived(subject):
    """Return serialized message metadata with the given subject and preview."""
    return message_pb2.Derived(envelope={"subject": subject}, preview=subject).SerializeToString()


class Shard:
    """A shard whose pages are read both with and without a page cache."""

    def __init__(self, max_bytes=pages.CACHE_BYTES_DEFAULT):
        self.node, self.cache = FakeNode(), PageCache(max_bytes)
        self.call, self.replica = HandlerCall(self.node, math.inf), self.node.shards[0].replica
        self.cached = ListingHandler(ReadScheduler(), self.cache)
        self._uncached = ListingHandler(ReadScheduler(), PageCache(0))

    async def run(self, kind, account=ALICE, bodies=(), **fields):
        command = command_pb2.Command(**{kind: {"account_id": account, **fields}})
        return (await mutations.propose(self.replica, command, self.call, bodies)).reply

    async def create(self, account=ALICE, **fields):
        await self.run("create_account", account, **fields)
        for name in ("Work", "Archive"):
            await self.run("create_mailbox", account, name=name)

    async def append(self, *mailboxes, account=ALICE, time_ms=0):
        item = {
            "body": {"sha256": bytes(32)},
            "targets": [{"mailbox": each} for each in mailboxes],
            "derived": make_derived("old"),
            "internal_time_ms": time_ms,
        }
        return await self.run("append", account, (b"",), items=[item])

    async def run_maintenance(self, steps):
        for _ in range(steps):
            for command in task_queue.list_due_commands(self.replica.view, self.node.time_ms, 1):
                await mutations.propose(self.replica, command, self.call)

    def install(self, rows):
        """Replace the state, as the installation of a snapshot or of a kept copy does."""
        view = self.node.shards[0].view = DictView(rows)
        self.replica.on_snapshot_installed(view, self.replica.applied_index)

    async def list(self, mailbox=INBOX, account=ALICE, **fields):
        """Return a page or its error, after asserting that the cache does not change it."""
        request = pb.ListMessagesRequest(
            account_id=account, mailbox_id=tokens.format_mailbox_id(mailbox), **fields
        )
        outcomes = []
        for handler in (self.cached, self._uncached):
            try:
                serialized = (await handler.ListMessages(request, self.call)).SerializeToString()
                outcomes.append(pb.ListMessagesResponse.FromString(serialized))
                outcomes[-1].served.ClearField("age_ms")
            except (errors.MailraftError, MailstoreError) as error:
                outcomes.append(to_error(error, "ListMessages").to_status())
        assert outcomes[0] == outcomes[1], "the cache changed a response"
        return outcomes[0]


async def make_shard(max_bytes=pages.CACHE_BYTES_DEFAULT):
    """Return a shard with messages 1 to 3 in Work, and message 4 in both Work and the INBOX."""
    shard = Shard(max_bytes)
    await shard.create()
    for mailboxes in ((WORK,), (WORK,), (WORK,), (WORK, INBOX)):
        await shard.append(*mailboxes)
    return shard


# ---- Changes that must invalidate the page of the INBOX ------------------------------------------


async def deliver(shard):
    """Add a message to the INBOX."""
    await shard.append(INBOX)


async def set_keyword(shard):
    """Add a keyword to the message that the INBOX shares with Work."""
    await shard.run("modify_keywords", messages={"messages": [4]}, add=["a"])


async def link_elsewhere(shard):
    """Add the shared message to a third mailbox, which leaves the INBOX's record unchanged."""
    await shard.run("update_memberships", messages={"messages": [4]}, add=[{"mailbox": ARCHIVE}])


async def link_before_many_changes(shard):
    """Follow the link with more changes than the cache examines."""
    await link_elsewhere(shard)
    for _ in range(mailbox_history.CHANGES_MAX):
        await shard.append(ARCHIVE)


async def link_and_trim_the_changes(shard):
    """Let the change record of the link expire."""
    await link_elsewhere(shard)
    shard.node.time_ms += 2 * rules.CHANGES_KEPT_MS
    await shard.run_maintenance(20)


async def delete_other_mailbox(shard):
    """Delete Work. Its first clearing step does not reach the shared message."""
    await shard.run("delete_mailbox", mailbox=WORK, force=True)


async def reparse(shard):
    """Replace the metadata of the shared message, as a newer parser does."""
    await shard.run("derive_again", messages=[{"message": 4, "derived": make_derived("new")}])


async def install_other_history(shard):
    """Install a state with the same counters and other messages, as a repair may do."""
    rows = dict(shard.replica.view.rows)
    for key in filter(keys.is_message_record, list(rows)):
        record = record_pb2.MessageRecord.FromString(rows[key])
        record.size_bytes += 1
        rows[key] = record.SerializeToString()
    shard.install(rows)


async def recreate_account(shard):
    """Create the account again, with the same UIDVALIDITY and MODSEQs as before."""
    view = shard.replica.view
    before, modseq = (
        queries.get_mailbox(view, ALICE, INBOX),
        queries.get_account(view, ALICE).modseq,
    )
    await shard.run("delete_account", force=True)
    await shard.run_maintenance(20)
    await shard.create()
    await shard.run("update_mailbox", mailbox=INBOX, uid_validity=before.uid_validity)
    while queries.get_account(view, ALICE).modseq < modseq - 1:
        await shard.append(WORK)
    await shard.append(INBOX)
    after = queries.get_mailbox(view, ALICE, INBOX)
    assert (after.uid_validity, after.highest_modseq) == (before.uid_validity, modseq)


async def force_recovery(shard):
    """Raise all counters as a forced recovery does, and then make a change."""
    shard.replica.view.apply(renumber.compute_effects(shard.replica.view, 1 << 40))
    await link_elsewhere(shard)


CHANGES = (
    deliver,
    set_keyword,
    link_elsewhere,
    link_before_many_changes,
    link_and_trim_the_changes,
    delete_other_mailbox,
    reparse,
    install_other_history,
    recreate_account,
    force_recovery,
)


async def check_change(change):
    """Assert that the page of the INBOX is cached, and then shows a change."""
    shard, full = await make_shard(), {"view": message_pb2.MESSAGE_VIEW_FULL}
    before = await shard.list(**full)
    assert await shard.list(**full) == before
    assert shard.cache.hits == 1
    await change(shard)
    assert (await shard.list(**full)).messages != before.messages


async def check_adopted_uid_validity():
    """Assert that the cached page of an empty mailbox shows a new UIDVALIDITY."""
    shard = await make_shard()
    await shard.list(ARCHIVE)
    await shard.run("update_mailbox", mailbox=ARCHIVE, uid_validity=77)
    assert (await shard.list(ARCHIVE)).uid_validity == 77


@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_invalidates_the_page(change):
    """A page shows each kind of change, including those that its mailbox does not record."""
    await check_change(change)


async def test_an_empty_page_shows_an_adopted_uid_validity():
    """An import may change the UIDVALIDITY of an empty mailbox without its HIGHESTMODSEQ."""
    await check_adopted_uid_validity()


PAGES, HISTORY = pages.__name__, mailbox_history.__name__
REPLICA = "mailraft.node.replica.shard"


@pytest.mark.parametrize(
    ("module", "old", "new", "change"),
    [
        (PAGES, " mailbox.highest_modseq),", "),", deliver),
        (PAGES, "mailbox.uid_validity,", "", None),
        (PAGES, "account.creation_index,", "", recreate_account),
        (PAGES, "state.account_modseq != modseq", "False", link_elsewhere),
        (
            HISTORY,
            "<= CHANGES_MAX:",
            "<= CHANGES_MAX:\n        return False",
            link_before_many_changes,
        ),
        (PAGES, "state.version + 1", "state.version", deliver),
        (HISTORY, "len(changes) < len(rows)", "False", link_and_trim_the_changes),
        (HISTORY, "== record_pb2.CHANGE_KIND_DESTROYED", "is None", delete_other_mailbox),
        (REPLICA, "if result.has_unversioned_changes", "if False", reparse),
        (REPLICA, "self.cache_token = object()  # The", "pass  # The", install_other_history),
    ],
)
async def test_broken_invalidation_is_detected(module, old, new, change):
    """Each rule of the invalidation is needed: without it, a stale page is returned."""
    with mutated(module, (old, new)), pytest.raises(AssertionError, match="the cache changed"):
        await (check_change(change) if change else check_adopted_uid_validity())


# ---- Hits and limits -----------------------------------------------------------------------------


async def test_changes_elsewhere_keep_the_page():
    """Writes to other mailboxes and a rename are hits, with the current state and index."""
    shard = await make_shard()
    responses = [await shard.list()]
    for kind, fields in (
        ("modify_keywords", {"messages": {"messages": [1]}, "add": ["a"]}),
        ("expunge_messages", {"messages": {"messages": [2]}}),
        ("update_mailbox", {"mailbox": WORK, "name": "Renamed"}),
    ):
        await shard.run(kind, **fields)
        await shard.append(ARCHIVE)
        responses.append(await shard.list())
    assert (shard.cache.hits, shard.cache.misses) == (3, 1)
    assert len({each.state for each in responses}) == 4
    assert len({each.served.index for each in responses}) == 4


async def test_a_mailbox_that_keeps_changing_is_cached_again_when_it_stops():
    """No page is stored while a mailbox changes between any two reads."""
    shard = await make_shard()
    await shard.list()
    for size in range(1, 4):
        await deliver(shard)
        await shard.list(page_size=size)
    assert (len(shard.cache._pages), shard.cache.misses) == (1, 4)
    for _ in range(2):
        await shard.list()
    assert shard.cache.hits == 1


async def test_a_cached_page_does_not_bypass_the_checks_of_a_read():
    """The consistency level, the incarnation and the UIDVALIDITY are checked before a lookup."""
    shard = await make_shard()
    await shard.list()
    other_incarnation = {"incarnation": tokens.encode_incarnation(0, 999)}
    assert (await shard.list(read_options=other_incarnation)).code
    assert (await shard.list(uid_validity=1)).code
    shard.node.shards[0].follow(99)
    assert (
        await shard.list(read_options={"consistency": common_pb2.CONSISTENCY_LINEARIZABLE})
    ).code
    assert shard.cache.hits == 0


async def test_a_page_that_was_read_during_a_change_is_not_reused(monkeypatch):
    """A long page yields to a write, and is then cached only for the state that it shows."""
    monkeypatch.setattr(limits, "PAGE_SIZE_DEFAULT", 1)
    shard = await make_shard()
    paused, resumed = asyncio.Event(), asyncio.Event()

    class PausingSlice(pacing.Pacer):
        async def checkpoint(self):
            paused.set()
            await resumed.wait()

    request = pb.ListMessagesRequest(account_id=ALICE, mailbox_id="F2", page_size=9)
    call = HandlerCall(shard.node, math.inf, step=PausingSlice())
    reading = asyncio.create_task(shard.cached.ListMessages(request, call))
    await paused.wait()
    await link_elsewhere(shard)
    await shard.list(WORK, page_size=9)
    resumed.set()
    old = pb.ListMessagesResponse.FromString((await reading).SerializeToString())
    new = await shard.list(WORK, page_size=9)
    assert [len(each.messages[-1].memberships) for each in (old, new)] == [2, 3]


async def test_the_cache_is_bounded_and_reports_its_use(monkeypatch):
    """The cache evicts pages at its limit, skips large and filtered pages, and has metrics."""
    shard, registry = await make_shard(10_000), CollectorRegistry()
    registry.register(shard.cache)
    for size in (*range(1, 50), 49):
        await shard.list(WORK, page_size=size)
        assert 0 < registry.get_sample_value("mailraft_page_cache_bytes") <= 10_000
    await shard.list(WORK, filter={})
    for outcome, count in (("hit", 1), ("miss", 49)):
        name = "mailraft_page_cache_lookups_total"
        assert registry.get_sample_value(name, {"outcome": outcome}) == count
    for size in range(1, 50):
        await shard.list(INBOX, page_size=size)
    assert list(shard.cache._mailboxes) == [(ALICE, INBOX)]
    monkeypatch.setattr(pages, "PAGE_BYTES_MAX", 100)
    shard = await make_shard()
    for _ in range(2):
        await shard.list(WORK)
    assert shard.cache.hits == 0


# ---- Random histories ----------------------------------------------------------------------------


async def change_randomly(shard, rng):
    """Make one random change, which the shard may reject."""
    account, view = rng.choice((ALICE, ALICE, CAROL)), shard.replica.view
    try:
        record = queries.get_account(view, account)
    except MailstoreError:
        await shard.create(account, restore_epoch=rng.randrange(2))
        return
    mailboxes = [each.mailbox for each in queries.list_mailboxes(view, account, 0, 99)[0]]
    one, other = rng.choice(mailboxes), rng.choice(mailboxes)
    number = max(1, record.next_message - rng.randrange(1, 9))
    by_id = {"messages": [number]}
    uid = rng.randrange(1, 6)
    uid_validity = queries.get_mailbox(view, account, one).uid_validity
    by_uid = {"uids": {"mailbox": one, "uid_validity": uid_validity, "ranges": [uid, uid]}}
    chosen, target = rng.choice((by_id, by_uid)), {"mailbox": other}
    derived = make_derived(str(rng.random()))
    commands = (
        ("modify_keywords", {"messages": chosen, rng.choice(("add", "remove")): ["$seen"]}),
        ("modify_keywords", {"messages": by_uid, "deleted": rng.random() < 0.5}),
        ("update_memberships", {"messages": chosen, "add": [target]}),
        ("update_memberships", {"messages": by_id, "remove": [one]}),
        ("move_messages", {"messages": chosen, "source": one, "target": target}),
        ("copy_messages", {"messages": chosen, "target": target, "duplicate": rng.random() < 0.5}),
        ("expunge_messages", {"messages": chosen}),
        ("undelete_messages", {"messages": [number]}),
        ("derive_again", {"messages": [{"message": number, "derived": derived}]}),
        ("update_mailbox", {"mailbox": one, "name": str(rng.random())}),
        ("update_mailbox", {"mailbox": one, "uid_validity": rng.randrange(1, 4)}),
        (
            "update_mailbox",
            {"mailbox": one, "set_retention": True, "retention": {"messages_max": 3}},
        ),
        ("create_mailbox", {"name": str(rng.randrange(3))}),
    )
    match rng.randrange(100):
        case 0:
            await shard.run("delete_account", account, force=True)
        case 1:
            shard.install(view.rows)
        case 2:
            shard.node.time_ms += rules.CHANGES_KEPT_MS
        case 3 | 4 | 5:
            await shard.run("delete_mailbox", account, mailbox=one, force=True)
        case dice if dice < 14:
            await shard.run_maintenance(rng.randrange(1, 4))
        case dice if dice < 40:
            await shard.append(*{one, other}, account=account, time_ms=rng.randrange(1, 4))
        case _:
            kind, fields = rng.choice(commands)
            await shard.run(kind, account, **fields)


def make_random_listing(rng):
    """Return random fields for a ListMessagesRequest."""
    order = rng.choice(message_pb2.MessageOrder.values())
    by_time = "RECEIVED" in message_pb2.MessageOrder.Name(order)
    start = rng.choice(({}, {"start_time_ms" if by_time else "start_uid": rng.randrange(4)}))
    return {"order": order, "view": rng.choice(VIEWS), "page_size": rng.choice((0, 2)), **start}


@pytest.mark.slow
async def test_random_histories():
    """Pages with and without the cache are equal after any sequence of changes."""
    rng, hits, misses = random.Random(fuzzing.get_seed()), 0, 0
    for _ in range(max(1, fuzzing.get_input_count() // 1_500)):
        shard, listings = Shard(), [make_random_listing(rng) for _ in range(3)]
        for _ in range(150):
            for _ in range(rng.choice((1, 1, 1, 2, 5))):
                await change_randomly(shard, rng)
            for account in (ALICE, CAROL):
                with suppress(MailstoreError):
                    for each in queries.list_mailboxes(shard.replica.view, account, 0, 99)[0]:
                        fields = rng.choice(listings)
                        page = await shard.list(each.mailbox, account, **fields)
                        if page.next_page_token:
                            rest = {k: v for k, v in fields.items() if not k.startswith("start")}
                            token = page.next_page_token
                            await shard.list(each.mailbox, account, page_token=token, **rest)
        hits, misses = hits + shard.cache.hits, misses + shard.cache.misses
    assert min(hits, misses) > (hits + misses) // 5

"""Backups of shards that split are compared with a model. BACKUP_SPLIT_SEEDS adds histories."""

from __future__ import annotations

import os
import random
import time
from dataclasses import replace
from functools import partial

import pytest

from backed_up_shard import CLUSTER, delivery
from mailraft.cluster.backup import layout
from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.coverage import TimeRange, compute_coverage
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format import envelope
from mailraft.cluster.backup.format.archive import read_head
from mailraft.cluster.backup.format.manifest import SlotOwner, list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.inventory import StoreInventory
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring import replay
from mailraft.cluster.backup.restoring.account import iter_account_ids, read_account
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.stream import BEGIN, FORCED, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.internal.v1 import command_pb2
from mailraft.node.admin import backup as backup_service
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import thread_merges
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS, compute_slot
from splitting import MIDDLE, choose_names
from splitting_shards import SplittingNodes, SplittingShards

pytestmark = pytest.mark.slow

NAMES = sorted(
    choose_names(4, range(1, MIDDLE)) + choose_names(4, range(MIDDLE + 1, SLOTS)), key=compute_slot
)
LOW, HIGH = NAMES[0], NAMES[-1]


class Site(SplittingShards):
    """Shards with a backup store, and with one message in each account."""

    def __init__(self, directory):
        super().__init__(directory / "node")
        self.store, self.reasons = DirectoryStore(directory / "store", create=True), []
        self.nodes = SplittingNodes(self)
        for name in NAMES * 2:
            self.write(name)

    async def start_stream(self):
        stream = LogArchiver(
            self.nodes,
            self.store,
            partial(create, self.nodes, self.store, is_log_archived=True),
            on_backup=lambda _, reason: self.reasons.append(reason),
            segment_s=0,
        )
        await stream.begin()
        return stream

    def read_archived_ms(self):
        return min(each.time_ms for each in read_head(self.store, CLUSTER).values())

    def restore(self, at_ms=None):
        """Return the messages of all accounts, and assert that each is in only one shard."""
        found, remaining = {}, set(range(SLOTS))
        while remaining:
            with reconstruct_shard(self.store, CLUSTER, SlotOwner(min(remaining)), at_ms) as shard:
                remaining -= shard.collect_slots()
                for name in iter_account_ids(shard):
                    assert name not in found
                    found[name] = read_messages(shard, name)
        return found

    def restore_one(self, name, at_ms=None, **options):
        owner = SlotOwner(compute_slot(name))
        with reconstruct_shard(self.store, CLUSTER, owner, at_ms, on_demand=True, **options) as s:
            return read_messages(s, name)


def read_messages(shard, name):
    """Return the messages of an account, or None if the shard does not have it."""
    if (account := read_account(shard, name)) is None:
        return None
    account.load()
    return [account.read_raw(each) for each in account.messages]


def advance(split, phase):
    """Continue a split until it has completed a phase."""
    assert phase in split


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Yield a site whose clock advances by one millisecond with each command."""
    created = Site(tmp_path)
    monkeypatch.setattr(time, "time_ns", lambda: created.now_ms * 1_000_000)
    monkeypatch.setattr(layout, "MAP_DELAY_S", 0)
    yield created
    created.engine.close()


@pytest.mark.parametrize("seed", range(int(os.environ.get("BACKUP_SPLIT_SEEDS", "1"))))
async def test_every_archived_time_is_restored(site, seed):
    """Writes and splits continue between all calls of backups and of a stream that restarts."""
    rng = random.Random(seed)
    site.store.is_remote = not seed % 2  # A restore then searches for its first segment.
    stream, first_ms = await site.start_stream(), site.now_ms
    phases = (
        each for name in rng.sample(NAMES, 4) for each in site.split(compute_slot(name), name)
    )

    def change():
        site.write(rng.choice(NAMES), delete=rng.random() < 0.15)
        if rng.random() < 0.4:
            next(phases, None)

    site.nodes.before_call = change
    for _ in range(12):
        if rng.random() < 0.15:
            await create(site.nodes, site.store)
        if rng.random() < 0.2:
            stream = await site.start_stream()
        site.nodes.unreachable = {each for each in range(6) if rng.random() < 0.2}
        await stream.step()
        site.nodes.unreachable = set()
        name, at_ms = rng.choice(NAMES), site.read_archived_ms()
        assert site.restore_one(name, at_ms) == site.history[at_ms].get(name)
    list(phases)
    site.nodes.before_call = lambda: None
    await stream.step()
    stream.flush(force_head=True)
    assert (site.reasons, site.read_archived_ms()) == ([BEGIN], site.now_ms)
    split_ms = rng.choice(site.map.shards[1:]).origin.split_time_ms
    for at_ms in (split_ms - 1, split_ms, rng.randrange(first_ms, site.now_ms)):
        assert site.restore(at_ms) == site.history[at_ms]
    await create(site.nodes, site.store)
    result = verify(site.store, CLUSTER)
    assert (result.problems, result.warnings) == ([], [])
    assert result.coverage.ranges == [TimeRange(first_ms, site.now_ms)]
    prune(site.store, CLUSTER, 2)
    at_ms = rng.randint(list_backups(site.store, CLUSTER)[0].ended_ms, site.now_ms)
    assert site.restore(at_ms) == site.history[at_ms]


@pytest.mark.parametrize("phase", ["copying", "committed", "published", "pruning"])
async def test_a_backup_has_each_account_once_in_every_phase(site, phase):
    """The split starts after the map was fetched, and the child reuses its parent's bodies."""
    first, split = await create(site.nodes, site.store), site.split(MIDDLE)
    site.write(HIGH)
    steps = [lambda: None, partial(advance, split, phase)]
    site.nodes.before_call = lambda: steps.pop(0)() if steps else next(split, None)
    backup = await create(site.nodes, site.store)
    assert sum(each.accounts for each in backup.shards) == len(NAMES)
    assert sum(each.messages for each in backup.shards) == len(NAMES) + 1
    assert {each.body_chunks[:1] for each in backup.shards} == {first.shards[0].body_chunks}
    prune(site.store, CLUSTER, 1)
    assert site.restore() == site.model


async def test_a_child_supplies_only_the_bodies_that_it_has_inherited(site):
    """After the split, both shards use the same positions for different mail."""
    site.write(HIGH)
    inherited = (site.engine.applied(1)[0], 0)
    advance(site.split(MIDDLE), "pruning")
    for _ in range(10):
        site.write(HIGH)
    backup = await create(site.nodes, site.store)
    parent, child = backup.shards
    backup = replace(backup, shards=(replace(parent, body_chunks=()), child))
    search = BodySearch(site.store, backup.parse_map(), 1, [inherited, (child.index, 0)])
    assert [list(found) for _, found in search.iter_backups([backup])] == [[inherited]]


async def test_a_backup_omits_a_child_that_appears_after_the_read(site):
    """The saved map gives the child's slots to the parent, whose backup has them."""
    split = site.split(MIDDLE)

    def split_now(_size_bytes):
        list(split)
        site.nodes.map = site.map

    saved = (await create(site.nodes, site.store, on_progress=split_now)).parse_map()
    assert [each.id for each in saved.shards] == [1]
    assert [(e.shard, e.first_slot, e.last_slot) for e in saved.slots] == [(1, 0, SLOTS - 1)]
    assert site.restore() == site.model
    assert verify(site.store, CLUSTER).problems == []


async def test_a_rename_into_a_new_child_is_followed(site):
    """The shard that is read again has been split since its first read."""
    site.write(NAMES[3], delete=True)
    list(site.split(MIDDLE))

    def rename():
        list(site.split(compute_slot(NAMES[3])))
        site.write(NAMES[3])
        action = {"account_id": HIGH, "force": True, "alias_target": NAMES[3]}
        site.execute(2, command_pb2.Command(delete_account=action))
        del site.model[HIGH]

    steps = [lambda: None, lambda: None, rename]
    site.nodes.before_call = lambda: steps and steps.pop(0)()
    await create(site.nodes, site.store)
    assert site.restore() == site.model


async def test_the_archive_is_not_complete_without_the_child(site):
    """Neither a child that is missing from the map nor one that cannot be read is passed over."""
    stream, before_ms, split = await site.start_stream(), site.now_ms, site.split(MIDDLE, HIGH)
    advance(split, "committed")
    split_ms = site.now_ms
    await stream.step()
    assert site.read_archived_ms() == before_ms
    with pytest.raises(errors.UnavailableError, match="does not have the new shard"):
        await create(site.nodes, site.store)
    advance(split, "published")
    site.write(HIGH, delete=True)
    site.nodes.unreachable = {2}
    await stream.step()
    assert site.read_archived_ms() == before_ms
    coverage = compute_coverage(StoreInventory(site.store, CLUSTER))
    assert [each.ranges for each in coverage.shards] == [
        [TimeRange(before_ms, site.now_ms)],
        [TimeRange(before_ms, before_ms)],
    ]
    with pytest.raises(NotArchivedError, match="shard 2 is archived only"):
        site.restore_one(HIGH, site.now_ms)
    site.nodes.unreachable = set()
    await stream.step()
    for at_ms in (split_ms - 1, site.now_ms):
        assert site.restore(at_ms) == site.history[at_ms]


@pytest.mark.parametrize(("group", "name"), [(1, LOW), (2, HIGH)])
async def test_both_histories_of_a_forced_side_are_restored(site, group, name):
    """The earlier history of the child has no base backup of its own."""
    stream = await site.start_stream()
    advance(site.split(MIDDLE), "published")
    site.write(name)
    await stream.step()
    before_ms = site.now_ms
    site.force(group)
    if group == 1:  # The survivor has lost the commit, and claims the child's slots again.
        site.delete_unlogged(1, keys.SPLIT)
    site.write(HIGH, delete=True)
    await stream.step()
    assert site.restore() == site.model
    if group == 1:
        step = {"child": 2, "commit": {"recorded_split_slot": MIDDLE}}
        site.execute(1, command_pb2.Command(split=step))
    site.write(name)
    await stream.step()
    assert site.reasons == [BEGIN, FORCED]
    assert site.restore_one(name, before_history=1) == site.history[before_ms][name]
    for at_ms in (before_ms, site.now_ms):
        assert site.restore(at_ms) == site.history[at_ms]
    assert verify(site.store, CLUSTER).problems == []


async def test_a_child_continues_the_history_of_a_forced_parent(site):
    """The recovery before the split is not mistaken for one of the child."""
    site.force(1)
    stream = await site.start_stream()
    list(site.split(MIDDLE))
    site.write(HIGH)
    await stream.step()
    assert (site.reasons, site.restore(site.now_ms)) == ([BEGIN], site.model)


async def test_verify_replays_a_grandchild_from_the_first_shard(site):
    """A change that is not in its log is reported."""
    stream = await site.start_stream()
    list(site.split(MIDDLE))
    list(site.split(compute_slot(HIGH)))
    site.delete_unlogged(3, keys.SHARD_CLOCK)
    await stream.step()
    await create(site.nodes, site.store)
    [problem] = verify(site.store, CLUSTER).problems
    assert "the log of shard 3 does not lead to the next backup" in problem


async def test_earlier_releases_reject_only_the_files_that_follow_a_split(site, monkeypatch):
    """They can still restore the times before it."""
    stream, before_ms = await site.start_stream(), site.now_ms
    site.write(LOW)
    await stream.step()
    list(site.split(MIDDLE))
    await stream.step()
    with monkeypatch.context() as patches:
        patches.setattr(envelope, "SPLIT_FORMAT", envelope.FORMAT)
        # Those releases do not search the later segments for a rewind of the clock.
        patches.setattr(replay, "find_last_rewind", lambda *_: 0)
        patches.setattr(replay, "list_wrong_dates", lambda *_: [])
        assert site.restore(before_ms) == site.history[before_ms]
        with pytest.raises(envelope.NewerBackupError):
            site.restore()
    await create(site.nodes, site.store)
    monkeypatch.setattr(envelope, "SPLIT_FORMAT", envelope.FORMAT)
    with pytest.raises(envelope.NewerBackupError):
        prune(site.store, CLUSTER, 1)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_child_is_archived_before_the_backlog_of_its_parent(
    site, monkeypatch, is_restarted
):
    """The child's entries are in earlier segments than the split, and are still replayed."""
    monkeypatch.setattr(backup_service, "STEP_BYTES", 1)
    monkeypatch.setattr("mailraft.cluster.backup.stream.SEGMENT_BYTES", 1)
    stream = await site.start_stream()
    for name in NAMES:
        site.write(name)
    list(site.split(MIDDLE))
    site.write(HIGH)
    while site.read_archived_ms() < site.now_ms:
        if is_restarted:
            stream = await site.start_stream()
        await stream.step()
        await stream.verify_step()
    assert site.restore() == site.model
    assert site.reasons == [BEGIN]
    assert verify(site.store, CLUSTER).problems == []


def deliver_reply(site, name, thread_keys):
    """Deliver a message with the given thread keys to an account of the first shard."""
    raw = b"Subject: reply\r\n\r\n"
    command = delivery(name, raw, 0)
    command.merge_threads = True
    command.deliver.thread_keys[:] = thread_keys
    site.execute(1, command, raw=raw)


def step_merges(site):
    """Move one message of each pending merge in each shard, and return whether there was any."""
    has_stepped = False
    for shard in site.map.shards:
        for name in (LOW, HIGH):
            view = site.engine.view(shard.id)
            if command := task_queue.next_merging_command(view, account_key_prefix(name)):
                command.step_messages = 1
                site.execute(shard.id, command)
                has_stepped = True
    return has_stepped


async def test_a_merge_continues_through_a_split_and_a_replay(site, monkeypatch):
    """Each side finishes its merge and records each move once, and so does the replayed log."""
    monkeypatch.setattr(thread_merges, "WORK_PER_ENTRY_MAX", 4)
    site.execute(1, command_pb2.Command(start_feed={"feed_id": 7}))
    for name in (LOW, HIGH):
        for key in (1, 2) * 8:
            deliver_reply(site, name, [key])
    deliver_reply(site, LOW, [1, 2])
    stream = await site.start_stream()
    deliver_reply(site, HIGH, [1, 2])
    for _ in site.split(MIDDLE):
        assert step_merges(site)
    while step_merges(site):
        await stream.step()
    await stream.step()
    for group, name in ((1, LOW), (2, HIGH)):
        owner = SlotOwner(compute_slot(name))
        for on_demand in (False, True):
            with reconstruct_shard(site.store, CLUSTER, owner, None, on_demand=on_demand) as shard:
                assert shard.position == site.engine.applied(group)
                assert [each.thread for each in read_account(shard, name).messages[1:]] == [2] * 17
        moved = [
            each.number
            for _, record in feed_records.scan(site.engine.view(group), 0, keys.INDEX_END)
            for each in record.objects
            if record.account_id == name and each.previous_thread
        ]
        assert moved == list(range(3, 18, 2))
    assert site.reasons == [BEGIN]

"""A shard that has lost all its replicas is recovered from the shard that it was split off."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from tests.unit.node.test_copies import VOTERS, fill
from tests.unit.node.test_copy_space import MIB, set_free_space
from tests.unit.node.test_recovery_service import site  # noqa: F401  # a fixture

from backed_up_shard import GROUP, START_MS, BackedUpShard
from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    replica_id,
)
from mailraft.node.consensus.forcing import FORCED_VERSION, successor_id
from mailraft.node.engine.records import encode_configuration
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica import disk_reads
from mailraft.v1.cluster_pb2 import REPLICA_ROLE_LEARNER, REPLICA_ROLE_VOTER
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS
from splitting import choose_names

# The parent was split in this order. It has released the first child, and has yet to apply the
# last split. The first node is a voter and a learner of the two children with those names.
RELEASED, VOTER, LEARNER, ELSEWHERE, UNAPPLIED = range(2, 7)
QUARTER = SLOTS // 4
RANGES = {
    RELEASED: range(3 * QUARTER, SLOTS),
    VOTER: range(3 * QUARTER - 1, 3 * QUARTER),
    LEARNER: range(2 * QUARTER, 3 * QUARTER - 1),
    ELSEWHERE: range(QUARTER, 2 * QUARTER),
    UNAPPLIED: range(QUARTER - 1, QUARTER),
}
ACCOUNTS = {child: choose_names(1, RANGES[child])[0] for child in (VOTER, LEARNER, ELSEWHERE)}
SPLIT_MS = START_MS + 50


def build_parent_log(directory, *, is_finished: bool) -> list[Entry]:
    """Return the entries that deliver a message to each account, and then commit the splits."""
    with closing(BackedUpShard(directory)) as shard:

        def split(child, **step):
            shard.execute(command_pb2.Command(time_ms=SPLIT_MS, split={"child": child, **step}))

        for account in ACCOUNTS.values():
            shard.create(account)
            shard.deliver(account, b"Subject: before the split\r\n\r\n")
        for child in (RELEASED, VOTER, LEARNER, ELSEWHERE):
            split(child, commit={"recorded_split_slot": RANGES[child].start})
            if child == RELEASED or is_finished:
                split(child, finish=True)
        return shard.entries


def add_children(cluster_map) -> None:
    """Record the splits in a map, in which one child has been forced more often than its parent."""
    cluster_map.shards[0].configuration_version = FORCED_VERSION
    cluster_map.slots[0].last_slot = RANGES[UNAPPLIED].start - 1
    for child, slots in RANGES.items():
        version = 2 * FORCED_VERSION if child == LEARNER else 1
        origin = {"parent_shard": GROUP, "split_slot": slots.start}
        shard = cluster_map.shards.add(id=child, configuration_version=version, origin=origin)
        for node in (2, 3):
            shard.replicas.add(
                node_id=node, replica_id=replica_id(node, child), role=REPLICA_ROLE_VOTER
            )
        if role := {VOTER: REPLICA_ROLE_VOTER, LEARNER: REPLICA_ROLE_LEARNER}.get(child):
            shard.replicas.add(node_id=1, replica_id=replica_id(1, child), role=role)
        cluster_map.slots.add(first_slot=slots.start, last_slot=slots[-1], shard=child)
    cluster_map.slots.sort(key=lambda each: each.first_slot)


async def start_parent(survivor, *, is_finished: bool = False) -> None:
    """Start a node that has the parent, an entry of one child, and an empty replica of another."""
    add_children(survivor.map)
    members = Configuration(1, tuple(replica_id(node, VOTER) for node in (1, 2, 3)))
    with survivor.create_replica(members=Configuration(FORCED_VERSION, VOTERS)) as store:
        fill(store, build_parent_log(survivor.directory / "donor", is_finished=is_finished))
        store.create_group(VOTER, members.voters[0], members)
        store.write([AppendEntries(VOTER, (Entry(2, 5, EntryKind.NOOP),))])
    await survivor.start()


@pytest.fixture
async def parent(site):  # noqa: F811
    """Return a site whose first node runs the parent."""
    await start_parent(site)
    return site


@contextmanager
def after_each_step(action) -> Iterator[None]:
    """Await a function after each step of the copy into a fork."""
    copy_fork_step = disk_reads.copy_fork_step

    async def run(*arguments):
        await copy_fork_step(*arguments)
        await action()

    with mock.patch.object(disk_reads, "copy_fork_step", run):
        yield


def assert_no_fork(survivor) -> None:
    """Assert that no fork remains, and that no space is set aside for one."""
    assert not survivor.store.forks.by_parent
    assert not survivor.store.forks.recovering
    assert not survivor.node._runtime.copy_space.list_copies()


async def test_the_survey_offers_the_children_whose_rows_the_parent_has(parent):
    """Each ranks below any replica of the child, and has the time of the split."""
    with mock.patch.object(parent.store, "approximate_bytes", return_value=77):
        survey = await parent.survey()
    assert list(survey.copies) == [
        pb.SurveyedReplica(
            group=child,
            copy="parent",
            replica_id=replica,
            stopped=True,
            configuration=encode_configuration(Configuration(version, ())),
            last_term=1,
            last_index=1,
            clock_ms=SPLIT_MS,
            store_bytes=77,
        )
        for child, replica, version in (
            (VOTER, replica_id(1, VOTER), 1),
            (LEARNER, replica_id(1, LEARNER), 2 * FORCED_VERSION),
            (ELSEWHERE, replica_id(1, 0), 1),
        )
    ]


@pytest.mark.parametrize("state", ["pruning", "stopped", "quarantined"])
async def test_a_parent_that_may_lack_rows_is_not_used(site, state):  # noqa: F811
    """The rejected request leaves the replica of the child in place."""
    await start_parent(site, is_finished=state == "pruning")
    replica = site.node._runtime.replicas[GROUP]
    if state == "stopped":
        replica.stop("a test")
    elif state == "quarantined":
        await site.node._hosting.quarantine(replica, "a test")
    assert not (await site.survey()).copies
    with pytest.raises(errors.JobConflictError, match="has the rows of shard 3"):
        await site.force(group=VOTER, copy="parent")
    assert site.store.measure_extent(VOTER).last_term == 5


@pytest.mark.parametrize(
    ("child", "incarnation", "history"),
    [(VOTER, VOTER, 2), (LEARNER, LEARNER, 3), (ELSEWHERE, 0, 2)],
)
async def test_a_child_gets_its_own_slots_and_their_mail(parent, child, incarnation, history):
    """Its history follows those of both shards, and the entries of a local replica are kept."""
    response = await parent.force(group=child, copy="parent")
    assert response.replica_id == successor_id(replica_id(1, incarnation))
    assert (response.configuration.version, response.lost_bodies) == (history * FORCED_VERSION, 0)
    assert ownership.read_slots(parent.store.view(child)) == RANGES[child]
    assert parent.count_messages(child, ACCOUNTS[child]) == 1
    assert_no_fork(parent)
    survey = await parent.survey()
    kept_terms = [e.last_term for e in survey.copies if e.group == child and e.copy != "parent"]
    assert sorted(kept_terms) == ([1, 5] if child == VOTER else [1])


async def test_a_child_that_has_a_leader_is_not_replaced(parent):
    """The leader is noticed before the local replica of the child is removed."""
    await parent.hear_from(replica_id(2, VOTER), VOTER)
    with pytest.raises(errors.JobConflictError, match="has a leader"):
        await parent.force(group=VOTER, copy="parent")
    assert parent.store.measure_extent(VOTER).last_term == 5


async def test_a_parent_is_copied_for_one_child_at_a_time(parent):
    """Neither a second recovery nor the task that removes the forks of splits ends the copy."""
    sequences = [0]

    async def interfere():
        assert parent.store.durable_sequence >= sequences[-1], "the previous step is not flushed"
        sequences.append(parent.store.sequence)
        with pytest.raises(errors.JobConflictError, match="shard 1 is already being copied"):
            await parent.force(group=VOTER, copy="parent")
        await parent.node.splitter.run_round()

    with after_each_step(interfere):
        await parent.force(group=ELSEWHERE, copy="parent")
    assert parent.count_messages(ELSEWHERE, ACCOUNTS[ELSEWHERE]) == 1
    assert parent.store.measure_extent(VOTER).last_term == 5


async def test_a_fork_that_was_lost_is_not_adopted(parent):
    """A snapshot that replaces the parent also deletes its fork."""

    async def lose_fork():
        parent.store.forks.drop(GROUP)

    with after_each_step(lose_fork), pytest.raises(errors.JobConflictError, match="was replaced"):
        await parent.force(group=ELSEWHERE, copy="parent")
    assert ELSEWHERE not in dict(parent.store.groups())
    assert_no_fork(parent)


async def test_a_recovery_needs_space_for_the_fork_and_its_import(parent):
    """The replica of the child is removed only if both fit, and a fork stops on a full disk."""
    parent.node._runtime.copy_space.set_replica_sizes({GROUP: 100 * MIB})
    set_free_space(parent.store, 300)  # Copies stop at 125 MiB.
    with pytest.raises(errors.JobConflictError, match="more free disk space"):
        await parent.force(group=VOTER, copy="parent")
    assert parent.store.measure_extent(VOTER).last_term == 5

    async def fill_disk():
        set_free_space(parent.store, 200)

    set_free_space(parent.store, 350)
    with after_each_step(fill_disk), pytest.raises(errors.JobConflictError, match="disk space"):
        await parent.force(group=ELSEWHERE, copy="parent")
    assert_no_fork(parent)

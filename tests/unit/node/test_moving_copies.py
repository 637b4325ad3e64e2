"""A peer that had no copy of a body can have the last one later, so its answer does not last."""

import asyncio
import hashlib
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.unit.node.test_body_match import (
    BODY,
    MESSAGE,
    OTHER_BODY,
    POSITION,
    SIZES,
    build_copy,
    build_repairer,
)

from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA
from mailraft.internal.v1 import record_pb2, repair_pb2, snapshot_pb2
from mailraft.node.common.interfaces import AppendEntries, Entry, EntryKind, LogCorruptError
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import SnapshotDamagedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import bodies, body_match, snapshot_guard
from mailraft.node.repair.peers import encode_position
from mailraft.node.repair.snapshot_guard import SnapshotGuard
from mailraft.node.repair.verification import ReplicaVerifier
from mailraft.node.runtime.snapshot_frames import add_omitted, omitted_from_wire
from three_nodes import wait_until

NOTHING = repair_pb2.ReadBodiesResponse(searched=1)
FOUND = repair_pb2.ReadBodiesResponse(searched=1, copies=[build_copy(BODY)])
MISMATCH = repair_pb2.ReadBodiesResponse(searched=1, copies=[build_copy(OTHER_BODY)])
SILENCE = None


class DamagedNode:
    """Node 1 lacks a body, and `responses` has what each peer replies when it is asked for it."""

    def __init__(self, store):
        self.store = store
        self.now_s = 1_000.0
        self.responses = {2: NOTHING, 3: SILENCE}
        self.repairer = build_repairer(store)
        self.guard = SnapshotGuard(store, self.repairer)
        self.read_bodies = self.repairer._peers.read_bodies
        self.read_bodies.side_effect = lambda node, *_: self.responses[node]
        replicas = {GROUP: Mock(read=AsyncMock())}
        runtime = Mock(store=store, replicas=replicas, wait_durable=AsyncMock())
        throttle = Throttle(BackgroundBudget())
        self.verifier = ReplicaVerifier(runtime, self.repairer, throttle, AsyncMock())

    async def run_round(self):
        self.now_s += bodies.RETRY_S
        await self.verifier.run_round()
        await self.repairer.run_round()

    def has_given_up(self):
        return self.repairer.missing.get(GROUP)[POSITION].is_hopeless

    def permits_rebuild(self):
        return self.verifier.request(GROUP, 2)

    def permits_snapshot(self):
        return self.guard.approve(GROUP, 2) is not None

    async def end_snapshot(self, response):
        """Return the last message of a snapshot for node 2, which has replied to a search."""
        self.responses[2] = response
        assert not self.permits_snapshot()
        await self.run_round()
        end = snapshot_pb2.SnapshotEnd()
        add_omitted(end, self.guard.approve(GROUP, 2))
        return end

    async def refuses(self, end, stored):
        """Return whether a receiver with this body refuses a snapshot."""
        self.store.replace_body(GROUP, *POSITION, stored)
        async with self.guard.check_omitted(GROUP, omitted_from_wire(end)) as has_copy:
            return has_copy

    def permits_removal(self):
        self.repairer._list_members = lambda _: [3]
        return not self.repairer.announce(GROUP, 2)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node that has asked node 2 in vain, while node 3 was silent."""
    with closing(NodeStore.open(tmp_path, cluster_id="c1", node=1)) as store:
        store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        entry = Entry(POSITION[0], 1, EntryKind.COMMAND, b"payload", (BODY,))
        store.write([AppendEntries(GROUP, (entry,))])
        store.discard_body(keys.body(GROUP, store.generation(GROUP), *POSITION))
        damaged = DamagedNode(store)
        monkeypatch.setattr(bodies, "time", SimpleNamespace(monotonic=lambda: damaged.now_s))
        damaged.repairer.report(GROUP, POSITION)
        await damaged.run_round()
        yield damaged


async def test_a_copy_that_has_moved_between_peers_is_found(node):
    """Node 2 has fetched the body from the quarantine of node 3, which was then deleted."""
    node.responses = {2: FOUND, 3: NOTHING}
    await node.run_round()
    assert node.store.body(GROUP, *POSITION) == BODY


async def test_a_body_is_given_up_only_after_current_answers(node):
    """Afterwards, the peers are not asked in every round, and their silence changes nothing."""
    node.responses = {2: SILENCE, 3: NOTHING}
    await node.run_round()
    assert not node.has_given_up()
    assert node.repairer._list_members(GROUP) == [3, 2], "a silent peer is asked last"
    node.responses[2] = NOTHING
    await node.run_round()
    assert node.has_given_up()
    node.read_bodies.reset_mock()
    await node.run_round()
    node.read_bodies.assert_not_called()
    node.responses[2] = SILENCE
    node.repairer.expire_searches(GROUP, 2)
    await node.run_round()
    assert node.has_given_up()


@pytest.mark.parametrize("has_copy", [True, False])
@pytest.mark.parametrize("action", ["rebuild", "snapshot", "removal"])
async def test_a_replica_is_searched_again_before_it_is_discarded(node, action, has_copy):
    """The permission waits for a new answer, and then follows whether there was a copy or not."""
    is_permitted = getattr(node, f"permits_{action}")
    node.responses[2] = SILENCE
    for _ in range(2):
        assert not is_permitted()
        await node.run_round()
    node.responses[2] = FOUND if has_copy else NOTHING
    await node.run_round()
    assert is_permitted()
    assert node.store.body(GROUP, *POSITION) == (BODY if has_copy else None)


async def test_each_snapshot_needs_a_search_of_its_own(node):
    """The receiver may have fetched a copy since the previous snapshot."""
    for _ in range(2):
        assert not node.permits_snapshot()
        await node.run_round()
        assert node.permits_snapshot()


async def test_a_receiver_gives_up_only_the_copy_that_was_rejected(node):
    """Its entry at that position was never committed, but it may get the right body afterwards."""
    end = await node.end_snapshot(MISMATCH)
    assert not await node.refuses(end, OTHER_BODY)
    assert await node.refuses(end, BODY)


async def test_a_rejection_lasts_until_the_next_search(node):
    """A receiver that has no copy in a later search must not give up any copy."""
    await node.end_snapshot(MISMATCH)
    end = await node.end_snapshot(NOTHING)
    assert await node.refuses(end, OTHER_BODY)


async def test_a_receiver_keeps_a_body_whose_copy_was_damaged_in_transit(node):
    """The sender has rejected other bytes than those that the receiver has stored."""
    damaged = build_copy(BODY[:-1])
    end = await node.end_snapshot(repair_pb2.ReadBodiesResponse(searched=1, copies=[damaged]))
    assert await node.refuses(end, BODY)


async def test_a_first_part_is_fetched_again_once_it_can_be_checked(node, monkeypatch):
    """Node 2 has not applied the blob, and sends one part in each response."""
    first, later = (7, 0), (8, 0)
    parts = [record_pb2.BlobPart(index=index, **SIZES) for index, _ in (first, later)]
    records = {
        first: record_pb2.BlobRecord(sha256=hashlib.sha256(2 * MESSAGE).digest(), parts=parts),
        later: record_pb2.BlobRecord(sha256=hashlib.sha256(MESSAGE).digest(), **SIZES),
    }

    def respond(peer, _group, positions, _timeout_s):
        copy = repair_pb2.FoundBody(position=encode_position(positions[0]), stored=BODY)
        return repair_pb2.ReadBodiesResponse(searched=1, copies=[copy]) if peer == 2 else SILENCE

    monkeypatch.setattr(body_match, "read_record", lambda _view, position: records.get(position))
    node.read_bodies.side_effect = respond
    node.repairer._replicas[GROUP].applied_index = later[0]
    node.repairer._finder.get_configuration_version = lambda _: 1
    node.repairer.missing.remove(GROUP, POSITION)
    for position in records:
        node.repairer.report(GROUP, position)
    assert not node.permits_snapshot()
    await node.run_round()
    assert list(node.repairer.missing.get(GROUP)) == [first]
    assert not node.permits_snapshot()
    await node.run_round()
    assert node.store.body(GROUP, *first) == BODY
    assert node.permits_snapshot()


@pytest.mark.parametrize("name", ["omitted_indexes", "omitted_ordinals", "rejected_sha256"])
def test_no_omitted_body_is_skipped_because_a_list_is_short(name):
    """A snapshot whose lists of omitted bodies differ in length is refused as damaged."""
    omitted = {(7, 1): b"", POSITION: b"hash"}
    end = snapshot_pb2.SnapshotEnd()
    add_omitted(end, omitted)
    assert omitted_from_wire(end) == omitted
    del getattr(end, name)[-1]
    with pytest.raises(SnapshotDamagedError, match="differ in length"):
        omitted_from_wire(end)


async def test_no_copy_is_stored_between_the_check_and_the_installation(node, monkeypatch):
    """A reader's copy waits, and the check finds it afterwards, even at the end of a long list."""
    monkeypatch.setattr(snapshot_guard, "POSITIONS_PER_READ", 2)
    omitted = dict.fromkeys([(7, 0), (8, 0), (9, 0), POSITION], b"")
    node.responses[2] = FOUND
    async with node.guard.check_omitted(GROUP, omitted) as has_copy:
        assert not has_copy
        fetching = asyncio.create_task(node.repairer.fetch(GROUP, POSITION))
        await wait_until(lambda: fetching.done() or node.repairer.storing._waiters)
        assert node.store.body(GROUP, *POSITION) is None
    assert await fetching == BODY
    async with node.guard.check_omitted(GROUP, omitted) as has_copy:
        assert has_copy


async def test_a_receiver_looks_for_the_omitted_bodies_at_once(node):
    """Its quarantine may have the last copy, and is released when it lacks no body."""
    node.repairer.missing.remove(GROUP, POSITION)
    assert node.repairer.has_searched(GROUP, 1)
    async with node.guard.check_omitted(GROUP, {POSITION: b""}):
        pass
    assert not node.repairer.has_searched(GROUP, 1)


@pytest.mark.parametrize("is_reported_by_key", [False, True])
async def test_a_report_stays_until_its_body_was_examined(node, monkeypatch, is_reported_by_key):
    """A damaged table can prevent that, and the replica must not count as searched meanwhile."""
    node.repairer.missing.remove(GROUP, POSITION)
    if is_reported_by_key:
        node.repairer.report_key(keys.body(GROUP, node.store.generation(GROUP), *POSITION))
    else:
        node.repairer.report(GROUP, POSITION)
    assert node.repairer.is_unchecked(GROUP)
    with monkeypatch.context() as patch:
        patch.setattr(body_match, "is_needed", Mock(side_effect=LogCorruptError("a bad table")))
        await node.run_round()
    assert node.repairer.is_unchecked(GROUP)
    await node.run_round()
    assert not node.repairer.is_unchecked(GROUP)
    assert list(node.repairer.missing.get(GROUP)) == [POSITION]


async def test_every_body_of_a_long_list_is_sought(node, monkeypatch):
    """The first body is due again in each round, but the second has waited longer."""
    monkeypatch.setattr(bodies, "RETRIES_PER_ROUND_MAX", 1)
    entry = Entry(3, 1, EntryKind.COMMAND, b"payload", (BODY,))
    node.store.write([AppendEntries(GROUP, (entry,))])
    node.store.discard_body(keys.body(GROUP, node.store.generation(GROUP), 3, 0))
    node.repairer.missing.add(GROUP, (3, 0))
    await node.run_round()
    assert node.repairer.has_searched(GROUP, 2)

"""A node replaces its damaged bodies with copies, and names those of which no node has one."""

import asyncio

import pytest
from tests.unit.node.repair_model import (
    BODIES,
    BODY_BYTES,
    COLD,
    FIRST,
    FIRST_PART,
    LAST_PART,
    MAIL,
    PARTS,
    RECENT,
    SECOND,
    THIRD,
    UNAPPLIED,
    UNUSED,
    UPLOAD,
    ManualTime,
    RepairNode,
)

from engine_machines import GROUP, INITIAL_CONFIGURATION, OTHER, REPLICA
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import Configuration, replica_id
from mailraft.node.consensus.messages import ReleaseLog
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError, ReadFailedError
from mailraft.node.repair import bodies, body_finder, body_match, missing_bodies
from mailraft.node.repair.missing_bodies import MissingBodies
from waiting import wait_until


@pytest.fixture(autouse=True)
def time(monkeypatch):
    """Stop the clock by which searches are repeated."""
    return ManualTime(monkeypatch, bodies)


@pytest.fixture
def node():
    """Return node 1. Nodes 2 and 3 are the other members, and node 4 has a former replica."""
    return RepairNode(peers=(2, 3, 4))


def read_saved(store):
    """Return the missing bodies that a node would know after a restart."""
    return list(MissingBodies(store).get(GROUP))


@pytest.mark.parametrize("fault", ["lose", "corrupt", "damage_blob"])
@pytest.mark.parametrize("position", [FIRST, FIRST_PART, UPLOAD, UNUSED, RECENT, UNAPPLIED[1]])
async def test_a_needed_body_is_replaced_durably(node, fault, position):
    """The search ends at the first copy, and an intact body that was reported is not fetched."""
    getattr(node.store, fault)(position)
    await node.repair(position, SECOND)
    assert node.requests == [(2, [position])]
    assert (node.repairer.repaired, node.missing, node.events) == (1, {}, [])
    assert node.throttle.steps == [(node.repairer.fetched_bytes, 0)]
    assert node.repairer.fetched_bytes > BODY_BYTES
    assert not node.repairer.is_unchecked(GROUP)
    node.store.crash()
    assert node.store.read(position) == BODIES[position]


@pytest.mark.parametrize(("is_kept", "asked"), [(True, [2, 3]), (False, [2, 3, 4])])
async def test_members_are_asked_before_kept_stores_and_other_nodes(node, is_kept, asked):
    """A copy of another message does not end the search, and a duplicate is stored once."""
    for each in (node, node.peers[3]):
        each.store.lose(FIRST)
    node.peers[2].store.replace_body(GROUP, *FIRST, BODIES[SECOND])
    if is_kept:
        node.kept.add(FIRST)
        node.kept.add(FIRST)
    stored = []
    node.store.on_body_replaced = lambda: stored.append(node.store.read(FIRST))
    assert await node.repair(FIRST) == asked
    assert node.kept.searches == [[FIRST]]
    assert stored == [BODIES[FIRST]]


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_the_members_come_from_the_replica_and_from_the_map(node, is_stopped):
    """Either can be outdated, and a learner may have the last copy."""
    node.configuration = None if is_stopped else Configuration(2, (REPLICA, replica_id(3, 1)))
    node.mapped_members = Configuration(3, (REPLICA,), (replica_id(4, 1),))
    node.store.lose(FIRST)
    node.peers[3].store.lose(FIRST)
    assert await node.repair(FIRST) == ([4] if is_stopped else [3, 4])


@pytest.mark.parametrize(
    ("position", "is_lost", "is_released"),
    [
        (FIRST, True, False),
        (RECENT, True, True),
        (UNUSED, False, True),
        (UPLOAD, False, False),
        (UNAPPLIED[0], False, False),
    ],
)
async def test_a_body_is_given_up_when_every_member_has_searched(
    node, time, position, is_lost, is_released
):
    """Only mail counts as lost, and only an applied entry may leave the log without its body."""
    node.store.corrupt(position)
    node.lose_on_peers(position)
    node.silent = {3, 4}
    assert await node.repair(position) == [2, 3, 4]
    assert node.store.read(position) is None, "a corrupt body would stop every scan"
    assert not node.missing[position].is_hopeless
    assert (node.repairer.list_lost(GROUP), node.events) == ([], [])
    node.silent = {4}
    time.now_s += bodies.RETRY_S
    assert await node.repair() == [3, 4, 2, 3]
    assert node.missing[position].is_hopeless
    assert node.repairer.list_lost(GROUP) == [position] * is_lost
    assert node.events == [ReleaseLog(GROUP, position[0])] * is_released


@pytest.mark.parametrize("fault", ["lose", "corrupt"])
async def test_a_missing_body_is_remembered_until_it_is_back(node, time, monkeypatch, fault):
    """The list is saved before a corrupt body is deleted, so that no crash hides the loss."""
    getattr(node.store, fault)(FIRST)
    node.silent = {2, 3, 4}
    discard = node.store.discard_body
    saved_at_deletion = []

    def record_and_discard(key):
        saved_at_deletion.append(read_saved(node.store))
        discard(key)

    monkeypatch.setattr(node.store, "discard_body", record_and_discard)
    await node.repair(FIRST)
    assert saved_at_deletion == ([[FIRST]] if fault == "corrupt" else [])
    assert read_saved(node.store) == [FIRST]
    node.silent.clear()
    time.now_s += bodies.RETRY_S
    await node.repair()
    assert read_saved(node.store) == []


async def test_an_import_records_the_bodies_that_it_lacks(node):
    """They are sought after a restart too."""
    node.store.lose(FIRST, THIRD)
    await node.repairer.record_missing(GROUP)
    assert read_saved(node.store) == [FIRST, THIRD]


async def test_searches_are_repeated_at_their_intervals(node, time):
    """A silent node is asked again soon, and one without a copy only after a long time."""
    start_s = time.now_s
    node.store.lose(FIRST)
    node.lose_on_peers(FIRST)
    node.silent = {3}
    assert await node.repair(FIRST) == [2, 3, 4]
    assert await node.repair() == []
    node.repairer.make_all_due()
    assert await node.repair() == [3]
    time.now_s += bodies.RETRY_S
    assert await node.repair() == [3]
    node.repairer.expire_searches(GROUP, 4)
    assert await node.repair() == [3, 4]
    time.now_s = start_s + bodies.SEARCH_AGAIN_S
    assert await node.repair() == [2, 3]


async def test_a_silent_node_delays_a_round_only_once(node, monkeypatch):
    """It regains its place in the order when it responds again."""
    monkeypatch.setattr(bodies, "POSITIONS_MAX", 2)
    node.store.lose(*MAIL)
    node.lose_on_peers(THIRD)
    node.silent = {2}
    await node.repair(*MAIL)
    assert node.requests == [(2, [FIRST, SECOND]), (3, [FIRST, SECOND]), (3, [THIRD]), (4, [THIRD])]
    node.silent.clear()
    node.repairer.make_all_due()
    await node.repair()
    node.store.lose(FIRST)
    assert await node.repair(FIRST) == [2]


async def test_a_node_is_asked_until_it_has_searched_for_every_body(node, monkeypatch):
    """A body that did not fit in a response, or that the node could not read, may still exist."""
    monkeypatch.setattr(body_finder, "FOUND_BYTES_MAX", 1)
    wanted = [*MAIL, *PARTS]
    node.store.lose(*wanted)
    node.peers[2].store.lose(FIRST)
    node.peers[2].store.fail_reads(THIRD)
    node.silent = {3, 4}
    await node.repair(*wanted)
    assert [positions for peer, positions in node.requests if peer == 2] == [
        wanted,
        [THIRD, FIRST_PART, LAST_PART],
        [THIRD, LAST_PART],
        [THIRD],
    ]
    is_absent = {position: entry.is_absent_from(2) for position, entry in node.missing.items()}
    assert is_absent == {FIRST: True, THIRD: False}


async def test_a_search_continues_after_a_response_without_copies(node, monkeypatch):
    """A peer limits the number of positions for which it searches in one call."""
    monkeypatch.setattr(body_finder, "POSITIONS_MAX", 1)
    node.store.lose(FIRST, SECOND)
    node.peers[2].store.lose(FIRST)
    await node.repair(FIRST, SECOND)
    assert node.requests == [(2, [FIRST, SECOND]), (2, [SECOND]), (3, [FIRST])]


@pytest.mark.parametrize("positions", [PARTS, UNAPPLIED])
async def test_copies_that_verify_each_other_are_accepted_together(node, positions):
    """A kept store does not vouch for an entry, so the hash of the blob or the entry decides."""
    node.store.lose(*positions)
    node.silent = {2, 3, 4}
    for position in positions:
        node.kept.add(position)
    await node.repair(*positions)
    assert [node.store.read(each) for each in positions] == [BODIES[each] for each in positions]
    assert node.kept.searches == [positions]


async def test_a_damaged_or_unrequested_copy_is_not_stored(node):
    """The part of an upload has no record, so only its own checksum protects it in transit."""
    copies = list((await node.peers[2].finder.find(GROUP, [FIRST, UPLOAD])).copies)
    copies[1].stored = BODIES[UPLOAD][:-1]

    async def respond(*_):
        return repair_pb2.ReadBodiesResponse(copies=copies, searched=1)

    node.peers[2].finder.find = respond
    node.silent = {3, 4}
    node.store.lose(FIRST, UPLOAD)
    await node.repair(UPLOAD)
    assert (node.store.read(FIRST), node.store.read(UPLOAD)) == (None, None)


@pytest.mark.parametrize("state", ["witness", "stopped"])
async def test_a_node_that_applies_nothing_trusts_only_its_log(node, state):
    """Its state says nothing about a body, but the checksum of an entry does."""
    if state == "witness":
        node.replica.is_witness = True
    else:
        node.replicas.clear()
    node.store.lose(UPLOAD, RECENT)
    await node.repair(UPLOAD, RECENT)
    assert (node.store.read(UPLOAD), node.store.read(RECENT)) == (None, BODIES[RECENT])


async def test_the_last_applied_entry_needs_no_other_body_for_a_repair(node):
    """The record identifies the copy, although the checksum of the entry cannot be computed."""
    node.store.lose(UNUSED, RECENT)
    await node.repair(RECENT)
    assert node.store.read(RECENT) == BODIES[RECENT]


@pytest.mark.parametrize("change", ["purge", "new replica"])
async def test_a_copy_is_not_stored_if_the_state_changes_during_its_check(
    node, monkeypatch, change
):
    """Nothing would delete a purged body, and another generation may have another one."""

    async def check_during_change(function, *arguments):
        if change == "purge":
            node.store.purge(FIRST)
        else:
            monkeypatch.setattr(node.store, "generation", lambda _: 2)
        return function(*arguments)

    monkeypatch.setattr(bodies, "run_in_thread", check_during_change)
    node.store.lose(FIRST)
    node.silent = {3, 4}
    stored = []
    node.store.on_body_replaced = lambda: stored.append(FIRST)
    await node.repair(FIRST)
    assert not stored


async def test_a_body_that_is_not_needed_is_not_sought(node):
    """Its corrupt copy is deleted, and one that the disk fails to read is left alone."""
    node.store.corrupt(COLD)
    node.store.purge(FIRST)
    node.store.fail_reads(FIRST)
    assert await node.repair(COLD, FIRST) == []
    node.store.read_errors.clear()
    assert (node.store.read(COLD), node.store.read(FIRST)) == (None, BODIES[FIRST])
    assert not node.missing


@pytest.mark.parametrize("was_missing", [True, False])
async def test_a_child_inherits_the_search_for_a_missing_body(node, was_missing):
    """A split removes the message from the parent, but only a local child can be checked."""
    node.children = {OTHER: 1, OTHER + 1: 2}
    node.replicas[OTHER] = node.replica
    node.store.lose(FIRST)
    if was_missing:
        node.repairer.missing.add(GROUP, FIRST)
    node.store.purge(FIRST)
    node.repairer.make_all_due()
    await node.repair(FIRST)
    assert not node.missing
    assert [node.repairer.is_unchecked(each) for each in node.children] == [was_missing, False]


async def test_the_bodies_of_a_removed_replica_are_forgotten(node):
    """Neither the list nor a reader waits for them."""
    node.repairer.missing.add(GROUP, FIRST)
    node.store.remove_group(GROUP)
    assert await node.repairer.fetch(GROUP, SECOND) is None
    await node.repair()
    assert not node.missing
    assert not node.repairer.is_unchecked(GROUP)


async def test_a_damaged_table_postpones_the_search(node, time, monkeypatch):
    """The body stays on the list, and is not examined in every round."""

    def fail(*_):
        raise FileDamagedError("a block has a wrong checksum")

    node.store.lose(FIRST)
    node.repairer.missing.add(GROUP, FIRST)
    with monkeypatch.context() as patch:
        patch.setattr(body_match, "is_needed", fail)
        await node.repair()
    assert await node.repair() == []
    time.now_s += bodies.RETRY_S
    assert await node.repair() == [2]


async def test_the_frames_of_blob_files_are_restored_once_in_a_round(node):
    """That is costly, so only a corrupt body causes it, and it may make that body readable."""

    def restore():
        node.store.replace_body(GROUP, *FIRST, BODIES[FIRST])
        return True

    node.restore_frames.side_effect = restore
    node.store.lose(THIRD)
    await node.repair(THIRD)
    node.restore_frames.assert_not_called()
    for count in (1, 2):
        node.store.corrupt(*MAIL)
        await node.repair(*MAIL)
        assert node.requests == [(2, [SECOND, THIRD])]
        assert node.restore_frames.call_count == count


@pytest.mark.parametrize("owner", ["replica", "earlier generation", "stopped replica"])
async def test_a_key_is_repaired_only_if_a_replica_uses_it(node, owner):
    """Any other damaged body is deleted, because it would stop compactions."""
    key = node.store.locate(FIRST)
    if owner == "earlier generation":
        key = keys.body(GROUP, 0, *FIRST)
    if owner == "stopped replica":
        node.replicas.clear()
    node.store.damage(keys.BODY, key)
    node.repairer.report_key(key)
    assert [node.repairer.is_unchecked(each) for each in (GROUP, OTHER)] == [True, False]
    await node.repair()
    assert node.store._backend.get(keys.BODY, key) == (
        BODIES[FIRST] if owner == "replica" else None
    )
    assert not node.repairer.is_unchecked(GROUP)


async def test_reports_are_bounded_and_known_bodies_are_not_news(node, monkeypatch):
    """A later scrub finds the bodies that did not fit."""
    monkeypatch.setattr(bodies, "BODIES_MAX", 1)
    node.store.lose(*MAIL)
    node.silent = {2, 3, 4}
    assert [node.repairer.report(GROUP, each) for each in MAIL] == [True] * 3
    await node.repair()
    assert list(node.missing) == [FIRST]
    assert not node.repairer.report(GROUP, FIRST)
    assert not node.repairer.is_unchecked(GROUP)
    node.repairer.report_key(node.store.locate(SECOND))
    node.repairer.report_key(keys.body(OTHER, 1, *SECOND))
    assert not node.repairer.is_unchecked(OTHER)
    await node.repair()
    assert list(node.missing) == [FIRST, SECOND]


async def test_a_corrupt_body_stays_while_the_list_is_full(node, monkeypatch):
    """Its deletion would not be remembered."""
    monkeypatch.setattr(missing_bodies, "BODIES_MAX", 0)
    node.store.corrupt(FIRST)
    assert await node.repair(FIRST) == []
    assert node.store.read(FIRST) == BODIES[FIRST][:-1]


def test_a_member_is_told_of_all_missing_bodies_in_turn(node, time, monkeypatch):
    """Each response names only a few of them."""
    monkeypatch.setattr(bodies, "ANNOUNCED_MAX", 2)
    assert node.repairer.announce(GROUP, 2) == []
    for position in MAIL:
        node.repairer.missing.add(GROUP, position)
    pages = []
    for _ in range(4):
        pages.append(node.repairer.announce(GROUP, 2))
        time.now_s += bodies.RETRY_S
    assert pages == [[FIRST, SECOND], [THIRD]] * 2


async def test_a_node_is_searched_again_each_time_it_leaves_the_shard(node):
    """It may have fetched the body while it was a member."""
    assert node.repairer.announce(GROUP, 4) == []
    node.store.lose(FIRST)
    node.lose_on_peers(FIRST)
    await node.repair(FIRST)
    for _ in range(2):
        node.mapped_members = INITIAL_CONFIGURATION
        assert node.repairer.announce(GROUP, 4) == [FIRST]
        assert await node.repair() == [4]
        assert node.repairer.announce(GROUP, 4) == []
        node.mapped_members = Configuration(2, (replica_id(4, 1),))
        assert node.repairer.announce(GROUP, 4) == [FIRST]


async def test_a_reader_gets_the_copy_of_a_member_at_once(node):
    """It does not wait for the next round."""
    node.store.corrupt(FIRST)
    node.silent = {2}
    assert await node.repairer.fetch(GROUP, FIRST) == BODIES[FIRST]
    assert node.store.read(FIRST) == BODIES[FIRST]


async def test_a_reader_waits_for_the_round_that_examines_its_body(node, monkeypatch):
    """That round may find a copy in a kept store."""
    monkeypatch.setattr(bodies, "READER_TIMEOUT_S", 3_600.0)
    await node.repair(SECOND)
    node.store.lose(FIRST)
    node.lose_on_peers(FIRST)
    node.kept.add(FIRST)
    fetching = asyncio.create_task(node.repairer.fetch(GROUP, FIRST))
    await wait_until(lambda: fetching.done() or node.repairer._round_finished._waiters)
    await node.repair()
    await wait_until(fetching.done)
    assert fetching.result() == BODIES[FIRST]


@pytest.mark.parametrize(
    "error", [None, ReadFailedError("a bad sector"), FileDamagedError("a table")]
)
async def test_a_reader_can_tell_a_lost_body_from_an_unreadable_one(node, monkeypatch, error):
    """A client repeats only the read that may succeed later."""
    monkeypatch.setattr(bodies, "READER_TIMEOUT_S", 0.0)
    node.store.lose(FIRST)
    node.lose_on_peers(FIRST)
    if error is None:
        assert await node.repairer.fetch(GROUP, FIRST) is None
    else:
        node.store.fail_reads(FIRST, error)
        with pytest.raises(ReadFailedError, match="cannot be read"):
            await node.repairer.fetch(GROUP, FIRST)
    assert node.repairer.is_unchecked(GROUP)

"""A node reports its damaged replicas, and gives one up only with the permission of its peers."""

from contextlib import asynccontextmanager, closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest
from tests.unit.node.engine.test_restoration import fill
from tests.unit.node.test_copies import THREE, VOTERS, FakeView, NoPeers, running
from tests.unit.node.test_permission import FLAGS, REBUILDING, SILENT
from tests.unit.node.test_repair import flip

from backed_up_shard import CLUSTER
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import Configuration, replica_id
from mailraft.node.consensus.messages import GroupStatus, TransferLeadership
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError, ReadFailedError
from mailraft.node.engine.files import lost_files, manifest, quarantine
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import repairs
from mailraft.node.repair.copies import SurveyResult
from mailraft.node.repair.peers import OlderPeerError
from mailraft.node.replica.shard import Leadership
from mailraft.node.runtime.loop import now_s

UNREADABLE = repair_pb2.DAMAGE_STATE_UNREADABLE
FETCHING = repair_pb2.DAMAGE_STATE_FETCHING_BODIES
REBUILT = repair_pb2.DAMAGE_STATE_REBUILDING
WAITING = repair_pb2.DAMAGE_STATE_WAITING
IRREPARABLE = repair_pb2.DAMAGE_STATE_IRREPARABLE
CAUSE = "a row is corrupt"
WITNESSED = Configuration(1, (replica_id(1, 1, witness=True), *VOTERS[1:]))
TWO = Configuration(1, VOTERS[:2])
LAST_INDEX = 4


class ThreeShardView(FakeView):
    """The node has full replicas of the shards 1 and 2, and is the witness of shard 3."""

    def __init__(self):
        self.configurations = {1: THREE, 2: THREE, 3: WITNESSED}

    def groups(self):
        return list(self.configurations.items())

    def members(self, group):
        return self.configurations.get(group)


class ScriptedPeers(NoPeers):
    """The other nodes, which reply according to `states` and `states_by_group`."""

    def __init__(self):
        self.states = {2: "verified", 3: "unverified"}
        self.states_by_group = {}
        self.requests = []
        self.on_request = lambda: None

    async def request_rebuild(self, node, groups):
        self.requests.append((node, groups))
        self.on_request()
        state = self.states.get(node, "silent")
        if state == "silent":
            return None
        if state == "older":
            raise OlderPeerError
        response = repair_pb2.RequestRebuildResponse()
        for group in groups:
            flags = FLAGS[self.states_by_group.get(group, state)]
            response.replies.add(group=group, replica=replica_id(node, 1), **flags)
        return response


@asynccontextmanager
async def run_three_shards(directory):
    """Yield a node whose full replicas each have tables of their own, and no leader."""
    with closing(NodeStore.open(directory, cluster_id=CLUSTER, node=1)) as store:
        store.create_group(3, WITNESSED.voters[0], WITNESSED)
        fill(store, 1, range(2, LAST_INDEX + 1))
        store.flush_memtables()
        fill(store, 2, range(2, LAST_INDEX + 1))
    async with running(directory, ThreeShardView(), ScriptedPeers()) as node:
        node.copies.survey = AsyncMock(return_value=SurveyResult())  # It would start a process.
        node.repairs.files.start()
        await node.runtime.run_between_steps(lambda: None)  # The first step resets the leaders.
        try:
            yield node
        finally:
            node.repairs.files._deleted.close()


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node whose repair manager has a stopped clock."""
    async with run_three_shards(tmp_path) as started:
        started.now_s = 1_000.0
        monkeypatch.setattr(repairs, "time", SimpleNamespace(monotonic=lambda: started.now_s))
        yield started


def list_damage(node):
    """Return the group, the state and the cause of each damaged replica."""
    return [(each.group, each.state, each.cause) for each in node.repairs.list_damage()]


def describe(node, group):
    """Return the flags that are set in the node's reply to a peer."""
    [reply] = node.repairs.answer(2, [group, 99]).replies
    assert (reply.group, reply.replica) == (group, node.replicas[group].replica)
    return {field.name for field, value in reply.ListFields() if value is True}


async def lose_table(node, group=2):
    """Let the node find that a group's table of bodies is corrupt, and return the table."""
    tables = node.store.read_layout(keys.BODY).tables
    [name] = [each.name for each in tables if each.first_key.startswith(keys.U32.pack(group))]
    node.repairs.on_file_damage(FileDamagedError(f"db/{name}"))
    await node.repairs.settle()
    return lost_files.LostFile(name, keys.BODY, group, group)


async def test_a_damaged_replica_is_rebuilt_once_its_peers_permit_that(node):
    """The node announces the rebuild before it asks again, and flushes the empty replica."""
    await node.repairs.on_damaged(1, CAUSE)
    assert list_damage(node) == [(1, WAITING, CAUSE)]
    node.peers.states[3] = "silent"
    await node.repairs.run_round()
    assert sorted(node.peers.requests) == [(2, [1]), (3, [1])]
    assert list_damage(node) == [(1, WAITING, f"{SILENT}; {CAUSE}")]
    assert (node.repairs.list_waiting_groups(), node.repairs.damage) == ([1], "")
    assert [node.repairs.is_condemned(group) for group in (1, 2)] == [True, False]
    assert describe(node, 1) == {"voting", "damaged"}

    node.peers.states[3] = "unverified"
    announced = []
    node.peers.on_request = lambda: announced.append("rebuilding" in describe(node, 1))
    flushed = []
    flush = AsyncMock(side_effect=lambda: flushed.append(node.store.is_lost(1)))
    with patch.object(node.runtime, "wait_durable", flush):
        await node.repairs.run_round()
    assert announced == [False, False, True, True]
    assert flushed == [True]
    assert list(node.store.bodies(1)) == []
    assert quarantine.read_reason(node.directory) == f"shard 1: {CAUSE}"
    assert list_damage(node) == [(1, REBUILT, f"shard 1: {CAUSE}")]
    assert (node.repairs.list_waiting_groups(), node.repairs.list_rebuilding_groups()) == ([], [1])
    assert describe(node, 1) == {"rebuilding"}
    assert node.repairs.counters == repairs.RepairCounters(begun=1, completed=0)
    assert node.repairs.files.counts.read()["replica"] == 1
    assert node.aborts == []


@pytest.mark.parametrize("obstacle", ["rival", "move"])
async def test_an_announced_rebuild_is_withdrawn_if_the_last_check_fails(node, obstacle):
    """Another node has announced its own rebuild, or the replica has left this node."""

    def interfere():
        if len(node.peers.requests) == 3 and obstacle == "rival":
            node.peers.states_by_group[1] = "giving-up"
        elif len(node.peers.requests) == 3:
            node.hosting.remove(1)
            node.hosting.remove(2)

    node.peers.on_request = interfere
    await node.repairs.on_damaged(1, CAUSE)
    if obstacle == "move":
        await node.repairs.on_damaged(2, CAUSE)
    await node.repairs.run_round()
    assert node.repairs.quarantine_reason == ""
    if obstacle == "rival":
        assert list_damage(node) == [(1, WAITING, f"{REBUILDING}; {CAUSE}")]
        assert describe(node, 1) == {"voting", "damaged"}
    else:
        assert list_damage(node) == []
        await node.repairs.run_round()
        assert not node.repairs.is_condemned(1), "a later replica of the shard is intact"


async def test_an_announced_rebuild_is_withdrawn_after_an_error(node):
    """It would otherwise keep the peers from their own rebuilds."""
    node.peers.on_request = Mock(side_effect=[None, None, OSError("no sockets"), None])
    await node.repairs.on_damaged(1, CAUSE)
    with pytest.raises(OSError, match="no sockets"):
        await node.repairs.run_round()
    assert describe(node, 1) == {"voting", "damaged"}


@pytest.mark.parametrize("step", ["copy_to_quarantine", "mark_damaged"])
async def test_nothing_is_given_up_while_the_disk_is_full(node, step):
    """The announcement is withdrawn, because it would keep the peers from their own rebuilds."""
    if step == "mark_damaged":
        await lose_table(node)
    else:
        await node.repairs.on_damaged(2, CAUSE)
    with (
        patch.object(quarantine, step, side_effect=OSError("the disk is full")),
        pytest.raises(OSError, match="the disk is full"),
    ):
        await node.repairs.run_round()
    assert describe(node, 2) == {"voting", "damaged"}
    assert node.aborts == []


@pytest.mark.parametrize("is_leading", [False, True])
async def test_a_leader_hands_over_before_its_rebuild(node, is_leading):
    """The shard would otherwise have to wait for an election."""
    await node.repairs.on_damaged(1, CAUSE)
    node.replicas[1].set_leadership(Leadership(VOTERS[0], 3, is_leading))
    earliest_s = now_s() + repairs.TRANSFER_S_MAX
    with patch.object(node.runtime, "transfer") as transfer:
        await node.repairs.run_round()
    deadlines_s = [each.kwargs["deadline_s"] for each in transfer.await_args_list]
    assert [each >= earliest_s for each in deadlines_s] == [True] * is_leading


async def test_only_the_replica_in_quarantine_can_be_rebuilt_during_a_rebuild(node):
    """The quarantine may lack the later mail of any other replica."""
    node.store.quarantine(2)
    await node.repairs.on_damaged(1, CAUSE)
    assert list_damage(node)[1] == (2, WAITING, "its replica on this node was damaged")
    assert node.repairs.list_rebuilding_groups() == []
    await node.repairs.run_round()
    [rebuilt] = node.repairs.list_rebuilding_groups()
    await node.repairs.on_damaged(rebuilt, CAUSE)
    await node.repairs.run_round()
    assert node.repairs.counters.begun == 2
    assert node.repairs.list_waiting_groups() == [3 - rebuilt]
    assert node.repairs.list_rebuilding_groups() == [rebuilt]


@pytest.mark.parametrize(
    ("members", "state"),
    [(TWO, IRREPARABLE), (Configuration(1, VOTERS[1:], VOTERS[:1]), WAITING), (None, WAITING)],
    ids=["two voters", "learner", "former member"],
)
async def test_damage_is_irreparable_if_the_shard_needs_the_replica(node, members, state):
    """No peer is asked then. That also holds for a replica that has lost its data."""
    table = await lose_table(node)
    await node.repairs.on_damaged(2, CAUSE)
    node.store.mark_lost(1)
    node.view.configurations = {1: members, 2: members, 3: WITNESSED}
    is_irreparable = state == IRREPARABLE
    assert list_damage(node) == [
        (1, IRREPARABLE if is_irreparable else REBUILT, "the replica has lost data"),
        (2, state, f"db/{table.name}"),
    ]
    assert node.repairs.damage == "shard 1: the replica has lost data" * is_irreparable
    assert node.repairs.list_waiting_groups() == [2] * (not is_irreparable)
    assert node.repairs.is_irreparable(table.name) == is_irreparable
    assert not node.repairs.is_irreparable("900000.sst")
    await node.repairs.run_round()
    assert bool(node.peers.requests) != is_irreparable


async def test_a_lost_table_is_given_up_by_an_exit(node):
    """Only the shards in the table are asked, and the next start finds what it has to remove."""
    table = await lose_table(node)
    await lose_table(node, 1)
    assert node.repairs.is_condemned(1)
    node.peers.states_by_group[1] = "unverified"
    await node.repairs.run_round()
    assert node.aborts == []
    assert node.repairs.counters.begun == 0
    node.peers.states_by_group.clear()
    node.view.configurations[1] = TWO
    await node.repairs.run_round()
    assert node.aborts == []
    assert not node.repairs.is_irreparable(table.name)

    node.view.configurations[1] = THREE
    node.peers.requests.clear()
    (node.directory / "db" / lost_files.RECORD_FILE).unlink()
    earliest_s = now_s() + repairs.TRANSFER_S_MAX
    with patch.object(node.runtime, "prepare_shutdown") as hand_over:
        await node.repairs.run_round()
    assert hand_over.await_args.kwargs["deadline_s"] >= earliest_s
    assert sorted(node.peers.requests) == [(2, [1, 2])] * 2 + [(3, [1, 2])] * 2
    assert [str(each) for each in node.aborts] == [f"db/{table.name}"]
    assert quarantine.read_damage_marker(node.directory) == f"db/{table.name}"
    assert [each.first_group for each in lost_files.load(node.directory / "db")] == [2, 1]
    assert describe(node, 2) == {"voting", "damaged", "rebuilding"}


async def test_a_lost_manifest_is_irreparable_only_if_no_shard_has_peers(node):
    """Every replica has data in it, including that of the witness."""
    path = manifest.find_current(node.directory / "db")
    flip(path, 10)
    flip(path, 11)
    node.repairs.on_file_damage(FileDamagedError(str(path)))
    await node.repairs.settle()
    assert node.repairs.list_waiting_groups() == [1, 2, 3]
    node.view.configurations |= {1: TWO, 2: TWO}
    assert not node.repairs.is_irreparable(path.name)
    node.view.configurations |= {1: THREE, 2: THREE}
    await node.repairs.run_round()
    assert quarantine.read_damage_marker(node.directory) == str(path)


@pytest.mark.parametrize("obstacle", ["", "unverified", "older", "unopened", "no need"])
async def test_a_quarantine_makes_way_for_a_lost_table_if_peers_have_its_data(node, obstacle):
    """That must hold for every rebuilding replica, and a peer of an older release cannot tell."""
    await node.repairs.on_damaged(1, CAUSE)
    await node.repairs.run_round()
    node.store.mark_lost(3)
    if obstacle != "no need":
        await lose_table(node)
    if obstacle == "unverified":
        node.peers.states_by_group[3] = "unverified"
    elif obstacle == "older":
        node.peers.states[2] = "older"
        node.peers.list_serving_peers = lambda _: VOTERS[1:]
    elif obstacle == "unopened":
        node.host.remove_group(3)
        del node.replicas[3]
    with patch.object(node.runtime.copy_space, "measure_available_bytes", return_value=1 << 40):
        await node.repairs.run_round()
    assert bool(node.repairs.quarantine_reason) == bool(obstacle)
    assert node.repairs.counters.completed == len(node.aborts) == (not obstacle)


async def test_a_deleted_manifest_ends_the_process_and_gives_up_nothing(node):
    """Its copy is complete, and a restart uses it."""
    await node.repairs.on_damaged(1, CAUSE)
    manifest.find_current(node.directory / "db").unlink()
    log = max(node.directory.glob("db/*.log"))
    log.unlink()
    assert await node.repairs.restore_missing_files() == 2
    assert max(node.directory.glob("db/*.log")) > log
    await node.repairs.run_round()
    [error] = node.aborts
    assert "was deleted" in str(error)
    assert node.peers.requests == []
    assert quarantine.read_damage_marker(node.directory) is None


@pytest.mark.parametrize(
    ("state", "serving", "is_permitted"),
    [("older", (2, 3), True), ("older", (2,), False), ("silent", (2, 3), False)],
)
async def test_a_peer_of_an_older_release_counts_if_it_serves(node, state, serving, is_permitted):
    """Only a new exchange of digests shows that, and it says nothing about a newer peer."""
    node.peers.states = {2: "older", 3: state}

    async def exchange_digests():
        node.peers.list_serving_peers = lambda _: [replica_id(each, 1) for each in serving]

    node.peers.run_round = exchange_digests
    await node.repairs.on_damaged(1, CAUSE)
    await node.repairs.run_round()
    assert node.store.is_lost(1) == is_permitted


@pytest.mark.parametrize(("version", "asked"), [(0, [2, 3]), (2, [2, 4])])
async def test_the_voters_of_the_newest_configuration_are_asked(node, version, asked):
    """Either the cluster map or the replica's log can be outdated."""
    node.view.configurations[1] = Configuration(version, (*VOTERS[:2], replica_id(4, 1)))
    node.peers.states.clear()
    await node.repairs.on_damaged(1, CAUSE)
    await node.repairs.run_round()
    assert sorted(each for each, _ in node.peers.requests) == asked


async def test_a_stopped_replica_without_known_voters_is_kept(node):
    """No other node can vouch for its data."""
    node.host.remove_group(1)
    del node.view.configurations[1]
    await node.repairs.on_damaged(1, CAUSE)
    await node.repairs.run_round()
    assert describe(node, 1) == {"damaged"}


@pytest.mark.parametrize(
    ("obstacle", "flags"),
    [
        ("", {"voting", "verified"}),
        ("unreadable", {"voting"}),
        ("stalled", {"voting"}),
        ("suspect", {"voting"}),
        ("stopped", set()),
        ("lost", {"rebuilding"}),
        ("rejoining", {"rebuilding"}),
        ("condemned", {"voting", "damaged"}),
    ],
)
async def test_a_node_vouches_only_for_a_verified_replica_that_is_readable(node, obstacle, flags):
    """A witness has no bodies, so it never does."""
    assert describe(node, 1) == describe(node, 3) == {"voting"}
    with patch.object(node.repairs.verifier, "_verify", return_value=True):
        await node.repairs.verifier.run_round()
    await lose_table(node, 2)
    rejoining = SimpleNamespace(rejoining=True)
    obstacles = {
        "": lambda: None,
        "unreadable": lambda: node.runtime.unreadable_replicas.update({1: CAUSE}),
        "stalled": lambda: setattr(node.runtime, "list_stalled", lambda: {1: CAUSE}),
        "suspect": lambda: node.repairs.on_file_damage(ReadFailedError("db/900000.sst")),
        "stopped": lambda: node.host.remove_group(1),
        "lost": lambda: node.store.mark_lost(1),
        "rejoining": lambda: setattr(node.host, "position", lambda *_: rejoining),
        "condemned": lambda: node.store.quarantine(1),
    }
    assert describe(node, 3) == {"voting"}
    obstacles[obstacle]()
    assert describe(node, 1) == flags
    is_unreadable = obstacle in ("unreadable", "stalled", "suspect")
    assert (list_damage(node)[0][:2] == (1, UNREADABLE)) == is_unreadable


async def test_only_a_later_scrub_clears_a_damaged_replica(node):
    """The replica must then be verified again before the node vouches for it."""
    describe(node, 1)
    with patch.object(node.repairs.verifier, "_verify", return_value=True):
        await node.repairs.verifier.run_round()
    await node.repairs.on_damaged(1, CAUSE)
    node.repairs.on_intact(node.now_s)
    assert describe(node, 1) == {"voting", "damaged"}
    node.repairs.on_intact(node.now_s + 1)
    assert describe(node, 1) == {"voting"}


@pytest.mark.parametrize(
    ("error_type", "has_key", "is_file_reported"),
    [
        (FileDamagedError, True, False),
        (FileDamagedError, False, True),
        (ReadFailedError, True, True),
    ],
)
async def test_a_failed_read_reports_its_body_or_its_file(
    node, error_type, has_key, is_file_reported
):
    """After a bad sector, the file's other bodies must not stay unreadable until the next scrub."""
    key = keys.body(1, node.store.generation(1), 2, 0)
    node.repairs.on_file_damage(error_type("db/900000.blob", key if has_key else b""))
    assert node.repairs.bodies.is_unchecked(1) == has_key
    assert len(node.repairs.files.list_suspects()) == is_file_reported


async def test_a_missing_body_is_reported_until_it_is_stored_again(node):
    """A body that a peer lacks is checked too, unless the replica here has no bodies."""
    key, body = next(node.store.bodies(1))
    position = keys.body_position(key)
    node.store.discard_body(key)
    for group in (2, 3, 99):
        node.repairs.on_missing_elsewhere(group, position)
        assert node.repairs.bodies.is_unchecked(group) == (group == 2)
    assert node.repairs.on_body_damage(1, position)
    await node.repairs.settle()
    assert not node.repairs.on_body_damage(1, (2, 0))
    await node.repairs.settle()
    assert list_damage(node) == [(1, FETCHING, "the replica lacks body 2-0")]
    node.store.replace_body(1, *position, body)
    await node.repairs.settle()
    assert list_damage(node) == []
    assert node.repairs.files.counts.read()["body"] == 1


async def test_the_end_of_a_check_of_the_files_replaces_the_log(node):
    """No check can reveal that a log was cut off between two records."""
    node.store.rewrite_identity()
    log = max(node.directory.glob("db/*.log"))
    await node.repairs.on_files_checked()
    assert max(node.directory.glob("db/*.log")) > log


async def list_transfers(node, after_s=0.0, *, term=3, is_leading=True, in_contact=VOTERS):
    """Run the task that keeps shards serving, and return the transfers that it has requested."""
    node.now_s += after_s
    statuses = {each: GroupStatus(each, VOTERS[0], 0, term, is_leading, 0, 0) for each in (1, 2)}
    [task] = [each for each in node.repairs.declare_tasks() if each.name == "stopped replicas"]
    with (
        patch.object(node.host, "status", statuses.get),
        patch.object(node.host, "in_contact", return_value=frozenset(in_contact)),
        patch.object(node.runtime, "submit") as submit,
    ):
        await task.run_round()
    return [each.args[0] for each in submit.call_args_list]


async def test_a_leader_that_cannot_read_hands_over_to_the_next_full_voter(node):
    """If that fails, any voter may take over. The attempts are spaced."""
    pause_s = repairs.TRANSFER_INTERVAL_S
    lower = replica_id(0, 1)
    witness = replica_id(2, 1, witness=True)
    voters = (lower, VOTERS[0], witness, VOTERS[2])
    node.view.configurations[1] = Configuration(2, voters)
    assert await list_transfers(node) == []
    node.runtime.list_stalled = lambda: {1: CAUSE, 3: CAUSE}
    assert await list_transfers(node, is_leading=False) == []
    assert await list_transfers(node, in_contact=(*VOTERS, *voters)) == [
        TransferLeadership(1, VOTERS[2])
    ]
    assert await list_transfers(node, pause_s - 1) == []
    assert await list_transfers(node, 1) == [TransferLeadership(1, 0)]
    transfers = await list_transfers(node, pause_s, term=4, in_contact=voters[:3])
    assert transfers == [TransferLeadership(1, lower)]
    transfers = await list_transfers(node, pause_s, term=5, in_contact=voters[1:3])
    assert transfers == [TransferLeadership(1, 0)]


@pytest.mark.parametrize("damage", ["row", "table"])
async def test_a_damaged_leader_hands_over_to_a_verified_peer(node, damage):
    """It could not send the snapshot that another damaged replica needs."""
    if damage == "row":
        await node.repairs.on_damaged(2, CAUSE)
    else:
        await lose_table(node)
    assert await list_transfers(node) == []
    node.peers.states = {2: "rebuilding", 3: "verified"}
    await node.repairs.run_round()
    assert await list_transfers(node) == [TransferLeadership(2, VOTERS[2])]

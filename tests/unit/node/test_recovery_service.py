"""A node that has lost its peers describes its copies, and forces only the requested one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing, contextmanager
from pathlib import Path
from unittest import mock

import grpc
import pytest
from tests.unit.node.test_copies import (
    MESSAGES,
    THREE,
    VOTERS,
    damage,
    entries,  # noqa: F401  # a fixture
    fill,
)

from backed_up_shard import CLUSTER, GROUP, START_MS
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.internal.v1 import control_pb2, raft_pb2, recovery_service_pb2_grpc
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node import server
from mailraft.node.common.interfaces import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    SaveHardState,
    get_node_number,
    replica_id,
)
from mailraft.node.common.recovery_point import LastRecoveryPoint
from mailraft.node.consensus.forcing import (
    FORCED_INCARNATION,
    FORCED_VERSION,
    count_forced_recoveries,
    first_index,
    successor_id,
)
from mailraft.node.consensus.messages import FrameReceived
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.records import encode_configuration
from mailraft.node.engine.store import NodeStore
from mailraft.node.recovery import service
from mailraft.node.repair import copies, copy_reader
from mailraft.node.repair.copies import UnreadableCopyError
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure, open_channel
from site_builder import InProcessSite
from waiting import wait_until

LAST_INDEX = MESSAGES + 2
EXHAUSTED = replica_id(1, 255 * FORCED_INCARNATION + 1)


class Survivor(InProcessSite):
    """Three nodes, of which a test starts the first on a prepared store.

    The election timeout exceeds the duration of a test, so only the test changes a term.
    """

    def __init__(self, directory: Path, **options) -> None:
        super().__init__(directory, 3, consensus=RaftSettings().scale_timeouts(1_000), **options)
        self.map.cluster_id = CLUSTER
        self.map.ClearField("meta")
        self.map.shards[0].replicas.sort(key=lambda each: each.node_id)

    @property
    def node(self):
        return self.running[1]

    @property
    def store(self) -> NodeStore:
        return self.node._store

    @contextmanager
    def create_replica(self, replica=VOTERS[0], members=THREE, **state) -> Iterator[NodeStore]:
        """Yield the store of a stopped node, with an empty replica in place of any earlier one."""
        number = get_node_number(replica)
        directory = self.data_dir(number)
        with closing(NodeStore.open(directory, cluster_id=CLUSTER, node=number)) as store:
            if GROUP in dict(store.groups()):
                store.remove_group(GROUP)
            store.create_group(GROUP, replica, members, **state)
            yield store

    def keep_copy(self, store: NodeStore) -> str:
        """Keep a copy of the first node's store, and return its name."""
        return quarantine.add_kept_copy(self.data_dir(1), "a test", store.copy_to)

    async def call(self, method: str, request, number: int = 1):
        """Return the response of a call, or the list of its responses. Raises MailraftError."""
        request.cluster_id = request.cluster_id or CLUSTER
        async with open_channel(self.map.nodes[number - 1].address, Insecure()) as channel:
            call = getattr(recovery_service_pb2_grpc.RecoveryServiceStub(channel), method)(request)
            try:
                if isinstance(call, grpc.aio.UnaryStreamCall):
                    return [each async for each in call]
                return await call
            except grpc.aio.AioRpcError as error:
                raise errors.from_rpc_error(error) from None

    async def survey(self) -> pb.SurveyResponse:
        """Return the survey of the first node, once all its copies have been read."""
        while True:
            survey = await self.call("Survey", pb.SurveyRequest())
            if not any(each.pending for each in survey.unread):
                return survey

    async def force(self, **fields) -> pb.ForceResponse:
        """Force a copy, by default the live replica with all entries. Raises MailraftError."""
        defaults = {"group": GROUP, "replica_id": VOTERS[0], "last_index": LAST_INDEX}
        return await self.call("Force", pb.ForceRequest(**defaults | {"last_term": 1} | fields))

    async def hear_from(self, leader: int = VOTERS[1], group: int = GROUP) -> None:
        """Let a replica receive an empty append from the leader of term 9."""
        runtime = self.node._runtime
        frame = raft_pb2.ExchangeRequest()
        frame.envelopes.add(
            group=group,
            from_replica=leader,
            to_replica=runtime.replicas[group].replica,
            term=9,
            append_entries={"prev_log_index": 1},
        )
        runtime.submit(FrameReceived(2, 1, frame))
        await wait_until(lambda: runtime.host.status(group).leader == leader, poll_s=0.001)

    def count_messages(self, group: int = GROUP, account: str = "alice") -> int:
        return len(read_account(RestoredShard(self.store, group), account).messages)

    def get_forced_term(self, response: pb.ForceResponse) -> int | None:
        """Return the term of the first entry after a forced recovery."""
        history = count_forced_recoveries(response.configuration.version)
        return self.store.log(GROUP).term(first_index(history))


async def read_in_process(database: Path, *arguments: str) -> AsyncIterator[tuple[int, bytes]]:
    """Yield the frames of copy_reader without the cost of starting its process."""
    frames = []
    copy_reader.run(database, arguments, lambda *frame: frames.append(frame))
    for kind, data in frames:
        if kind == copy_reader.FAILED:
            raise UnreadableCopyError(data.decode())
        yield kind, data


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Survivor]:
    """Yield a site whose nodes are stopped, and for which a leader that was heard stays alive."""
    monkeypatch.setattr(copies, "_read", read_in_process)
    monkeypatch.setattr(service, "LEADER_CONTACT_S", 300.0)
    async with aclosing(Survivor(tmp_path)) as result:
        yield result


@pytest.fixture
def log(entries: list[Entry]) -> list[Entry]:  # noqa: F811
    """Return the entries that create an account and deliver its messages."""
    return entries


@contextmanager
def before_import(action) -> Iterator[None]:
    """Await a function when a node has checked a request, and is about to read the copy."""
    import_copy = service.import_copy

    async def run(*arguments):
        await action()
        return await import_copy(*arguments)

    with mock.patch.object(service, "import_copy", run):
        yield


async def test_the_survey_describes_a_follower(site, log, monkeypatch):
    """The operator chooses the survivor by these fields. A leader counts only while it is heard."""
    with site.create_replica() as store:
        fill(store, log, applied=3)
    node = await site.start()
    await site.hear_from()
    monkeypatch.setattr(node._runtime.host, "leader_heard_s", lambda _: 100.0)
    for silence_s, leader in ((-1, VOTERS[1]), (299, VOTERS[1]), (300, 0)):
        monkeypatch.setattr(service, "now_s", lambda now_s=100.0 + silence_s: now_s)
        replica = pb.SurveyedReplica(
            group=GROUP,
            replica_id=VOTERS[0],
            configuration=encode_configuration(THREE),
            term=9,
            last_index=LAST_INDEX,
            last_term=1,
            commit_index=4,
            applied_index=4,
            leader=leader,
            leader_heard_ms=max(0, silence_s * 1000),
            clock_ms=START_MS + 1,
        )
        assert await site.survey() == pb.SurveyResponse(
            node_id=1, version=node._version, epoch=site.map.epoch, replicas=[replica]
        )
    node._runtime.replicas[GROUP].stop("a test")
    assert (await site.survey()).replicas[0].stopped


async def test_a_leader_is_in_contact_with_itself(tmp_path, monkeypatch):
    """A leader receives no heartbeats, and must not be forced for that reason."""
    async with InProcessSite(tmp_path) as site:
        await wait_until(lambda: site.leader)
        node = site.running[1]
        monkeypatch.setattr(node._runtime.host, "leader_heard_s", lambda _: -1_000.0)
        recovery = service.RecoveryService(
            node.cluster, node._runtime, node._hosting, node._copies, ""
        )
        [replica] = (await recovery.build_survey()).replicas
        assert (replica.leader, replica.leader_heard_ms) == (replica.replica_id, 0)


@pytest.mark.parametrize(
    ("members", "state", "expected"),
    [
        (THREE, {}, (False, False, 7_000)),
        (THREE, {"rejoining": True}, (True, False, None)),
        (THREE, {"lost": True}, (False, True, None)),
        (Configuration(2, VOTERS[1:], VOTERS[:1]), {}, (False, False, None)),
    ],
    ids=["voter", "rejoining", "lost", "learner"],
)
async def test_only_a_complete_voter_states_the_age_of_its_data(
    site, monkeypatch, members, state, expected
):
    """The age is an upper bound on the loss, which does not hold for an emptied replica."""
    point = LastRecoveryPoint(lambda: 10.0)
    point.record(control_pb2.RecoveryPoint(monotonic_ms=3_000))
    monkeypatch.setattr(server, "LastRecoveryPoint", lambda _: point)
    with site.create_replica(members=members, **state):
        pass
    await site.start()
    [replica] = (await site.survey()).replicas
    age_ms = replica.data_age_ms if replica.HasField("data_age_ms") else None
    assert (replica.amnesic, replica.refilling, age_ms) == expected


@pytest.mark.parametrize("fault", ["quarantined", "unreadable"])
async def test_a_stopped_replica_is_surveyed_and_forced_from_its_store(site, log, fault):
    """A replica that cannot read its state still votes, but has not been started with its data."""
    with site.create_replica() as store:
        fill(store, log, applied=3)
    node = await site.start()
    if fault == "quarantined":
        await node._hosting.quarantine(node._runtime.replicas[GROUP], "a test")
    else:
        node._runtime.unreadable_replicas[GROUP] = "a test"
    with mock.patch.object(site.store, "approximate_bytes", return_value=77):
        [replica] = (await site.survey()).replicas
    assert (replica.stopped, replica.last_index, replica.store_bytes) == (True, LAST_INDEX, 77)
    with mock.patch.object(site.store, "measure_extent", side_effect=CorruptionError("bad block")):
        [replica] = (await site.survey()).replicas
    assert replica == pb.SurveyedReplica(
        group=GROUP, replica_id=VOTERS[0], stopped=True, damage="it cannot be read: bad block"
    )
    await site.force()
    assert site.count_messages() == MESSAGES
    [kept] = (await site.survey()).copies
    assert (kept.replica_id, kept.last_index) == (VOTERS[0], LAST_INDEX)


async def test_the_survey_reports_a_split_that_the_map_lacks(site):
    """A fork, or a replica of an unknown shard, may have mail that a recovery would overlook."""
    node = await site.start()
    site.store.forks.recovering.add(GROUP)  # Otherwise the node would delete the fork.
    site.store.forks.begin(GROUP, 2, token=1)
    assert (await site.survey()).is_splitting
    site.store.forks.drop(GROUP)
    await node._runtime.run_between_steps(
        lambda: node._hosting.create_placeholder(2, VOTERS[0], THREE)
    )
    assert (await site.survey()).is_splitting


async def test_kept_copies_are_listed_and_dropped_by_name(site, log):
    """The survey also names the copies that cannot be read, and attributes them to their node."""
    with site.create_replica() as store:
        fill(store, log)
        intact = site.keep_copy(store)
        broken = site.keep_copy(store)
    next((site.data_dir(1) / broken).rglob("CURRENT")).write_bytes(b"?")
    await site.start()
    with mock.patch.object(
        copy_reader.KeptStore, "measure_extent", side_effect=CorruptionError("bad block")
    ):
        survey = await site.survey()
    assert set(survey.kept) == {intact, broken}
    assert [each.copy for each in survey.unread] == [broken]
    assert [(each.copy, each.replica_id) for each in survey.copies] == [(intact, replica_id(1, 0))]
    listed = await site.call("ListCopiedMail", pb.ListCopiedMailRequest(copy=intact, group=GROUP))
    assert sum(len(each.messages) for part in listed for each in part.accounts) == MESSAGES
    with pytest.raises(errors.DataLossError, match="cannot be opened"):
        await site.call("ListCopiedMail", pb.ListCopiedMailRequest(copy=broken, group=GROUP))
    dropped = await site.call("DropCopies", pb.DropCopiesRequest(copies=[broken]))
    assert dropped.copies == quarantine.list_kept(site.data_dir(1)) == [intact]


async def test_every_call_from_another_cluster_is_rejected(site):
    """An operator who has the wrong cluster's map can neither read nor change anything."""
    await site.start()
    for method in ("Survey", "Force", "ReadWitnessLog", "ListCopiedMail", "DropCopies"):
        with pytest.raises(errors.MailraftError, match="belongs to another cluster"):
            await site.call(method, getattr(pb, f"{method}Request")(cluster_id="another"))


async def test_only_the_surveyed_replica_is_forced(site, log):
    """A rejected request changes nothing, and a repeated one does not force the shard again."""
    with site.create_replica() as store:
        fill(store, log, applied=3)
    await site.start()
    for fields, error, reason in (
        ({"group": 2}, errors.ShardNotFoundError, "no replica of shard 2"),
        ({"replica_id": replica_id(1, 9)}, errors.ReplicaNotFoundError, "has the id"),
        ({"replica_id": replica_id(1, 1, witness=True)}, errors.JobConflictError, "a witness"),
        ({"last_index": LAST_INDEX - 1}, errors.JobConflictError, "now ends at"),
        ({"last_term": 2}, errors.JobConflictError, "now ends at"),
    ):
        with pytest.raises(error, match=reason):
            await site.force(**fields)
    assert site.store.measure_extent(GROUP).configuration == THREE
    forced = Configuration(FORCED_VERSION, (successor_id(VOTERS[0]),))
    for _ in range(2):
        assert await site.force() == pb.ForceResponse(
            replica_id=forced.voters[0], configuration=encode_configuration(forced)
        )
    assert site.count_messages() == MESSAGES
    assert not (await site.survey()).kept


@pytest.mark.parametrize("obstacle", ["has a leader", "is stopped", "too many forced recoveries"])
async def test_a_replica_that_cannot_continue_is_not_forced(site, log, obstacle):
    """A leader or an exhausted replica id also prevents the recovery from a copy."""
    replica = EXHAUSTED if "too many" in obstacle else VOTERS[0]
    members = Configuration(2, (replica, *VOTERS[1:]))
    with site.create_replica(replica, members) as store:
        fill(store, log)
        name = site.keep_copy(store)
    node = await site.start()
    if obstacle == "has a leader":
        await site.hear_from()
    elif obstacle == "is stopped":
        node._runtime.replicas[GROUP].stop("a test")
    for copy in ("",) if obstacle == "is stopped" else ("", name):
        with pytest.raises(errors.JobConflictError, match=obstacle):
            await site.force(replica_id=replica, copy=copy)
    assert site.store.measure_extent(GROUP).configuration == members
    # Only the exhausted id is noticed after the import.
    assert len(site.store.list_dropped()) == ("too many" in obstacle)


@pytest.mark.parametrize("newer", ["copy", "replica"])
async def test_a_forced_copy_reuses_no_term_and_no_version(site, log, newer):
    """The copy replaces even a longer log, whose entries remain in a further kept copy."""
    versions = {"copy": 2, "replica": 2, newer: FORCED_VERSION}
    terms = {"copy": 3, "replica": 3, newer: 7}
    payload = encode_configuration(Configuration(versions["copy"], VOTERS)).SerializeToString()
    change = Entry(log[6].index, 1, EntryKind.CONFIGURATION, payload)
    with site.create_replica() as store:
        fill(store, [*log[:6], change], applied=3)
        store.write([SaveHardState(GROUP, HardState(terms["copy"]))])
        name = site.keep_copy(store)
    with site.create_replica(members=Configuration(versions["replica"], VOTERS)) as store:
        fill(store, log)
        store.write([SaveHardState(GROUP, HardState(terms["replica"]))])
    await site.start()
    response = await site.force(copy=name, last_index=change.index)
    assert (response.configuration.version, response.lost_bodies) == (2 * FORCED_VERSION, 0)
    assert site.get_forced_term(response) == 9
    assert site.count_messages() == 5
    kept = (await site.survey()).copies
    assert sorted(each.last_index for each in kept) == [change.index, LAST_INDEX]


@pytest.mark.parametrize("lost_bodies", [0, 1])
async def test_bodies_that_a_forced_copy_lacks_are_searched_for(site, log, lost_bodies):
    """Another copy may have such a body, so the node must report it before any is dropped."""
    with site.create_replica() as store:
        fill(store, log)
        if lost_bodies:
            damage(store, 7)
        name = site.keep_copy(store)
    with site.create_replica(rejoining=True, lost=True):
        pass
    node = await site.start()
    assert (await site.force(copy=name)).lost_bodies == lost_bodies
    assert sum(each.missing_bodies for each in node._repairs.list_damage()) == lost_bodies
    assert site.count_messages() == MESSAGES


@pytest.mark.parametrize("is_hosted", [True, False])
async def test_a_failed_import_leaves_the_node_as_it_was(site, log, is_hosted):
    """A node keeps its own replica, and removes one that it has created only for the import."""
    with site.create_replica() as store:
        fill(store, log)
        name = site.keep_copy(store)
        store.remove_group(GROUP)
    if not is_hosted:
        del site.map.shards[0].replicas[0]
    await site.start()
    before = list(site.store.groups())
    with pytest.raises(errors.DataLossError, match=f"s1 in {name} cannot be read.* ends at index"):
        await site.force(copy=name, last_term=2)
    assert list(site.store.groups()) == before
    assert (await site.force(copy=name)).replica_id == successor_id(VOTERS[0])
    assert site.count_messages() == MESSAGES


async def test_a_copy_is_not_forced_if_the_shard_changes_during_the_import(site, log):
    """A second import is rejected, and a leader that returns in the meantime keeps its follower."""
    with site.create_replica() as store:
        fill(store, log)
        name = site.keep_copy(store)
    await site.start()

    async def interfere():
        with pytest.raises(errors.JobConflictError, match="already being imported"):
            await site.force(copy=name)
        await site.hear_from()

    with before_import(interfere), pytest.raises(errors.JobConflictError, match="has a leader"):
        await site.force(copy=name)
    assert site.store.measure_extent(GROUP).configuration == THREE
    assert site.store.list_dropped()


async def test_a_replica_that_cannot_be_kept_is_not_replaced(site, log):
    """The replica may have mail that the chosen copy lacks."""
    with site.create_replica() as store:
        fill(store, log)
        name = site.keep_copy(store)
    await site.start()
    with (
        mock.patch.object(site.store, "copy_to", side_effect=OSError("the disk is full")),
        pytest.raises(errors.JobConflictError, match=r"s1 cannot be imported.* the disk is full"),
    ):
        await site.force(copy=name)
    assert site.store.measure_extent(GROUP).configuration == THREE

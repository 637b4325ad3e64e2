"""A replica can be forced to become the only voter after a majority is permanently lost."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from mailraft.client import NewMessage
from mailraft.internal.v1 import command_pb2, recovery_service_pb2_grpc
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogBase,
    ReplicaId,
    StoredLog,
    replica_id,
)
from mailraft.node.consensus import forcing
from mailraft.node.consensus.host import RaftHost
from mailraft.node.peers.clocks import SILENCE_S_MAX
from mailraft.node.runtime import deposed_tail
from mailraft.v1 import error_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure, open_channel
from three_nodes import SHARD, ThreeNodes, deliver, run_three_nodes, wait_until

FIRST = replica_id(1, 1)
FORCED = forcing.FORCED_VERSION


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield a running cluster of three nodes that each store ten messages."""
    async with run_three_nodes(tmp_path, messages=10) as result:
        yield result


def encode_commands(*actions: str) -> bytes:
    """Return the payload of an entry with an empty command for each action."""
    commands = [{action: {}} for action in actions]
    return command_pb2.CommandBatch(commands=commands).SerializeToString()


def recovery_stub(nodes: ThreeNodes, number: int) -> Any:
    """Return a stub for a node's RecoveryService."""
    channel = open_channel(nodes.map.nodes[number - 1].address, Insecure())
    return recovery_service_pb2_grpc.RecoveryServiceStub(channel)


async def survey(nodes: ThreeNodes, number: int) -> pb.SurveyedReplica:
    """Return a node's survey of its replica of the only shard."""
    request = pb.SurveyRequest(cluster_id=nodes.map.cluster_id)
    response = await recovery_stub(nodes, number).Survey(request)
    assert (response.node_id, response.epoch) == (number, nodes.map.epoch)
    [surveyed_replica] = response.replicas
    assert isinstance(surveyed_replica, pb.SurveyedReplica)
    return surveyed_replica


async def force(
    nodes: ThreeNodes, number: int, surveyed_replica: pb.SurveyedReplica
) -> pb.ForceResponse:
    """Force a replica at its surveyed position. Raises MailraftError."""
    request = pb.ForceRequest(
        cluster_id=nodes.map.cluster_id,
        group=surveyed_replica.group,
        replica_id=surveyed_replica.replica_id,
        last_index=surveyed_replica.last_index,
        last_term=surveyed_replica.last_term,
    )
    try:
        response = await recovery_stub(nodes, number).Force(request)
    except grpc.aio.AioRpcError as error:
        raise errors.from_rpc_error(error) from None
    assert isinstance(response, pb.ForceResponse)
    return response


def voters(nodes: ThreeNodes, number: int) -> tuple[ReplicaId, ...]:
    """Return the voters of the latest configuration in a node's log."""
    host = nodes.running[number]._runtime.host
    configuration = host.configuration(SHARD)
    assert configuration is not None
    return configuration.voters


async def count_messages(nodes: ThreeNodes) -> int:
    """Return the number of alice's messages, read linearizably."""
    async with nodes.client() as mail:
        return (await mail.get_account("alice")).usage.messages


async def stop_nodes(nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch, *lost: int) -> None:
    """Stop nodes, and make the remaining ones treat their leader as lost after half a second."""
    monkeypatch.setattr("mailraft.node.recovery.service.LEADER_CONTACT_S", 0.5)
    for number in lost:
        await nodes.stop(number)


@pytest.mark.parametrize(
    "obstacle",
    [
        Entry(2, 6, EntryKind.COMMAND, encode_commands("deliver")),
        Entry(2, 7, EntryKind.CONFIGURATION),
        Entry(2, 7, EntryKind.COMMAND, encode_commands("deliver", "split")),
        Entry(2, 7, EntryKind.COMMAND, encode_commands("cold")),
        Entry(2, 7, EntryKind.COMMAND, encode_commands("adjust_clock")),
    ],
    ids=["another leader", "configuration", "split", "cold", "clock"],
)
def test_only_the_last_commands_of_a_deposed_leader_are_moved(obstacle):
    """An entry that must stay in the old history keeps the earlier ones there too."""
    first, third = (Entry(each, 7, EntryKind.COMMAND, encode_commands("append")) for each in (1, 3))
    assert deposed_tail.select_movable([first, obstacle, third], led_term=7) == [third]


def test_the_forced_identity_exceeds_any_that_the_lost_voters_can_have_used() -> None:
    """A forced configuration version and replica id are higher than any regularly assigned one."""
    stored = StoredLog(FIRST, LogBase(1, 0, Configuration(7, (FIRST,))), *_end(5))
    once = forcing.build_forced_configuration(stored)
    assert once.voters == (replica_id(1, 1 + forcing.FORCED_INCARNATION),)
    assert once.version > 7 + 1_000_000
    assert forcing.count_forced_recoveries(once.version) == 1
    again = StoredLog(once.voters[0], LogBase(1, 0, once), *_end(9))
    assert forcing.build_forced_configuration(again).version > once.version + 1_000_000
    assert forcing.build_forced_configuration(again).voters > once.voters


def _end(index: int) -> tuple[Any, ...]:
    return HardState(3, FIRST), index, 3, index


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_a_forced_replica_serves_its_data_and_accepts_writes(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A forced replica serves reads and writes across a restart, and forcing is idempotent."""
    await stop_nodes(nodes, monkeypatch, 2, 3)
    await wait_until(lambda: nodes.leader == 0)
    surveyed_replica = await wait_until_leaderless(nodes, 1)
    response = await force(nodes, 1, surveyed_replica)
    assert response == await force(nodes, 1, surveyed_replica)
    assert response.replica_id == forcing.successor_id(surveyed_replica.replica_id)
    assert list(response.configuration.voters) == [response.replica_id]
    await wait_until(lambda: nodes.leader == 1)
    assert await count_messages(nodes) == 10
    async with nodes.client() as mail:
        await deliver(mail, 2)
        account = await mail.get_account("alice")
        assert account.recovered_time_ms > account.created_time_ms
    await nodes.stop(1)
    await nodes.start(1)
    await wait_until(lambda: nodes.leader == 1)
    assert voters(nodes, 1) == (response.replica_id,)
    assert await count_messages(nodes) == 12


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_lost_voters_that_come_back_never_count(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lost voters that return cannot affect the forced replica, although they were a majority."""
    await stop_nodes(nodes, monkeypatch, 2, 3)
    response = await force(nodes, 1, await wait_until_leaderless(nodes, 1))
    await wait_until(lambda: nodes.leader == 1)
    term = next(iter(nodes.running[1].replicas())).leadership.term
    for number in (2, 3):
        await nodes.start(number)
    await wait_until(lambda: any(leads(nodes, number) for number in (2, 3)))
    async with nodes.client() as mail:  # The client connects to node 1, which started first.
        await deliver(mail, 3)
    assert leads(nodes, 1)
    assert next(iter(nodes.running[1].replicas())).leadership.term == term
    assert voters(nodes, 1) == (response.replica_id,)
    assert all(response.replica_id not in voters(nodes, number) for number in (2, 3))


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_forcing_is_rejected_if_there_is_a_leader_or_the_log_has_changed(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejected request to force a replica changes nothing."""
    surveyed_replica = await survey(nodes, 1)
    with pytest.raises(errors.JobConflictError, match="has a leader"):
        await force(nodes, 1, surveyed_replica)
    await stop_nodes(nodes, monkeypatch, 2, 3)
    surveyed_replica = await wait_until_leaderless(nodes, 1)
    surveyed_replica.last_index += 1
    with pytest.raises(errors.JobConflictError, match="ends at"):
        await force(nodes, 1, surveyed_replica)
    surveyed_replica.replica_id = replica_id(1, 9)
    with pytest.raises(errors.ReplicaNotFoundError):
        await force(nodes, 1, surveyed_replica)
    assert voters(nodes, 1) == tuple(replica_id(number, 1) for number in (1, 2, 3))


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_identifiers_of_lost_messages_are_never_reused(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ids, UIDs, MODSEQs, blobs and cursors are not reused after forcing; stale ones get errors."""
    async with nodes.client() as mail:
        start = await anext(mail.watch_shard(SHARD))
    await nodes.stop(1)
    await wait_until(lambda: nodes.leader != 0)
    async with nodes.client() as mail:  # Only nodes 2 and 3 receive the following writes.
        lost = (await mail.deliver(b"Subject: lost\r\n\r\n", to=["alice"])).recipients[0]
        mailbox = await mail.create_mailbox("alice", "lost")
        [before] = [each for each in await mail.list_mailboxes("alice") if each.name == "INBOX"]
        state = mail.session.state_of("alice")
    await stop_nodes(nodes, monkeypatch, 2, 3)
    survivor = await nodes.start(1)
    # A node that starts alone waits for a peer's clock, for as long as the deadline of a call.
    survivor._clocks._start_s -= SILENCE_S_MAX
    await force(nodes, 1, await wait_until_leaderless(nodes, 1))
    await wait_until(lambda: nodes.leader == 1)
    async with nodes.client() as mail:
        for _ in range(3):
            receipt = await mail.deliver(b"Subject: new\r\n\r\n", to=["alice"])
            new = receipt.recipients[0]
            assert new.message_id != lost.message_id
            assert new.memberships[0].uid > lost.memberships[0].uid
            assert new.memberships[0].uid_validity == lost.memberships[0].uid_validity
        assert (await mail.create_mailbox("alice", "lost")).id != mailbox.id
        result = await mail.list_messages("alice", page_size=100)
        assert len(result.messages) == 13
        assert min(each.modseq for each in result.messages[-3:]) > before.highest_modseq
        with pytest.raises(errors.MessageNotFoundError):
            await mail.fetch_body("alice", lost.message_id)
        with pytest.raises(errors.BlobNotFoundError):
            await mail.append("alice", [NewMessage(blob_id=lost.blob_id)])
        with pytest.raises(errors.StateTooOldError):
            await mail.list_changes("alice", state)
        with pytest.raises(errors.StateTooOldError):
            await mail.list_mailbox_changes(
                "alice", before.id, before.uid_validity, before.highest_modseq
            )
        end = await anext(mail.watch({"alice": state}))
        assert end.end.reason == error_pb2.ERROR_REASON_STATE_TOO_OLD
        with pytest.raises(errors.StateTooOldError):
            await anext(mail.watch_shard(SHARD, start.cursor))
        again = await anext(mail.watch_shard(SHARD))
        assert await anext(mail.watch_shard(SHARD, again.cursor))
        now = (await mail.list_messages("alice")).state
        await mail.deliver(b"Subject: newer\r\n\r\n", to=["alice"])
        assert len((await mail.list_changes("alice", now)).changes) > 0


def leads(nodes: ThreeNodes, number: int) -> bool:
    """Return whether a node considers itself the leader of the only shard."""
    return next(iter(nodes.running[number].replicas())).leadership.leading


async def wait_until_leaderless(nodes: ThreeNodes, number: int) -> pb.SurveyedReplica:
    """Return a node's survey of its replica once it has no contact with a leader."""
    while (surveyed_replica := await survey(nodes, number)).leader:
        pass
    return surveyed_replica


class EmptyLog:
    """A LogReader for an empty log."""

    def entries(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        return []

    def term(self, index: int) -> int | None:
        return None


def test_a_flush_of_a_replaced_replica_does_not_revive_it() -> None:
    """A replaced replica produces no more output when its pending write becomes durable."""
    host = RaftHost(1, seed=1)
    alone = Configuration(1, (FIRST,))
    host.add_group(
        0.0, SHARD, StoredLog(FIRST, LogBase(1, 0, alone), *_initial_position()), EmptyLog()
    )
    now_s, pending_sequence = 0.0, 0
    while not pending_sequence:  # Run until the replica elects itself and writes its term.
        now_s += 0.1
        pending_sequence = host.step(now_s, [], 0).sequence
    host.remove_group(SHARD)
    successor = forcing.successor_id(FIRST)
    stored = StoredLog(
        successor, LogBase(1, 0, Configuration(FORCED, (successor,))), *_initial_position()
    )
    host.add_group(now_s, SHARD, stored, EmptyLog())
    ready = host.step(now_s + 0.01, [], pending_sequence)
    assert {each.replica for each in ready.changed} == {successor}
    for _ in range(20):
        now_s += 0.1
        ready = host.step(now_s, [], pending_sequence)
        assert all(each.replica == successor for each in ready.changed)
        pending_sequence = max(pending_sequence, ready.sequence)
    status = host.status(SHARD)
    assert status is not None
    assert status.leading


def _initial_position() -> tuple[Any, ...]:
    return HardState(), 1, 0, 1

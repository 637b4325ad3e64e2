"""A node fetches exactly the surveyed entries of a witness, or else changes nothing."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import replace
from unittest import mock

import grpc
import pytest
from tests.unit.node.test_copies import MESSAGES, VOTERS, entries, fill  # noqa: F401  # a fixture
from tests.unit.node.test_recovery_service import (  # noqa: F401  # fixtures
    LAST_INDEX,
    Survivor,
    log,
    site,
)
from tests.unit.node.test_witness_recovery import WITNESS, witness  # noqa: F401  # a fixture

from backed_up_shard import CLUSTER, GROUP
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.internal.v1 import recovery_service_pb2_grpc
from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    DiscardLog,
    Entry,
    EntryKind,
    LogBase,
    TruncateLog,
    replica_id,
)
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine import keys
from mailraft.node.recovery import witness_log
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import Role

# ruff: noqa: F811  # The parameters of the tests name the imported fixtures.

MEMBERS = Configuration(1, (*VOTERS[:2], WITNESS))
AFTER = 4


def make_span(**fields) -> pb.WitnessSpan:
    """Return a span, by default that of all entries after AFTER."""
    defaults = {"replica_id": WITNESS, "after_index": AFTER, "last_index": LAST_INDEX}
    return pb.WitnessSpan(**defaults | {"last_term": 1} | fields)


def make_request(**fields) -> pb.ReadWitnessLogRequest:
    """Return a request for the span that has these fields."""
    return pb.ReadWitnessLogRequest(group=GROUP, span=make_span(**fields))


async def start_both(site, log, *, is_copy: bool = False) -> dict:
    """Start a replica that ends at AFTER, and a witness whose later entries have the term 5.

    Returns the fields of the request that joins their logs.
    """
    site.map.shards[0].replicas[2].replica_id = WITNESS
    site.map.shards[0].replicas[2].witness = True
    site.map.nodes[2].witness = True
    with site.create_replica(members=MEMBERS) as store:
        fill(store, log[: AFTER - 1])
        copy = site.keep_copy(store) if is_copy else ""
    with site.create_replica(WITNESS, MEMBERS) as store:
        later = [replace(each, term=5) for each in log[AFTER - 1 :]]
        store.write([AppendEntries(GROUP, (*log[: AFTER - 1], *later))])
        store.write([DiscardLog(GROUP, LogBase(AFTER, 1, MEMBERS))])
    await site.start(3)
    await site.start(1)
    return {"copy": copy, "last_index": AFTER, "witness": make_span(last_term=5)}


@pytest.mark.parametrize("is_copy", [False, True])
async def test_the_entries_of_a_witness_are_fetched_from_its_node(site, log, monkeypatch, is_copy):
    """The new history has a higher term than they have. Only a repeated import needs them again."""
    monkeypatch.setattr(witness_log, "STEP_BYTES", 1_000)
    request = await start_both(site, log, is_copy=is_copy)
    [surveyed] = (await site.call("Survey", pb.SurveyRequest(), 3)).replicas
    assert (surveyed.base_index, surveyed.last_index) == (AFTER, LAST_INDEX)
    with pytest.raises(errors.JobConflictError, match="cannot continue from a witness"):
        await site.call("Force", pb.ForceRequest(group=GROUP, replica_id=replica_id(3, 1)), 3)
    response = await site.force(**request)
    assert (response.configuration.version, site.get_forced_term(response)) == (FORCED_VERSION, 7)
    assert site.count_messages() == MESSAGES
    await site.stop(3)
    if is_copy:
        with pytest.raises(errors.DataLossError, match="cannot be read from the witness on n3"):
            await site.force(**request)
    else:
        assert await site.force(**request) == response


async def test_a_witness_that_cannot_send_its_entries_stops_the_recovery(site, log):
    """The error names the cause, so that the operator can decide whether to accept the loss."""
    request = await start_both(site, log)
    with pytest.raises(errors.NodeNotFoundError, match="no node 4"):
        await site.force(**request | {"witness": make_span(replica_id=WITNESS + (1 << 32))})
    with pytest.raises(errors.DataLossError, match=r"on n3, and nothing .* has changed$"):
        await site.force(**request | {"witness": make_span(last_term=4)})
    with (
        mock.patch("mailraft.node.recovery.witness_log.entry_to_wire", corrupt_in_transit),
        pytest.raises(errors.DataLossError, match="witness's log of shard 1 is damaged"),
    ):
        await site.force(**request)
    backend = site.running[3]._store._backend
    batch = backend.batch()
    batch.delete(keys.LOG, keys.log_entry(GROUP, AFTER + 2))
    backend.write(batch)
    with pytest.raises(errors.DataLossError, match=r"on n3, and nothing has changed: .* 6"):
        await site.force(**request)
    assert site.store.measure_extent(GROUP).last_index == AFTER


def corrupt_in_transit(entry, to_wire=witness_log.entry_to_wire):
    """Return an entry in its wire format, with a wrong checksum."""
    wire = to_wire(entry)
    wire.crc32c ^= 1
    return wire


async def test_only_a_node_of_the_cluster_reads_the_log(tmp_path):
    """The entries contain mail, which a node that has left the cluster must not get."""
    certificates = [("node-1", Role.NODE), ("node-9", Role.NODE)]
    async with aclosing(Survivor(tmp_path, certificates=certificates)) as site:
        await site.start()
        credentials = Credentials(site.certs, "node-9")
        async with open_channel(site.map.nodes[0].address, credentials) as channel:
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(channel)
            call = stub.ReadWitnessLog(pb.ReadWitnessLogRequest(cluster_id=CLUSTER))
            assert await call.code() == grpc.StatusCode.PERMISSION_DENIED


async def test_only_the_log_of_the_named_witness_is_read(witness):
    """The log of a full replica, or that of a later witness, was not the one in the survey."""
    witness.create_group(2, VOTERS[2], MEMBERS)
    for request in (
        make_request(replica_id=WITNESS + 1),
        pb.ReadWitnessLogRequest(group=2, span=make_span(replica_id=VOTERS[2])),
    ):
        with pytest.raises(errors.ReplicaNotFoundError):
            await anext(witness_log.read_local_log(witness, request))


@pytest.mark.parametrize("change", ["appended", "replaced", "discarded", "removed"])
async def test_a_log_that_changes_between_two_steps_is_not_sent(witness, monkeypatch, change):
    """The parts of two different logs must not be joined."""
    monkeypatch.setattr(witness_log, "STEP_BYTES", 1)
    responses = witness_log.read_local_log(witness, make_request())
    assert [each.index for each in (await anext(responses)).entries] == [AFTER + 1]
    if change == "appended":
        witness.write([AppendEntries(GROUP, (Entry(LAST_INDEX + 1, 1, EntryKind.NOOP),))])
    elif change == "replaced":
        witness.write([TruncateLog(GROUP, LAST_INDEX)])
        witness.write([AppendEntries(GROUP, (Entry(LAST_INDEX, 2, EntryKind.NOOP),))])
    elif change == "discarded":
        witness.write([DiscardLog(GROUP, LogBase(AFTER + 2, 1, MEMBERS))])
    else:
        witness.remove_group(GROUP)
    with pytest.raises(errors.JobConflictError, match="has changed"):
        await anext(responses)


async def test_a_tail_is_complete_and_fits_in_memory(witness, log, monkeypatch):
    """The limit applies to the sum of all responses."""
    monkeypatch.setattr(witness_log, "STEP_BYTES", 1)
    responses = [each async for each in witness_log.read_local_log(witness, make_request())]

    async def fetch(sent, **fields):
        async def send(_):
            for each in sent:
                yield each

        return await witness_log.fetch_tail(send, make_request(**fields))

    for incomplete in (responses[1:], responses[:-1], responses[:3] + responses[4:]):
        with pytest.raises(errors.DataLossError, match="incomplete log"):
            await fetch(incomplete)
    with pytest.raises(errors.DataLossError, match="incomplete log"):
        await fetch([], last_index=AFTER)
    size_bytes = sum(each.ByteSize() for each in responses)
    monkeypatch.setattr(witness_log, "TAIL_BYTES_MAX", size_bytes)
    assert await fetch(responses) == witness_log.WitnessTail(AFTER, 1, tuple(log[AFTER - 1 :]))
    monkeypatch.setattr(witness_log, "TAIL_BYTES_MAX", size_bytes - 1)
    with pytest.raises(errors.DataLossError, match="MiB of entries"):
        await fetch(responses)

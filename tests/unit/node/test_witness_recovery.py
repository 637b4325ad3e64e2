"""A forced recovery adds the entries that only a witness has, and never continues from one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from tests.unit.node.test_copies import (
    MESSAGES,
    THREE,
    VOTERS,
    RecoveryNode,
    entries,  # noqa: F401  # a fixture
    fill,
    quick,  # noqa: F401  # a fixture
    running,
)
from tests.unit.node.test_recovery import CLUSTER as CLUSTER_MAP
from tests.unit.node.test_recovery import SHARD, replica

from backed_up_shard import CLUSTER, GROUP
from mailraft.cluster.ops import recovery
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import (
    AppendEntries,
    DiscardLog,
    Entry,
    EntryKind,
    LogBase,
    replica_id,
)
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.store import NodeStore
from mailraft.node.recovery import witness_log
from mailraft.wire import errors
from three_nodes import wait_until

WITNESS = replica_id(3, 1, witness=True)
RECEIVED = 6  # The number of entries that the full replica has.


def make_plan(*replicas: pb.SurveyedReplica) -> recovery.RecoveryPlan:
    """Return the plan for the mail shard, of which node 1 has a full replica that cannot vote."""
    surveys = {n: pb.SurveyResponse(node_id=n, replicas=[r]) for n, r in enumerate(replicas, 1)}
    plan = recovery.plan(CLUSTER_MAP, surveys)
    return replace(plan, lost=[each for each in plan.lost if each.group == SHARD])


def test_a_witness_is_never_the_survivor() -> None:
    """A shard of which only the witness is left cannot be recovered, even with --copy."""
    plan = make_plan(replica(3, 20, replica_id=WITNESS))
    assert plan.lost
    assert not plan.recoverable
    with pytest.raises(recovery.NoSuchCopyError):
        plan.choose(SHARD, 3, "")


@pytest.mark.parametrize(("base", "after"), [(5, 9), (10, 10)])
def test_the_plan_adds_the_entries_of_the_witness(base: int, after: int) -> None:
    """The logs are joined after the survivor's committed entries, where the witness has a log."""
    witness = replica(3, 20, replica_id=WITNESS, base_index=base)
    plan = make_plan(replica(1, 10, amnesic=True), witness)
    plan.check_witness_entries()
    assert plan.lost[0].witness_span == pb.WitnessSpan(
        replica_id=WITNESS, after_index=after, last_index=20, last_term=3
    )
    assert make_plan(replica(1, 20, amnesic=True), witness).lost[0].leading_witness is None


@pytest.mark.parametrize("condition", [{"base_index": 11}, {"stopped": True}])
def test_entries_of_the_witness_are_not_discarded_silently(condition: dict[str, int]) -> None:
    """If the witness's log has a gap or is damaged, the operator must accept the loss."""
    witness = replica(3, 20, replica_id=WITNESS, **condition)
    plan = make_plan(replica(1, 10, amnesic=True), witness)
    with pytest.raises(recovery.WitnessEntriesError):
        plan.check_witness_entries()
    plan.ignore_witnesses([SHARD]).check_witness_entries()


@pytest.mark.parametrize("form", ["truncated", "unreadable", "quarantined", "unreadable store"])
def test_damage_does_not_hide_the_entries_of_the_witness(form: str) -> None:
    """A log that is damaged before the survivor's end may still have held acknowledged entries."""
    name = quarantine.QUARANTINE_DIRECTORY
    survivor = replica(1, 10, amnesic=True)
    survivor.configuration.voters[2] = WITNESS
    survey = pb.SurveyResponse(node_id=3)
    damaged = replica(3, 10, replica_id=WITNESS, stopped=True, damage="entry 11 is corrupt")
    if form == "truncated":
        survey.replicas.append(damaged)
    elif form == "unreadable":
        survey.replicas.add(group=SHARD, replica_id=WITNESS, stopped=True, damage="unreadable")
    elif form == "quarantined":
        damaged.copy = name
        survey.copies.append(damaged)
    else:
        survey.unread.add(copy=name, reason="its MANIFEST is corrupt")
    surveys = {1: pb.SurveyResponse(node_id=1, replicas=[survivor]), 3: survey}
    plan = recovery.plan(CLUSTER_MAP, surveys)
    with pytest.raises(recovery.WitnessEntriesError):
        plan.check_witness_entries()
    plan.ignore_witnesses([SHARD]).check_witness_entries()
    # A witness that has rejoined since has every entry that it needs.
    survey.replicas.append(replica(3, 10, replica_id=WITNESS))
    survey.replicas[-1].configuration.CopyFrom(survivor.configuration)
    recovery.plan(CLUSTER_MAP, surveys).check_witness_entries()


@pytest.fixture
def witness(tmp_path: Path, entries: list[Entry]) -> Iterator[NodeStore]:  # noqa: F811
    """Yield the store of a witness that has every entry."""
    store = NodeStore.open(tmp_path / "n3", cluster_id=CLUSTER, node=3)
    store.create_group(GROUP, WITNESS, THREE)
    store.write([AppendEntries(GROUP, tuple(entries))])
    yield store
    store.close()


def create_survivor(directory: Path, log: list[Entry], *, quarantined: bool) -> None:
    """Create a full replica that has applied the first three entries of its log."""
    store = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
    store.create_group(GROUP, VOTERS[0], THREE)
    fill(store, log, applied=3)
    if quarantined:
        quarantine.copy_to_quarantine(directory, "a test", store.copy_to)
        store.remove_group(GROUP)
        store.create_group(GROUP, VOTERS[0], THREE, rejoining=True, lost=True)
    store.close()


async def force(node: RecoveryNode, witness: NodeStore, after_index: int, last: Entry) -> None:
    """Force the best copy of a node together with the witness's entries."""
    node.service._witnesses = lambda request: witness_log.read_local_log(witness, request)
    best = (await node.plan_recovery()).survivor
    assert best is not None
    span = pb.WitnessSpan(
        replica_id=WITNESS, after_index=after_index, last_index=last.index, last_term=last.term
    )
    await node.service.force_group(
        pb.ForceRequest(
            group=GROUP,
            replica_id=best.replica_id,
            last_index=best.last_index,
            last_term=best.last_term,
            copy=best.copy,
            witness=span,
        )
    )


@pytest.mark.parametrize("quarantined", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_the_messages_of_the_witness_are_recovered(
    tmp_path: Path,
    witness: NodeStore,
    entries: list[Entry],  # noqa: F811
    quarantined: bool,
) -> None:
    """The witness's entries replace a conflicting one, but only if the logs agree before it."""
    conflicting = Entry(entries[RECEIVED].index, entries[0].term + 1, EntryKind.NOOP)
    create_survivor(tmp_path / "n1", [*entries[:RECEIVED], conflicting], quarantined=quarantined)
    async with running(tmp_path / "n1") as node:
        with pytest.raises(errors.DataLossError, match="does not continue"):
            await force(node, witness, conflicting.index, entries[-1])
        with pytest.raises(errors.JobConflictError, match="has changed"):
            await force(node, witness, conflicting.index - 1, entries[-2])
        # Entries that the replica has applied are never replaced.
        refusal = "does not continue" if quarantined else "has applied more entries"
        with pytest.raises(errors.MailraftError, match=refusal):
            await force(node, witness, entries[1].index, entries[-1])
        await force(node, witness, conflicting.index - 1, entries[-1])
    async with running(tmp_path / "n1") as node:
        await wait_until(lambda: node.replicas[GROUP].leadership.leading)
        assert (node.count_messages(), node.count_bodies()) == (MESSAGES, MESSAGES)


async def test_joining_logs_that_differ_is_detected(
    tmp_path: Path,
    witness: NodeStore,
    entries: list[Entry],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without the comparison of the terms, an entry that was never committed displaces a mail."""
    monkeypatch.setattr(witness_log.WitnessTail, "check_continues", lambda *_: None)
    conflicting = Entry(entries[RECEIVED].index, entries[0].term + 1, EntryKind.NOOP)
    create_survivor(tmp_path / "n1", [*entries[:RECEIVED], conflicting], quarantined=False)
    # The log of the witness may begin exactly where that of the full replica ends.
    witness.write([DiscardLog(GROUP, LogBase(conflicting.index, entries[0].term, THREE))])
    async with running(tmp_path / "n1") as node:
        await force(node, witness, conflicting.index, entries[-1])
        assert node.count_messages() == MESSAGES - 1

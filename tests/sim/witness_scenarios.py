"""Directed scenarios for witnesses. Unless stated otherwise, n1 and n2 are full and n3 is one."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.scenarios import Scenario, expect
from tests.sim.scene import GROUP, SETTINGS, Scene
from tests.sim.snapshot_scenarios import SMALL, base_index
from tests.sim.witnesses import check_two_copies

from mailraft.internal.v1.raft_pb2 import AppendEntries, Envelope, ExchangeRequest
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.consensus.messages import ChangeRejected, ReadRejected, SnapshotSent
from mailraft.node.consensus.settings import RaftSettings


def _start(
    settings: RaftSettings = SETTINGS, *, spares: int = 0, witnesses: tuple[int, ...] = (3,)
) -> Scene:
    settings = replace(settings, witness_discard_s=0.0)
    scene = Scene(3, settings=settings, spares=spares, witnesses=witnesses)
    scene.elect(1, 2, 3)
    scene.run_for(0.2)
    return scene


def _write(scene: Scene, count: int, *nodes: int) -> list[bytes]:
    """Commit values at n1 while only `nodes` receive them, and return the values."""
    values = [b"v%d" % (scene.status(1).last_index + number) for number in range(count)]
    for value in values:
        scene.propose(1, value)
        scene.settle(1, *nodes)
    scene.drop(*scene.hosts.keys() - {1, *nodes})
    return values


def _check_copies(scene: Scene, leader: int = 1) -> None:
    voters = scene.configuration(leader).voters
    disks = {voter: scene.disks[get_node_number(voter)] for voter in voters}
    check_two_copies(scene.watch, GROUP, disks)


def _is_rejected(scene: Scene, token: int, reason: str) -> bool:
    outcomes = scene.outcomes[token]
    return any(isinstance(each, ChangeRejected) and reason in each.reason for each in outcomes)


def witness_hands_over_its_log() -> Scene:
    """If one full replica lags and the other dies, the witness leads until the first has its log.

    The witness campaigns as soon as it has rejected the pre-vote of the lagging replica.
    """
    scene = _start()
    values = _write(scene, 3, 3)
    _check_copies(scene)
    scene.drop(1)
    scene.campaign(2)
    scene.settle(2, 3)
    expect(scene.status(2).leading, "progress: n2 takes over from the witness")
    scene.propose(2, b"after")
    scene.settle(2, 3)
    expect(scene.values(2) == [*values, b"after"], "nothing acknowledged lost: n2 has every value")
    expect(not scene.applied[3], "no state on a witness: n3 has applied entries")
    return scene


def witness_serves_nothing() -> Scene:
    """A witness that leads accepts no proposal, read or membership change."""
    scene = _start(spares=1)
    scene.elect(3, 2)
    expect(not scene.appended(scene.propose(3, b"x")), "no service: the witness accepts a write")
    read = scene.read(3)
    expect(
        any(isinstance(each, ReadRejected) for each in scene.outcomes.get(read, ())),
        "no service: the witness accepts a read",
    )
    expect(
        _is_rejected(scene, scene.change(3, [1, 2, 3], [4]), "witness"),
        "no service: the witness changes the members",
    )
    return scene


def witness_holds_no_lease() -> Scene:
    """A witness serves no LEASE read, even if it leads long enough to be promised a lease.

    Of five voters, n4 and n5 are witnesses. The full replica n2 acknowledges the first entry of
    the term while the witness has no stream to it, so that it cannot take over.
    """
    scene = Scene(5, witnesses=(4, 5))
    scene.elect(4, 2, 5)
    scene.settle(4, 5)
    scene.deliver(4, 2)
    acknowledgement = scene.take(2, 4)
    scene.break_streams(2, 4)
    scene.put(2, 4, acknowledgement)
    scene.deliver(2, 4)
    expect(scene.status(4).commit_index == 2, "progress: the witness commits its first entry")
    for _ in range(4):
        # The appends are lost, so n3 follows the witness without ever catching up.
        scene.advance_time(SETTINGS.heartbeat_s)
        scene.step(4)
        scene.settle(4, 5)
        scene.deliver(4, 3)
        frames = scene.take(3, 4)
        scene.put(3, 4, [each for each in frames if not ExchangeRequest.FromString(each).envelopes])
        scene.deliver(3, 4)
        expect(not scene.lease_index(4), "no service: the witness holds a lease")
    expect(scene.status(4).leading, "progress: the witness still leads")
    return scene


def witness_tries_another_target() -> Scene:
    """If a full replica does not take over from a witness, the witness asks the other one."""
    scene = Scene(3, witnesses=(3,))
    scene.prepare_shutdown(1)
    scene.elect(3)
    scene.run_for(1.5)
    expect(scene.leaders() == [2], "progress: n2 takes over")
    return scene


def idle_witness_empties_its_log() -> Scene:
    """A witness keeps entries until both full replicas have them, and then needs no new write."""
    scene = _start()
    _write(scene, 3, 3)
    scene.run_for(0.3, 1, 3)
    scene.drop(2)
    _check_copies(scene)
    scene.flushing.remove(2)
    scene.run_for(0.8)
    _check_copies(scene)
    scene.flushing.add(2)
    scene.flush(2)
    scene.run_for(0.3)
    expect(scene.log(3) == [], "progress: the witness discards its log")
    scene.power_cut(3)
    scene.run_for(0.3)
    expect(base_index(scene, 3) == scene.status(1).last_index, "progress: it restarts empty")
    return scene


def witness_waits_for_the_disk_of_the_leader() -> Scene:
    """An entry that is committed without the leader's own disk stays on the witness."""
    scene = _start()
    scene.flushing.remove(1)
    _write(scene, 1, 2, 3)
    scene.run_for(0.2)
    expect(scene.values(1) != [], "progress: n2 and the witness commit the entry")
    _check_copies(scene)
    return scene


def witness_discards_only_committed_entries() -> Scene:
    """A witness does not discard a stale entry of its own in place of the committed one."""
    scene = Scene(3, logs={1: [1, 3], 2: [1, 3], 3: [1, 2, 2]}, witnesses=(3,))
    scene.elect(1, 2)
    scene.settle(1, 2)
    scene.drop(3)
    # An append that does not match can already carry a replicated index.
    append = AppendEntries(prev_log_index=4, prev_log_term=4, commit_index=4, replicated_index=4)
    envelope = Envelope(
        group=GROUP,
        from_replica=scene.replica(1),
        to_replica=scene.replica(3),
        term=4,
        append_entries=append,
    )
    scene.put(1, 3, [ExchangeRequest(envelopes=[envelope]).SerializeToString()])
    scene.deliver(1, 3)
    expect(base_index(scene, 3) == 1, "log matching: the witness continues after a stale entry")
    scene.run_for(1.2)
    base = scene.disks[3].load(GROUP).base
    expect((base.index, base.term) == (4, 4), "progress: it continues after the leader's entry")
    return scene


def witness_skips_compacted_entries() -> Scene:
    """A witness that missed compacted entries needs no snapshot, even if a full replica is down.

    The leader has restarted, so it does not know what the other full replica has.
    """
    scene = _start(SMALL)
    _write(scene, 8, 2)
    scene.power_cut(1)
    scene.drop(2)
    scene.elect(1, 3)
    scene.settle(1, 3)
    scene.propose(1, b"after")
    scene.settle(1, 3)
    expect(scene.values(1)[-1] == b"after", "progress: n1 and the witness commit an entry")
    expect(not scene.snapshot_requests, "no state on a witness: a snapshot is requested")
    _check_copies(scene)
    return scene


def witness_keeps_what_the_leader_compacts() -> Scene:
    """A witness keeps the entries that a full replica lacks, even if the leader compacts them.

    That replica then catches up from the witness.
    """
    scene = _start(SMALL)
    values = _write(scene, 8, 3)
    scene.power_cut(1, 3)  # The witness forgets which of its entries are committed.
    scene.drop(2)
    scene.elect(1, 3)
    scene.drop(3)  # The first append is lost, so the leader probes at the base of its log.
    scene.run_for(0.8, 1, 3)
    _check_copies(scene)
    scene.drop(1)
    scene.campaign(2)
    scene.settle(2, 3)
    expect(scene.values(2) == values, "nothing acknowledged lost: n2 has every value")
    return scene


def rebuilt_witness_waits_for_both_full_replicas() -> Scene:
    """A witness with a new disk does not rejoin while entries that it had are on one disk only."""
    scene = _start(SMALL)
    _write(scene, 8, 3)
    scene.lose_disk(3)
    scene.recall(3, 1)
    scene.run_for(1.5)
    expect((1, scene.replica(2)) in scene.snapshot_requests, "progress: n2 needs a snapshot")
    _check_copies(scene)
    scene.deliver_snapshot(2, scene.snapshot(1))
    scene.step(1, SnapshotSent(GROUP, scene.replica(2)))
    scene.run_for(1.0)
    expect(not scene.disks[3].load(GROUP).rejoining, "progress: the witness rejoins")
    _check_copies(scene)
    return scene


def witness_keeps_entries_for_a_rejoining_replica() -> Scene:
    """What a rejoining full replica acknowledges does not let the witness discard anything."""
    scene = _start()
    scene.lose_disk(2)
    scene.recall(2, 1)
    scene.drop_between(2, 3)
    before = base_index(scene, 3)
    for _ in range(3):
        scene.propose(1, b"x")
        scene.run_for(0.1, 1, 2)
        scene.settle(1, 3)
    expect(scene.disks[2].load(GROUP).rejoining, "progress: n2 is still rejoining")
    expect(base_index(scene, 3) == before, "two copies: the witness counts on a rejoining replica")
    scene.run_for(0.5)
    expect(scene.log(3) == [], "progress: the witness discards its log once n2 has rejoined")
    return scene


def _add_witness_beside_a_lagging_replica() -> Scene:
    """Return a scene in which n2 lacks entries that the new witness n4 has skipped."""
    scene = _start(SMALL, spares=1, witnesses=(3, 4))
    _write(scene, 8, 3)
    scene.change(1, [1, 2, 3], [4])
    scene.settle(1, 3, 4)
    scene.change(1, [1, 2, 3, 4])
    scene.settle(1, 3, 4)
    expect(scene.voters(4) == [1, 2, 3, 4], "progress: the new witness is promoted")
    return scene


def witness_defers_to_one_with_more_entries() -> Scene:
    """A witness that has skipped what the full replica needs lets the other witness lead."""
    scene = _add_witness_beside_a_lagging_replica()
    scene.drop(1, 2)
    scene.elect(4, 2, 3)
    scene.run_for(1.0, 2, 3, 4)
    expect(scene.status(2).leading, "progress: n2 takes over by way of n3")
    expect(scene.values(2) == scene.values(1), "nothing acknowledged lost: n2 has every value")
    return scene


def witness_commits_nothing_when_it_steps_down() -> Scene:
    """A witness that loses its quorum does not take its own first entry for committed."""
    scene = Scene(3, witnesses=(3,))
    scene.elect(3)
    scene.drop(3)
    scene.run_for(0.7, 3)
    expect(not scene.status(3).leading, "progress: the witness steps down")
    expect(scene.status(3).commit_index == 1, "durable majority: one copy counts as committed")
    return scene


def witness_is_replaced_beside_a_lagging_replica() -> Scene:
    """The old witness is not removed while it has the second copy of entries that n4 skipped."""
    scene = _add_witness_beside_a_lagging_replica()
    removal = scene.change(1, [1, 2, 4])
    scene.settle(1, 3, 4)
    _check_copies(scene)
    expect(_is_rejected(scene, removal, "caught up"), "progress: the removal names its obstacle")
    return scene


def witness_needs_two_full_voters() -> Scene:
    """No change leaves a witness with one full voter, or makes the witnesses a majority."""
    scene = _start(spares=2, witnesses=(3, 4, 5))
    expect(
        _is_rejected(scene, scene.change(1, [1, 3]), "needs at least 2 full voters"),
        "two copies: a full voter and a witness remain",
    )
    for voters, learners in (([1, 2, 3], [4, 5]), ([1, 2, 3, 4], [5])):
        scene.change(1, voters, learners)
        scene.settle()
    expect(
        _is_rejected(scene, scene.change(1, [1, 2, 3, 4, 5]), "majority"),
        "a full voter in every majority: three of five voters are witnesses",
    )
    return scene


def witness_is_no_transfer_target() -> Scene:
    """A leader transfers its leadership to a full replica, even if the witness has more entries."""
    scene = _start()
    _write(scene, 1, 3)
    scene.prepare_shutdown(1)
    scene.run_for(1.5)
    expect(scene.leaders() == [2], "progress: n2 takes over")
    expect(3 not in scene.watch.leaders.values(), "no service: the witness was made the leader")
    return scene


WITNESS_SCENARIOS: tuple[Scenario, ...] = (
    witness_hands_over_its_log,
    witness_serves_nothing,
    witness_holds_no_lease,
    witness_tries_another_target,
    idle_witness_empties_its_log,
    witness_waits_for_the_disk_of_the_leader,
    witness_discards_only_committed_entries,
    witness_skips_compacted_entries,
    witness_keeps_what_the_leader_compacts,
    rebuilt_witness_waits_for_both_full_replicas,
    witness_keeps_entries_for_a_rejoining_replica,
    witness_is_replaced_beside_a_lagging_replica,
    witness_defers_to_one_with_more_entries,
    witness_commits_nothing_when_it_steps_down,
    witness_needs_two_full_voters,
    witness_is_no_transfer_target,
)

"""Directed scenarios for membership changes (Raft thesis chapter 4)."""

from __future__ import annotations

from tests.sim.scenarios import expect
from tests.sim.scene import GROUP, Scene

from mailraft.node.consensus.messages import ChangeRejected, ReadReady


def _scene_with_leader(voters: int, *, spares: int = 0) -> Scene:
    scene = Scene(voters, spares=spares)
    scene.elect(1)
    scene.settle()
    scene.run_for(0.2)
    return scene


def one_change_at_a_time() -> Scene:
    """A change is rejected while another is uncommitted, or if it expects the wrong version.

    Otherwise two majorities could be disjoint (thesis section 4.1).
    """
    scene = _scene_with_leader(3)
    first = scene.change(1, (1, 2))
    expect(
        scene.appended(first) and scene.voters(1) == [1, 2],
        "progress: a change takes effect when it is appended",
    )
    second = scene.change(1, (1,))
    expect(
        [type(outcome) for outcome in scene.outcomes[second]] == [ChangeRejected],
        "one change at a time: a second one is appended while the first is uncommitted",
    )
    scene.settle()
    scene.run_for(0.2)
    late = scene.change(1, (1,), version=1)
    reason = "the configuration has version 2, not 1"
    expect(
        scene.outcomes[late] == [ChangeRejected(late, GROUP, reason)],
        "version: a change of a stale controller is appended",
    )
    return scene


def change_is_undone() -> Scene:
    """A configuration is reverted when its log entry is truncated (thesis section 4.1)."""
    scene = _scene_with_leader(3)
    scene.change(1, (1, 2))
    scene.drop(1)
    scene.elect(2, 3)
    scene.settle(2, 3)
    scene.run_for(0.3)
    expect(scene.log(1) == scene.log(2), "log matching: n1 has the log of n2")
    expect(scene.voters(1) == [1, 2, 3], "membership: a truncated configuration stays in force")
    return scene


def change_survives_a_restart() -> Scene:
    """After a restart, a replica uses the configuration in its log, not its initial one."""
    scene = _scene_with_leader(3)
    scene.change(1, (1, 2))
    scene.settle()
    scene.run_for(0.2)
    scene.power_cut(1, 2)
    expect(
        scene.voters(1) == [1, 2] and scene.voters(2) == [1, 2],
        "membership: the initial configuration is in effect after a restart",
    )
    scene.elect(1, 2)
    return scene


def learners_have_no_vote() -> Scene:
    """Learners receive every entry, but neither count nor campaign (thesis section 4.2.1)."""
    scene = _scene_with_leader(3, spares=2)
    for learners in ((4,), (4, 5)):
        scene.change(1, (1, 2, 3), learners)
        scene.settle()
        scene.run_for(0.2)
    scene.propose(1, b"value")
    scene.settle(1, 4, 5)
    scene.settle(1, 4, 5)
    expect(scene.log(4) == scene.log(1), "progress: a learner gets the entry")
    expect(scene.values(1) == [], "durable majority: learners count")
    term = scene.status(4).term
    scene.time_out(4)
    expect(scene.status(4).term == term, "no needless election: a learner campaigns")
    scene.settle()
    scene.run_for(0.3)
    expect(scene.values(5) == [b"value"], "progress: learners apply")
    return scene


def non_member_never_campaigns() -> Scene:
    """A replica that is not a member and knows no members does not elect itself."""
    scene = _scene_with_leader(3, spares=1)
    log = scene.log(4)
    scene.time_out(4)
    scene.run_for(0.2)
    expect(scene.leaders() == [1], "election safety: a replica without peers elects itself")
    expect(scene.log(4) == log, "election safety: it led long enough to write to its log")
    expect(scene.status(4).term <= scene.status(1).term, "no needless election: its term rises")
    return scene


def promotion_waits_for_the_log() -> Scene:
    """A learner that is far behind is promoted only after it has caught up, and then votes."""
    scene = _scene_with_leader(3, spares=1)
    scene.change(1, (1, 2, 3), (4,))
    scene.settle(1, 2, 3)
    for number in range(80):
        scene.propose(1, b"%d" % number)
        scene.settle(1, 2, 3)
    early = scene.change(1, (1, 2, 3, 4))
    expect(not scene.appended(early), "promotion: a voter that has nothing costs a majority")
    scene.settle()
    scene.run_for(0.2)
    expect(len(scene.values(4)) == 80, "progress: the learner catches up")
    expect(scene.appended(scene.change(1, (1, 2, 3, 4))), "progress: it is promoted")
    scene.settle()
    scene.run_for(0.2)
    scene.elect(4, 2, 3)
    return scene


def promotion_waits_for_a_response() -> Scene:
    """A learner that has never responded is not promoted, however short the log is.

    With one voter lost, the group could commit nothing, not even the decision to create the
    learner.
    """
    scene = _scene_with_leader(3, spares=1)
    scene.change(1, (1, 2, 3), (4,))
    scene.settle(1, 2)
    early = scene.change(1, (1, 2, 3, 4))
    expect(not scene.appended(early), "promotion: a voter that may not exist costs the majority")
    scene.propose(1, b"value")
    scene.settle(1, 2)
    expect(scene.values(1) == [b"value"], "progress: two of three voters commit")
    scene.settle(1, 2, 4)
    scene.run_for(0.2, 1, 2, 4)
    expect(scene.appended(scene.change(1, (1, 2, 3, 4))), "progress: it is promoted")
    return scene


def dead_learner_is_not_promoted() -> Scene:
    """A learner that had caught up but no longer responds is not promoted.

    If a voter were lost as well, the group could commit nothing.
    """
    scene = _scene_with_leader(3, spares=1)
    scene.change(1, (1, 2, 3), (4,))
    scene.settle()
    scene.run_for(0.2)
    scene.run_for(1.0, 1, 2)
    late = scene.change(1, (1, 2, 3, 4))
    expect(not scene.appended(late), "promotion: a voter that is dead costs the majority")
    scene.run_for(0.2)
    expect(scene.appended(scene.change(1, (1, 2, 3, 4))), "progress: it is back, and promoted")
    return scene


def rejoining_learner_is_not_promoted() -> Scene:
    """A learner that restarts with an empty disk is not promoted, however complete its log is.

    It would never vote, and would permanently weaken the majority.
    """
    scene = _scene_with_leader(3, spares=1)
    scene.change(1, (1, 2, 3), (4,))
    scene.settle()
    scene.run_for(0.2)
    scene.lose_disk(4)
    scene.recall(4, 1)
    scene.run_for(1.0)
    expect(scene.log(4) == scene.log(1), "progress: the learner catches up")
    expect(scene.disks[4].load(GROUP).rejoining, "rejoin: a learner cannot finish rejoining")
    late = scene.change(1, (1, 2, 3, 4))
    expect(not scene.appended(late), "promotion: a voter that never votes costs the majority")
    return scene


def membership_changes_during_rejoin() -> Scene:
    """A rejoining voter votes again after a membership change, once the voter count is odd.

    The proof in consensus/rejoin.py explains why an even count is not enough.
    """
    scene = _scene_with_leader(3, spares=2)
    scene.lose_disk(3)
    scene.drop(3)
    for wanted in (((1, 2, 3), (4,)), ((1, 2, 3, 4), ())):
        scene.change(1, *wanted)
        scene.settle(1, 2, 4)
        scene.run_for(0.2, 1, 2, 4)
        scene.drop(3)
    expect(scene.disks[3].load(GROUP).rejoining, "progress: n3 has received no recall reply")
    scene.run_for(1.0)
    expect(scene.voters(3) == [1, 2, 3, 4], "progress: n3 has the new configuration")
    expect(
        scene.disks[3].load(GROUP).rejoining, "rejoin: n3 finishes with an even number of voters"
    )
    for wanted in (((1, 2, 3, 4), (5,)), ((1, 2, 3, 4, 5), ())):
        scene.change(1, *wanted)
        scene.run_for(1.0)
    expect(not scene.disks[3].load(GROUP).rejoining, "rejoin: n3 never votes again")
    scene.drop(1)
    scene.elect(3, 2, 4, 5)
    return scene


def uncommitted_change_does_not_end_rejoin() -> Scene:
    """An uncommitted configuration from a deposed leader does not let a voter finish rejoining.

    The leader was replaced with the help of a voter that then lost its disk, and it now removes its
    successor. If that voter accepted the change as proof, two leaders could commit.
    """
    scene = _scene_with_leader(3)
    scene.break_streams(1, 2, 3)
    scene.advance_time(0.31)
    scene.time_out(2)
    scene.settle(2, 3)
    scene.propose(2, b"acknowledged")
    scene.settle(2, 3)
    expect(scene.values(2) == [b"acknowledged"], "progress: n2 leads, with n3")
    scene.drop(1)
    scene.lose_disk(3)
    scene.drop(2)
    scene.recall(3, 1)
    scene.change(1, (1, 3))
    scene.settle(1, 3)
    expect(scene.voters(3) == [1, 3], "progress: n3 has what n1 appended")
    scene.power_cut(3)
    scene.drop(2)
    for _ in range(3):
        scene.recall(3, 1)
    expect(
        scene.disks[3].load(GROUP).rejoining, "rejoin: n3 votes because of an uncommitted change"
    )
    return scene


def leader_removes_itself() -> Scene:
    """A leader commits its own removal without counting itself, and transfers leadership.

    No request is lost (thesis section 4.2.2).
    """
    scene = _scene_with_leader(3)
    scene.propose(1, b"before")
    scene.change(1, (2, 3))
    scene.deliver(1, 2)
    scene.deliver(2, 1)
    scene.deliver(1, 2)
    scene.deliver(2, 1)
    expect(scene.status(1).leading, "membership: one of two voters is no majority")
    scene.settle()
    scene.run_for(0.3)
    (leader,) = scene.leaders()
    expect(leader in (2, 3), "progress: another node leads")
    scene.propose(leader, b"after")
    scene.run_for(0.3)
    expect(scene.values(2) == scene.values(3) == [b"before", b"after"], "nothing is lost")
    return scene


def leader_being_removed_still_campaigns() -> Scene:
    """A deposed leader still campaigns if only its own log contains its uncommitted removal.

    Its log may be the only one that can win an election (thesis section 4.2.2).
    """
    scene = _scene_with_leader(2)
    scene.change(1, (2,))
    scene.drop(1)
    scene.advance_time(0.6)
    scene.step(1)
    expect(scene.leaders() == [] and scene.voters(1) == [2], "progress: n1 has stepped down")
    scene.drop(1)
    scene.campaign(2)
    scene.settle()
    expect(scene.leaders() == [], "progress: n2 lacks the entry, and cannot win")
    scene.elect(1, 2)
    scene.settle()
    scene.run_for(0.2)
    expect(
        scene.leaders() == [2] and scene.voters(2) == [2], "progress: n2 leads as the only voter"
    )
    return scene


def new_voter_wins_with_a_stale_voter() -> Scene:
    """A voter grants its vote to a new voter that it does not know yet.

    Otherwise a live majority could fail to elect a leader (thesis section 4.1, last paragraph).
    """
    scene = _scene_with_leader(2, spares=1)
    scene.change(1, (1, 2), (3,))
    scene.settle()
    scene.run_for(0.2)
    scene.change(1, (1, 2, 3))
    scene.settle(1, 3)
    expect(scene.voters(2) == [1, 2], "progress: n2 has not received the change")
    scene.drop(1)
    scene.elect(3, 2)
    scene.settle(2, 3)
    expect(scene.voters(2) == [1, 2, 3], "progress: n2 has the new configuration")
    return scene


def sole_voter_answers_its_forwarded_reads() -> Scene:
    """A follower that becomes the only voter is elected within one step, without a candidacy."""
    scene = _scene_with_leader(2)
    scene.change(1, (2,))
    scene.deliver(1, 2)
    token = scene.read(2)
    scene.drop(1)
    expect(scene.voters(2) == [2], "progress: a change takes effect when it is appended")
    scene.campaign(2)
    scene.run_for(0.3, 2)
    expect(scene.status(2).leading, "progress: the only voter leads")
    expect(
        [type(outcome) for outcome in scene.outcomes.get(token, ())] == [ReadReady],
        "progress: a read that was forwarded to the former leader is answered",
    )
    return scene


def removed_node_disturbs_nobody() -> Scene:
    """A node that does not know of its removal cannot disrupt the group (thesis section 4.2.3)."""
    scene = _scene_with_leader(3)
    scene.change(1, (1, 2))
    scene.settle(1, 2)
    scene.drop(3)
    scene.run_for(0.6, 1, 2)
    scene.time_out(3)
    scene.settle()
    expect(scene.leaders() == [1] and scene.status(1).term == 1, "no needless election")
    return scene


MEMBERSHIP_SCENARIOS = (
    one_change_at_a_time,
    change_is_undone,
    change_survives_a_restart,
    learners_have_no_vote,
    non_member_never_campaigns,
    promotion_waits_for_the_log,
    promotion_waits_for_a_response,
    dead_learner_is_not_promoted,
    rejoining_learner_is_not_promoted,
    membership_changes_during_rejoin,
    uncommitted_change_does_not_end_rejoin,
    leader_removes_itself,
    leader_being_removed_still_campaigns,
    new_voter_wins_with_a_stale_voter,
    sole_voter_answers_its_forwarded_reads,
    removed_node_disturbs_nobody,
)

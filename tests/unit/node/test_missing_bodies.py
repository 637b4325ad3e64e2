"""The list of missing bodies survives a restart, and the report of damage describes it."""

import pytest
from tests.sim.disk import SimDisk

from engine_machines import GROUP, OTHER
from mailraft.internal.v1 import repair_pb2 as pb
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.repair import missing_bodies
from mailraft.node.repair.missing_bodies import MissingBodies, MissingBody
from mailraft.node.repair.report import CAUSE_CHARACTERS_MAX, DamageReport

SOUGHT = MissingBody()
UNUSED = MissingBody(is_hopeless=True)
LOST = MissingBody(is_hopeless=True, is_lost=True)


def test_the_list_is_written_only_if_it_has_changed():
    """It is saved after every round, which must not cause a write each time."""
    store = SimDisk()
    missing = MissingBodies(store)
    missing.add(GROUP, (2, 1))
    missing.add(OTHER, (3, 0))
    missing.save()
    sequence = store.sequence
    missing.add(GROUP, (4, 0))
    missing.remove(GROUP, (4, 0))
    missing.remove(OTHER + 1, (4, 0))
    missing.save()
    assert store.sequence == sequence
    assert MissingBodies(store).by_group == {GROUP: {(2, 1): SOUGHT}, OTHER: {(3, 0): SOUGHT}}
    missing.remove(OTHER, (3, 0))
    missing.save()
    assert missing.by_group == MissingBodies(store).by_group == {GROUP: {(2, 1): SOUGHT}}


def test_a_full_list_still_returns_its_entries(monkeypatch):
    """The limit applies to all groups together."""
    monkeypatch.setattr(missing_bodies, "BODIES_MAX", 2)
    missing = MissingBodies(SimDisk())
    entry = missing.add(GROUP, (2, 0))
    assert missing.add(OTHER, (2, 0)) is not None
    assert missing.add(GROUP, (3, 0)) is None
    assert missing.add(GROUP, (2, 0)) is entry


def test_only_a_node_that_has_searched_has_a_search_to_expire():
    """An expired search still counts towards the loss, so a silent node must not get one."""
    entry = MissingBody()
    entry.record_search(1, 5.0, None)
    entry.expire_search(2)
    assert not entry.is_search_exhausted({1, 2})
    entry.expire_search(1)
    assert not entry.is_absent_from(1)
    assert entry.is_search_exhausted({1})


@pytest.mark.parametrize(("repaired", "is_expired"), [((3, 0), True), ((4, 0), False)])
def test_a_rejection_expires_only_when_a_part_of_its_blob_is_back(repaired, is_expired):
    """A node that had no copy at all is not asked again."""
    missing = MissingBodies(SimDisk())
    entry = missing.add(GROUP, (2, 0))
    entry.later_parts = ((3, 0),)
    entry.record_search(2, 5.0, b"a copy")
    entry.record_search(3, 5.0, None)
    missing.expire_rejections(GROUP, {repaired})
    assert [entry.is_absent_from(each) for each in (2, 3)] == [not is_expired, True]


def test_the_report_counts_the_bodies_of_mail():
    """A body that no message uses is no damage once the search for it has ended."""
    report = DamageReport()
    report.add_bodies(3, {(5, 0): LOST, (4, 1): LOST, (6, 0): LOST, (2, 0): SOUGHT, (3, 0): UNUSED})
    report.add_bodies(2, {(2, 0): UNUSED})
    report.add_bodies(1, {(2, 0): UNUSED, (3, 1): SOUGHT})
    cause = "no node has an intact copy of body 4-1 and 2 others"
    assert report.list_replicas() == [
        pb.ReplicaDamage(
            group=1,
            state=pb.DAMAGE_STATE_FETCHING_BODIES,
            cause="the replica lacks body 3-1",
            missing_bodies=1,
        ),
        pb.ReplicaDamage(
            group=3, state=pb.DAMAGE_STATE_LOST_BODIES, cause=cause, missing_bodies=4, lost_bodies=3
        ),
    ]
    assert report.describe_irreparable() == f"shard 3: {cause}"


def test_the_report_keeps_the_first_cause_of_the_worst_state():
    """The lesser states remain visible, and a long cause is shortened."""
    report = DamageReport()
    report.add(META_GROUP, pb.DAMAGE_STATE_WAITING, "a lesser cause")
    assert report.describe_irreparable() == ""
    report.add(META_GROUP, pb.DAMAGE_STATE_IRREPARABLE, "x" * 1_000)
    report.add(META_GROUP, pb.DAMAGE_STATE_IRREPARABLE, "a later cause")
    report.add(META_GROUP, pb.DAMAGE_STATE_UNREADABLE, "a lesser cause")
    [replica] = report.list_replicas()
    assert replica.hidden_states == [pb.DAMAGE_STATE_UNREADABLE, pb.DAMAGE_STATE_WAITING]
    assert report.describe_irreparable() == "the meta group: " + "x" * CAUSE_CHARACTERS_MAX

"""A node supplies only intact copies, and claims a complete search only if it has made one."""

import pytest
from tests.unit.node.repair_model import (
    BODIES,
    BODY_BYTES,
    FIRST,
    MAIL,
    RECENT,
    SECOND,
    THIRD,
    UNAPPLIED,
    ManualTime,
    RepairNode,
)

from engine_machines import GROUP, OTHER, REPLICA
from mailraft.node.common.interfaces import Configuration
from mailraft.node.engine.errors import DiskError, FileDamagedError, ReadFailedError
from mailraft.node.repair import body_finder
from mailraft.node.repair.body_finder import BodyFault, read_local
from mailraft.node.repair.files import UNREADABLE_S_MAX
from mailraft.node.repair.peers import decode_position


@pytest.fixture
def node():
    """Return a node with an intact replica."""
    return RepairNode()


async def find(node, *positions, group=GROUP):
    """Return the positions of the copies in a response, and the number of complete searches."""
    response = await node.finder.find(group, positions)
    found = [decode_position(each.position) for each in response.copies]
    assert [each.stored for each in response.copies] == [BODIES[each] for each in found]
    return found, response.searched


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        (ReadFailedError("a bad sector", b"key"), BodyFault.UNREADABLE),
        (DiskError("the disk has failed"), BodyFault.UNREADABLE),
        (FileDamagedError("a damaged blob", b"key"), BodyFault.CORRUPT),
        (FileDamagedError("a damaged table"), BodyFault.TABLE_DAMAGED),
    ],
)
async def test_only_damage_to_the_body_itself_makes_it_corrupt(node, error, fault):
    """A corrupt body is deleted, so no other failure may pass for one."""
    node.store.fail_reads(FIRST, error)
    assert await read_local(node.store, GROUP, FIRST) is fault


@pytest.mark.parametrize(
    ("is_witness", "configuration", "applied", "version"),
    [(False, Configuration(5, (REPLICA,)), [True, False], 5), (True, None, [False, False], 1)],
)
async def test_a_copy_states_its_origin(node, is_witness, configuration, applied, version):
    """The caller trusts a body without a record only if its entry was applied in its history."""
    node.replica.is_witness = is_witness
    node.configuration = configuration
    response = await node.finder.find(GROUP, [RECENT, UNAPPLIED[0]])
    assert [each.applied for each in response.copies] == applied
    assert [each.configuration_version for each in response.copies] == [version] * 2


@pytest.mark.parametrize(
    ("limit", "value"), [("POSITIONS_MAX", 2), ("FOUND_BYTES_MAX", 2 * BODY_BYTES)]
)
async def test_a_response_is_bounded(node, monkeypatch, limit, value):
    """The remaining positions do not count as searched."""
    monkeypatch.setattr(body_finder, limit, value)
    assert await find(node, *MAIL) == ([FIRST, SECOND], 2)
    assert not node.kept.searches


@pytest.mark.parametrize(
    ("fault", "is_being_repaired", "searched"),
    [("lose", True, 3), ("corrupt", False, 3), ("corrupt", True, 1), ("fail_reads", False, 1)],
)
async def test_a_search_is_incomplete_while_a_body_may_become_readable(
    node, fault, is_being_repaired, searched
):
    """The caller would otherwise give up the body."""
    node.is_being_repaired = is_being_repaired
    getattr(node.store, fault)(SECOND)
    assert await find(node, *MAIL) == ([FIRST, THIRD], searched)


@pytest.mark.parametrize("interruption", ["", "readable", "too many"])
async def test_a_body_that_stays_unreadable_counts_as_absent(node, monkeypatch, interruption):
    """The wait begins again after a successful read, or when too many bodies are waiting."""
    time = ManualTime(monkeypatch, body_finder)
    node.store.fail_reads(FIRST)
    assert await find(node, FIRST) == ([], 0)
    time.now_s += UNREADABLE_S_MAX
    assert await find(node, FIRST) == ([], 0)
    if interruption == "readable":
        node.store.read_errors.clear()
        assert await find(node, FIRST) == ([FIRST], 1)
        node.store.fail_reads(FIRST)
    if interruption == "too many":
        monkeypatch.setattr(body_finder, "FAILING_MAX", 1)
    time.now_s += 1
    assert await find(node, FIRST) == ([], 0 if interruption else 1)


async def test_kept_stores_are_searched_after_the_replica_has_supplied_its_copies(node):
    """They are slow to open, and the first response does not claim to have searched them."""
    node.store.lose(SECOND, THIRD)
    node.kept.add(THIRD)
    assert await find(node, *MAIL) == ([FIRST], 1)
    assert not node.kept.searches
    assert await find(node, SECOND, THIRD) == ([THIRD], 2)
    assert await find(node, FIRST) == ([FIRST], 1)


async def test_an_incomplete_search_of_any_store_limits_the_response(node):
    """A node without a replica still searches its kept stores."""
    node.kept.add(FIRST)
    node.kept.searched_max = 2
    assert await find(node, *MAIL, group=OTHER) == ([FIRST], 2)
    node.store.lose(*MAIL)
    node.store.fail_reads(SECOND)
    assert await find(node, *MAIL) == ([FIRST], 1)
    assert await find(node, SECOND, THIRD, RECENT) == ([RECENT], 0)
    assert await find(node, FIRST, SECOND, RECENT) == ([RECENT], 0)
    node.kept.is_readable = False
    assert await find(node, FIRST) == ([], 0)

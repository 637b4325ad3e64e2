"""Every log command declares its properties, and an incomplete declaration stops the node."""

import pytest

from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1.command_policy_pb2 import CommandPolicy
from mailraft.node.common.command_policies import POLICIES, check_policy
from mailraft.node.engine.admission import CONTENT_RULES
from mailraft.node.replica.commands import count_messages

ACCEPT = CommandPolicy.FULL_DISK_ACCEPT


@pytest.mark.parametrize(
    ("policy", "problem"),
    [
        ({"cost": "COST_ONE"}, "needs a command_policy"),
        ({"full_disk": ACCEPT}, "needs a command_policy"),
        ({"full_disk": ACCEPT, "cost": "COST_ITEMS"}, "needs `counted`"),
        ({"full_disk": ACCEPT, "cost": "COST_ITEMS", "counted": ["body.x"]}, "field body.x"),
        ({"full_disk": ACCEPT, "cost": "COST_SELECTION"}, "field messages"),
    ],
)
def test_an_incomplete_policy_is_rejected(policy: dict, problem: str) -> None:
    """The error names what the policy lacks."""
    deliver = command_pb2.Command.DESCRIPTOR.fields_by_name["deliver"]
    with pytest.raises(TypeError, match=problem):
        check_policy(deliver, CommandPolicy(**policy))


def test_exactly_the_inspected_commands_have_a_content_rule() -> None:
    """A missing rule would otherwise be noticed only when a disk is full."""
    inspect = CommandPolicy.FULL_DISK_INSPECT
    assert {name for name in POLICIES if POLICIES[name].full_disk == inspect} == set(CONTENT_RULES)


def test_the_properties_that_apply_depends_on_are_those_of_the_releases() -> None:
    """Replicas of different releases must apply a command in the same way."""
    name_scoped = {name for name in POLICIES if POLICIES[name].name_scoped}
    assert name_scoped == {"create_account", "delete_account", "set_alias"}
    foreign = {name for name in POLICIES if POLICIES[name].foreign_accounts}
    assert foreign == {"do_chore", "derive_again"}


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({}, 1),
        ({"append": {"items": [{}, {}], "document_changes": [{}]}}, 3),
        ({"cold": {"move_bodies": {"bodies": [{}, {}]}}}, 2),
        ({"expunge_messages": {"messages": {"uids": {"ranges": [1, 5]}}}}, 5),
        ({"collect_bodies": {}}, 1_000),
        ({"split": {}, "step_messages": 7}, 1),
        ({"split": {"prune": True}, "step_messages": 7}, 7),
    ],
)
def test_the_cost_of_a_command_follows_its_policy(fields: dict, count: int) -> None:
    """Each kind of cost is computed from the declared fields."""
    assert count_messages(command_pb2.Command(**fields)) == count

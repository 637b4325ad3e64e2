"""A split copies every row of a shard, and each side then deletes exactly the foreign accounts."""

from contextlib import closing

import pytest

from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.engine import forks, keys
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.wire.slots import SLOTS, compute_slot
from splitting import MIDDLE, choose_names
from splitting_shards import SplittingShards


@pytest.fixture
def shards(tmp_path):
    """Yield one shard that has all slots."""
    created = SplittingShards(tmp_path)
    with closing(created.engine):
        yield created


def read_account_rows(shards, group):
    """Return the rows of the accounts in a shard."""
    return {key: value for key, value in shards.engine.rows(group) if key < keys.SHARD_ROWS}


def read_generation(store, group, generation):
    """Return the state and the bodies of a replica or a fork."""
    prefix = keys.state_prefix(group, generation)
    return {
        (family, key.removeprefix(prefix)): value
        for family in (keys.STATE, keys.BODY)
        for key, value in store._backend.scan(family, prefix, keys.prefix_end(prefix))
    }


def test_the_accounts_at_each_boundary_survive(shards):
    """The first and the last slot of each shard keep all rows, also in a shard of one slot."""
    for slot in (0, 1, MIDDLE - 1, MIDDLE, MIDDLE + 1, SLOTS - 2, SLOTS - 1):
        [name] = choose_names(1, [slot])
        shards.write(name)
        shards.write(name)
    before = read_account_rows(shards, 1)
    slots = {key: compute_slot(keys.parse_account(key).decode()) for key in before}
    for boundary in (MIDDLE, MIDDLE + 1, 1, SLOTS - 1):
        list(shards.split(boundary))
        for part in shards.map.slots:
            owned = range(part.first_slot, part.last_slot + 1)
            expected = {key: value for key, value in before.items() if slots[key] in owned}
            assert expected
            assert read_account_rows(shards, part.shard) == expected


@pytest.mark.parametrize("steps_before", [0, 8, 1_000])
def test_a_fork_equals_its_parent_row_by_row(shards, monkeypatch, steps_before):
    """Writes and the range deletion of an account reach the fork at any point of the copy."""
    monkeypatch.setattr(forks, "STEP_ROWS", 5)
    store = shards.engine

    def copy(steps):
        for _ in range(steps):
            if not forks.is_complete(store.forks.by_parent[1]):
                store.forks.copy_step(1)

    for name in ("anna", "ben", "carl") * 3:
        shards.write(name)
    next(shards.split(MIDDLE))
    copy(steps_before)
    shards.write("anna", delete=True)
    shards.write("ben")
    shards.write("dora")
    copy(1_000)
    fork = store.forks.by_parent[1]
    parent_rows = read_generation(store, 1, store.generation(1))
    assert read_generation(store, fork.child, fork.generation) == parent_rows


def test_an_archived_tombstone_stays_only_on_its_side(shards):
    """The next account with its name must find it there."""
    names = [*choose_names(1, [0]), *choose_names(1, [SLOTS - 1])]
    for name in names:
        shards.write(name)
        action = {"account_id": name, "archive_tombstone": True}
        shards.execute(1, Command(delete_account=action))
    list(shards.split(MIDDLE))
    for name in names:
        prefix = account_key_prefix(name)
        groups = [each.id for each in shards.map.shards]
        holders = [each for each in groups if tombstones.read(shards.engine.view(each), prefix)]
        assert holders == [shards.find_range(compute_slot(name)).shard]

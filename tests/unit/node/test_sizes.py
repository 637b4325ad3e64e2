"""Tests of how a node counts the bytes of mail in each shard."""

from __future__ import annotations

from dict_view import DictView
from mailraft.internal.v1 import record_pb2
from mailraft.node.admin.sizes import ACCOUNTS_PER_STEP, ShardSizes
from mailraft.node.common.interfaces import Put
from mailraft.node.engine import keys


def shard(*sizes: int) -> DictView:
    """Return a shard view with accounts of the given sizes, each followed by message rows."""
    view = DictView()
    for number, size in enumerate(sizes):
        prefix = keys.account_prefix(number % 7, b"user%d" % number)
        record = record_pb2.AccountRecord(used_bytes=size, kept_bytes=1)
        view.apply([Put(keys.account_record(prefix), record.SerializeToString())])
        view.apply([Put(keys.message_record(prefix, each), b"") for each in range(3)])
    view.apply([Put(keys.tombstone(keys.account_prefix(8, b"gone")), b"")])
    return view


def test_all_accounts_are_counted_in_steps() -> None:
    """A large shard takes several steps to count, and small shards share a step."""
    shards = {0: DictView(), 1: shard(10, 20), 2: shard(*range(2 * ACCOUNTS_PER_STEP)), 7: shard()}
    sizes = ShardSizes(shards.__getitem__)
    sizes.count(dict.fromkeys(shards, 1))
    assert (sizes.get_size(1), sizes.get_size(2)) == (32, 0)
    for _ in range(3):
        sizes.count(dict.fromkeys(shards, 1))
    assert sizes.get_size(2) == sum(range(2 * ACCOUNTS_PER_STEP)) + 2 * ACCOUNTS_PER_STEP


def test_a_long_cycle_is_followed_by_a_pause() -> None:
    """A shard that keeps changing is counted again, but not in every step."""
    shards = {1: shard(*[0] * 100)}
    sizes, seen = ShardSizes(shards.__getitem__), []
    for index in range(7):
        sizes.count({1: index})
        seen.append(sizes.get_size(1))
        shards[1] = shard(0)
    assert (seen[:4], seen[-1]) == ([100] * 4, 1)


def test_shards_come_and_go() -> None:
    """A removed shard is no longer reported, and a size follows changes to its shard."""
    shards = {1: shard(10), 2: shard(20)}
    sizes = ShardSizes(shards.__getitem__)
    sizes.count(dict.fromkeys(shards, 1))
    assert (sizes.get_size(1), sizes.get_size(2)) == (11, 21)
    del shards[1]
    shards[2] = shard(20, 30)
    sizes.count({2: 1})
    assert sizes.get_size(2) == 21, "a shard that has applied nothing is not read again"
    sizes.count({2: 2})
    assert (sizes.get_size(1), sizes.get_size(2)) == (0, 52)
    sizes.count({})
    assert sizes.get_size(2) == 0


def test_foreign_accounts_do_not_count() -> None:
    """A split discards the count, and the next one describes only the shard's own slots."""
    shards = {1: shard(999, 9, 19, 69, 999)}
    sizes = ShardSizes(shards.__getitem__)
    sizes.count(dict.fromkeys(shards, 1))
    assert sizes.set_slots(1, range(1, 4))
    assert sizes.get_distribution(1) is None
    sizes.count(dict.fromkeys(shards, 1))
    assert not sizes.set_slots(1, range(1, 4))
    counted = sizes.get_distribution(1)
    assert counted is not None
    assert (sizes.get_size(1), counted.median_slot, counted.top_account_id) == (100, 3, "user3")

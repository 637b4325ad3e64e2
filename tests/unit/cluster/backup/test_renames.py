"""Tests which shards a backup reads again, so that it lacks no account that was renamed."""

from __future__ import annotations

import pytest

from mailraft.cluster.backup.renames import CLOCK_MARGIN_MS, RenameCheck, ShardDeletions
from mailraft.internal.v1.record_pb2 import AccountTombstone, AliasRecord
from mailraft.node.engine import keys
from mailraft.wire.slots import compute_slot

DELETED_MS = 100_000


@pytest.mark.parametrize("is_archived", [False, True])
def test_only_a_deleted_account_with_one_alias_target_has_a_successor(is_archived):
    """The rows of live accounts, of foreign slots and of other kinds say nothing about renames."""
    names = ("renamed", "list", "live", "foreign")
    prefixes = {each: keys.account_prefix(compute_slot(each), each.encode()) for each in names}
    tombstone = AccountTombstone(deleted_ms=DELETED_MS).SerializeToString()
    deleted = [prefixes[each] for each in ("renamed", "list", "foreign")]
    if is_archived:
        rows = {keys.recent_deletion(DELETED_MS, each): b"" for each in deleted}
    else:
        rows = {keys.tombstone(each): tombstone for each in deleted}
    rows[keys.account_record(prefixes["live"])] = b""
    rows[keys.SHARD_CLOCK] = rows[keys.DERIVATION] = b"\xff"
    for name in names:
        alias = AliasRecord(targets=["ann", "bob"] if name == "list" else ["ann"])
        rows[keys.alias(compute_slot(name), name.encode())] = alias.SerializeToString()
    shard = ShardDeletions(0, {compute_slot(each) for each in names if each != "foreign"})
    shard.add_rows(sorted(rows.items()))
    assert shard.deleted_ms == {"renamed": DELETED_MS, "list": DELETED_MS}
    assert shard.successors == {"renamed": "ann"}


@pytest.mark.parametrize(
    ("successors", "later_ms", "outdated"),
    [
        ({"old": "new"}, CLOCK_MARGIN_MS - 1, {2}),
        ({"old": "new"}, CLOCK_MARGIN_MS, set()),
        ({}, -1, {2, 3}),
        ({}, 0, set()),
    ],
)
def test_a_shard_that_was_read_before_a_deletion_is_read_once_more(successors, later_ms, outdated):
    """Without an alias, the account may have moved to any other shard."""
    shards = {group: ShardDeletions(DELETED_MS + later_ms, ()) for group in (1, 2, 3)}
    shards[1].deleted_ms = {"old": DELETED_MS}
    shards[1].successors = successors
    check = RenameCheck({"new": 2}.__getitem__)
    assert not check.has_renames
    assert (check.find_outdated(shards), check.has_renames) == (outdated, bool(successors))
    assert (check.find_outdated(shards), check.has_renames) == (set(), False)

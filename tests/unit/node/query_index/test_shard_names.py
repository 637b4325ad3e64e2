"""The index of names is correct whatever changes between the steps of its build."""

from __future__ import annotations

import random
import weakref

import pytest

from indexed_node import ACCOUNT, run_indexed_node
from mailraft.accounts.search import ALIAS, TEAM, USER
from mailraft.node.mailstore.splits.ownership import ALL_SLOTS
from mailraft.node.query_index import shard_names, sorted_names
from mailraft.node.query_index.shard_names import ShardNames
from mailraft.wire.name_search import FORWARD_ATTRIBUTE, TEAM_ATTRIBUTE, get_domain, get_sort_key

NAMES = [f"{user}@{domain}.test" for user in ("a", "B", "c", "cc", "d") for domain in "xy"]


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node whose index of names is built in very small steps."""
    monkeypatch.setattr(shard_names, "READ_NAMES_MAX", 2)
    monkeypatch.setattr(shard_names, "SORTED_NAMES_MAX", 2)
    monkeypatch.setattr(sorted_names, "_EXTENDED_BLOCK_NAMES", 3)
    async with run_indexed_node(tmp_path / "node") as node:
        yield node


async def toggle_name(mail, kinds, name, new_kind):
    """Delete a name if `kinds` has it, or else create it. Teams and aliases get a target."""
    old_kind = kinds.pop(name, None)
    if old_kind == ALIAS:
        await mail.delete_alias(name)
    elif old_kind is not None:
        await mail.delete_account(name)
    elif new_kind == ALIAS:
        await mail.set_alias(name, [ACCOUNT])
    else:
        attributes = {TEAM_ATTRIBUTE: "yes", FORWARD_ATTRIBUTE: ACCOUNT} if new_kind == TEAM else {}
        await mail.create_account(name, attributes=attributes)
    if old_kind is None:
        kinds[name] = new_kind


def list_names(index, kind, domains):
    """Return the names of one kind in the order of the index."""
    return [name for each in index.select([kind], domains) for name in each.search("", "")]


async def test_names_change_after_each_step(node):
    """A new build starts before each change, so the changes meet every phase of a build."""
    [replica] = node.server.replicas()
    rng = random.Random(1)
    kinds = {ACCOUNT: USER}
    indexes = []
    checked = 0
    for _ in range(50):
        indexes.append(ShardNames(replica.view, ALL_SLOTS))
        replica.listen(indexes[-1].apply, background=True)
        await toggle_name(node.mail, kinds, rng.choice(NAMES), rng.choice([USER, TEAM, ALIAS]))
        ordered = sorted(kinds, key=get_sort_key)
        for index in indexes:
            if index.read_next():
                continue
            checked += 1
            for kind in (USER, TEAM, ALIAS):
                expected = [each for each in ordered if kinds[each] == kind]
                assert list_names(index, kind, []) == expected
                assert list_names(index, kind, ["x.test"]) == [e for e in expected if "@x" in e]
            holders = index.find_holders([USER, TEAM, ALIAS], ACCOUNT, "")
            assert list(holders) == [each for each in ordered if kinds[each] != USER]
    assert checked > 100


async def test_an_abandoned_build_is_freed_at_once(node):
    """The rows of a replaced state stay on the disk for as long as an index refers to its view."""
    [replica] = node.server.replicas()
    index = ShardNames(replica.view, ALL_SLOTS)
    assert index.read_next()
    reference = weakref.ref(index)
    index.close()
    del index
    assert reference() is None


def test_the_domain_of_unusual_names():
    """An at sign within quotes or at the end begins no domain."""
    names = ["a", "a@", '"a@b"', '"a@b"@C.test', "a@b@c.test"]
    assert [get_domain(each) for each in names] == ["", "", "", "c.test", "c.test"]

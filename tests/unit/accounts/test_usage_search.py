"""Accounts are sorted and filtered by their usage in the same way by the nodes and by a listing."""

from __future__ import annotations

import pytest

from mailraft.accounts import listing, search
from mailraft.client import AsyncClient, errors
from mailraft.node.query_index import usage_ranking
from renamed_site import open_site

ACCOUNTS = {
    "a": (100, {"max_bytes": 1000}),
    "b": (900, {"max_bytes": 1000}),
    "c": (5000, {}),
    "d": (10, {"max_bytes": 1000, "max_messages": 1}),
    "e": (900, {"max_bytes": 1000}),
    "f": (899, {"max_bytes": 1000}),
}


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client of a store in which each of the accounts has one message."""
    monkeypatch.setattr(usage_ranking, "STEP_NAMES_MAX", 2)
    async with open_site(tmp_path, monkeypatch) as site:
        for name, (size_bytes, quota) in ACCOUNTS.items():
            await site.client.create_account(name, **quota)
            await site.client.append(name, [b"\r\n".ljust(size_bytes, b"x")])
        yield site.client


def join_names(accounts):
    """Return the one-letter names of some accounts as a word."""
    return "".join(each.account_id for each in accounts)


@pytest.mark.parametrize(
    ("order", "min_percent", "expected"),
    [("size", 0, "cbefad"), ("fullness", 0, "dbefac"), ("name", 90, "bde"), ("size", 100, "d")],
)
async def test_order_and_filter(client, order, min_percent, expected):
    """A page can end between two accounts with the same usage."""
    usage = search.UsageSelection(order, min_percent)
    page = await search.search_accounts(client, usage=usage, limit=2)
    found = join_names(page.items)
    while page.next_after:
        page = await search.search_accounts(client, usage=usage, limit=2, after=page.next_after)
        found += join_names(page.items)
    assert found == expected
    assert join_names(await listing.list_accounts(client, usage=usage)) == expected
    assert join_names(await listing.list_accounts(client, usage=usage, limit=2)) == expected[:2]


async def test_a_limit_applies_after_the_pattern(client):
    """The largest accounts do not match, so the first page of the nodes is not enough."""
    usage = search.UsageSelection("size")
    assert join_names(await listing.list_accounts(client, "[af]", usage=usage, limit=1)) == "f"


async def test_a_node_that_ignores_the_usage_is_noticed(client, monkeypatch):
    """The names that a node of 0.6.0 returns are not taken for the fullest accounts."""
    search_names = AsyncClient.search_names

    async def ignore_usage(self, shard, **arguments):
        return await search_names(self, shard, **arguments | {"usage": None})

    monkeypatch.setattr(AsyncClient, "search_names", ignore_usage)
    usage = search.UsageSelection("fullness", 90)
    with pytest.raises(errors.FeatureNotEnabledError):
        await search.search_accounts(client, usage=usage)
    assert join_names(await listing.list_accounts(client, usage=usage)) == "dbe"

"""The sender addresses of a user with many aliases, which must be found within a time limit."""

import asyncio
from unittest import mock

import pytest

from mailraft.accounts import search
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.logins import profile
from mailraft.client import errors
from mailraft.wire.server.account_scope import ALL
from site_builder import InProcessSite

ANNA = "anna@example.org"
ALIASES = [f"alias{number}@example.org" for number in range(5)]
NESTED = "nested@example.org"


@pytest.fixture
async def store(tmp_path, monkeypatch):
    """Yield a client of a cluster whose user has some aliases, and an alias of two of them."""
    monkeypatch.setattr(profile, "STEP_TIMEOUT_S", 60.0)
    async with InProcessSite(tmp_path) as site:
        client = site.connect()
        await client.create_account(ANNA)
        await asyncio.gather(*(client.set_alias(each, [ANNA]) for each in ALIASES))
        await client.set_alias(NESTED, ALIASES[-2:])
        yield client


async def read_profile(store, resolver=None):
    """Return the user's sender addresses, and whether some may be missing."""
    resolver = resolver or AddressResolver(store, ())
    reader = profile.ProfileReader(store, store, resolver, mock.AsyncMock(return_value=[]), ALL)
    account = await store.get_account(ANNA)
    user = await reader.read(ANNA, account.incarnation)
    return [each.email for each in user.sender_addresses], user.incomplete


def intercept(function, before):
    """Return a function that first awaits `before` with the name that it is asked about."""

    async def call(*arguments, **options):
        await before(next(each for each in arguments if isinstance(each, str)))
        return await function(*arguments, **options)

    return call


async def test_aliases_are_examined_at_once(store, monkeypatch):
    """No lookup for an alias ends here before those for all others have begun."""
    barrier = asyncio.Barrier(len(ALIASES))

    async def meet(name):
        if name in ALIASES:
            await barrier.wait()

    resolver = AddressResolver(store, ())
    resolver.find_senders = intercept(resolver.find_senders, meet)
    monkeypatch.setattr(profile, "find_holders", intercept(profile.find_holders, meet))
    assert await read_profile(store, resolver) == ([ANNA, *ALIASES, NESTED], False)


async def test_the_size_of_the_batches_does_not_change_the_result(store, monkeypatch):
    """The two targets of the nested alias are in different batches."""
    monkeypatch.setattr(profile, "CONCURRENT_NAMES_MAX", 2)
    assert await read_profile(store) == ([ANNA, *ALIASES, NESTED], False)


async def test_an_unavailable_address_does_not_cost_the_others(store):
    """The profile says that it is incomplete."""

    async def fail(name):
        if name == ALIASES[0]:
            raise errors.UnavailableError("the shard has no leader")

    resolver = AddressResolver(store, ())
    resolver.find_senders = intercept(resolver.find_senders, fail)
    assert await read_profile(store, resolver) == ([ANNA, *ALIASES[1:], NESTED], True)


async def test_a_failed_lookup_does_not_cost_the_other_nested_aliases(store, monkeypatch):
    """The nested alias has its targets in the same batch as the alias that fails."""

    async def fail(name):
        if name == ALIASES[0]:
            raise errors.UnavailableError("the shard has no leader")

    monkeypatch.setattr(profile, "find_holders", intercept(profile.find_holders, fail))
    assert await read_profile(store) == ([ANNA, *ALIASES, NESTED], True)


async def test_few_searches_of_all_shards_run_at_once(store, monkeypatch):
    """Without target pointers, as during an upgrade, one login could otherwise fill the nodes."""
    running = set()
    counts = []
    find_holders = search.find_holders

    async def count_searches(client, user, domains):
        running.add(user)
        counts.append(len(running))
        holders = await find_holders(client, user, domains)
        running.remove(user)
        return holders

    resolver = AddressResolver(store, ())
    resolver.pointers.list_holders = mock.AsyncMock(return_value=None)
    monkeypatch.setattr(search, "find_holders", count_searches)
    assert await read_profile(store, resolver) == ([ANNA, *ALIASES, NESTED], False)
    assert max(counts) == profile.CONCURRENT_SEARCHES_MAX < len(ALIASES)


async def test_a_timeout_keeps_the_addresses_that_were_checked(store):
    """The time limit expires here while only the first alias is still being checked."""
    timeouts = []
    create_timeout = asyncio.timeout

    def record_timeout(delay_s):
        timeout = create_timeout(delay_s)
        if delay_s == profile.STEP_TIMEOUT_S:
            timeouts.append(timeout)
        return timeout

    async def find_senders(address, _list_delegates, **_options):
        if address == ALIASES[0]:
            timeouts[0].reschedule(0)
            await asyncio.Event().wait()
        return [ANNA]

    resolver = AddressResolver(store, ())
    resolver.find_senders = find_senders
    with mock.patch.object(asyncio, "timeout", record_timeout):
        assert await read_profile(store, resolver) == ([ANNA, *ALIASES[1:]], True)


@pytest.mark.parametrize(("count", "is_incomplete"), [(1, True), (3, True), (6, True), (7, False)])
async def test_the_list_ends_at_its_limit(store, monkeypatch, count, is_incomplete):
    """It is incomplete only if an address is missing."""
    monkeypatch.setattr(profile, "ADDRESSES_MAX", count)
    assert await read_profile(store) == ([ANNA, *ALIASES, NESTED][:count], is_incomplete)

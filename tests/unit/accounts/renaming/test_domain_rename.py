"""Tests of a domain rename that is killed, repeated, abandoned or overtaken."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

from mailraft.accounts.addresses import rename_guard
from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.copy.live_source import LiveSource
from mailraft.accounts.renaming import domains, intents
from mailraft.accounts.renaming.domains import abandon_domain_rename, rename_domain
from mailraft.accounts.renaming.intents import RenameConflictError, Stage, list_unfinished
from mailraft.common.errors import ClusterError
from mailraft.wire import errors
from renamed_site import DOMAINS, open_site, run_intercepted, run_until_killed, run_with_writes

OLD, NEW, THIRD = DOMAINS
EXTERNAL = "someone@external.example"
NAME_CHANGES = {
    f"{each}Request" for each in ("CreateAccount", "DeleteAccount", "SetAlias", "DeleteAlias")
}
# These are the local parts of the domain, with the users who receive their mail.
OWNERS = {
    "ann": ["ann", EXTERNAL],
    "DAN+tag": ["dan"],
    "dan+board": ["Boss"],
    "boss": ["Boss"],
    "team": ["dan", "Boss"],
    "eve": ["eve", EXTERNAL],
}


@pytest.fixture(autouse=True)
def skip_waiting(monkeypatch):
    """Remove the waits for the caches of gateways, together with the cache of intents."""
    monkeypatch.setattr(rename_guard, "DOMAIN_INTENT_MAX_AGE_S", 0)
    monkeypatch.setattr(domains, "DOMAIN_INTENT_MAX_AGE_S", 0)
    monkeypatch.setattr(intents, "INDEX_MAX_AGE_S", 0)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Yield an empty site at the current feature level."""
    async with open_site(tmp_path, monkeypatch) as opened:
        yield opened


async def populate(site, final=NEW):
    """Create every kind of name in the old domain. The accounts must end up in `final`."""
    await site.add(f"ann@{OLD}", f"ann@{final}", 1, attributes={FORWARD_ATTRIBUTE: EXTERNAL})
    for user in ("Boss", "dan"):
        await site.add(f"{user}@{OLD}", f"{user}@{final}", 1)
    await site.add("dan")  # This is another person.
    await site.add("eve")
    for name, targets in {
        "": [f"Boss@{OLD}"],
        "dan+board": ["Boss"],
        "team": [f"dan@{OLD}", f"boss@{OLD}"],
        "eve": [f"eve@{OLD}", EXTERNAL],
    }.items():
        await site.client.set_alias(f"{name}@{OLD}", targets)


async def send_to_all(site, *names, final=NEW, queue=False):
    """Send a mail to every address in the given domains."""
    # The rate limit on listings would let the index of names fall behind without the waits.
    site.resolver = AddressResolver(site.client, DOMAINS)
    for domain, (user, owners) in itertools.product(names, OWNERS.items()):
        accounts = [each if each in (EXTERNAL, "eve") else f"{each}@{final}" for each in owners]
        await site.send(f"{user}@{domain}", *accounts, queue=queue)


async def check_all(site):
    """Assert that every address is deferred, or resolves to the accounts of its owners."""
    resolver = AddressResolver(site.client, DOMAINS)
    for (user, owners), domain in itertools.product(
        (*OWNERS.items(), ("nobody", ["Boss"])), (OLD, NEW)
    ):
        address = f"{user}@{domain}"
        with suppress(rename_guard.AddressMovingError):
            found = [each.account_id for each in await resolver.find_destinations(address)]
            assert "dan" not in found, address
            assert {each.partition("@")[0] for each in found} == {*owners} - {EXTERNAL}, address


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("level", [4, 5])
async def test_mail_reaches_its_owner_at_every_step(tmp_path, monkeypatch, level):
    """From the first write on, no mail bounces or reaches the catch-all or another person."""
    monkeypatch.setattr(domains, "CONCURRENT_NAMES_MAX", 1)
    async with open_site(tmp_path, monkeypatch, level) as site:
        await populate(site)

        numbers = itertools.count()

        async def probe(request):
            if type(request).__name__ in NAME_CHANGES:
                if number := next(numbers):
                    await check_all(site)
                if number % 6 == 0:
                    await send_to_all(site, OLD, *[NEW] * (number > 0), queue=True)

        await run_intercepted(rename_domain(site.client, OLD, NEW), probe)
        await check_all(site)
        await site.verify()


@pytest.mark.slow
async def test_a_rename_resumes_after_timeouts(site, monkeypatch):
    """The command finishes although the responses to some writes are lost."""
    await populate(site)
    pending = {"create_account", "delete_account", "delete_alias"}

    def lose_first_response(name):
        write = getattr(site.client, name)

        async def call(*arguments, **options):
            response = await write(*arguments, **options)
            if name in pending:
                pending.remove(name)
                raise errors.CommitUnknownError("no response")
            return response

        monkeypatch.setattr(site.client, name, call)

    for name in pending:
        lose_first_response(name)
    monkeypatch.setattr(domains, "RESUME_DELAY_S", 0)
    await rename_domain(site.client, OLD, NEW)
    assert not pending
    assert not await list_unfinished(site.client)
    await send_to_all(site, OLD, NEW)
    await site.verify()


@pytest.mark.slow
async def test_a_killed_rename_resumes(site):
    """Each run is killed later than the previous one, and mail arrives in between."""
    await populate(site)
    for writes in (2**each for each in itertools.count()):
        if await run_until_killed(rename_domain(site.client, OLD, NEW), writes):
            break
        assert await list_unfinished(site.client) == [("domain", OLD, NEW, Stage.COPYING)]
        await send_to_all(site, OLD, NEW)
    assert writes > 10
    await site.verify()


@pytest.mark.slow
@pytest.mark.parametrize("pause", [1, 9, 13, 40])
async def test_a_suspended_run_does_no_harm(site, monkeypatch, pause):
    """A run that continues after another one has finished loses no alias and no mail."""
    monkeypatch.setattr(domains, "CONCURRENT_NAMES_MAX", 1)
    await populate(site)

    async def overtake(number):
        if number == pause:
            await rename_domain(site.client, OLD, NEW)

    with suppress(ClusterError, errors.MailraftError):
        await run_with_writes(rename_domain(site.client, OLD, NEW), overtake)
    await send_to_all(site, OLD, NEW)
    await site.verify()


@pytest.mark.slow
async def test_old_addresses_stay_login_names(site):
    """Users who forward mail keep their addresses through two renames, and through one back."""
    await populate(site, OLD)
    for old, new in ((OLD, NEW), (NEW, THIRD), (THIRD, OLD)):
        await rename_domain(site.client, old, new)
        for domain in {OLD, old, new}:
            assert await site.resolver.find_login_account(f"ann@{domain}") == f"ann@{new}"
            assert await site.resolver.find_login_account(f"eve@{domain}") == "eve"
    await send_to_all(site, *DOMAINS, final=OLD)
    await site.send(f"nobody@{NEW}", f"Boss@{OLD}")
    await site.verify()


@pytest.mark.slow
@pytest.mark.parametrize("writes", [1, 12, 30])
async def test_an_abandoned_rename_leaves_all_addresses_working(site, writes):
    """Nothing is deferred afterwards, and the rename can still be made later."""
    await populate(site)
    assert not await run_until_killed(rename_domain(site.client, OLD, NEW), writes)
    with pytest.raises(RenameConflictError, match="unfinished"):
        await rename_domain(site.client, OLD, THIRD)
    await send_to_all(site, OLD, NEW, queue=True)
    await abandon_domain_rename(site.client, OLD, NEW)
    assert await list_unfinished(site.client) == []
    await send_to_all(site, OLD)
    await rename_domain(site.client, OLD, NEW)
    await site.verify()


async def test_an_account_that_is_created_meanwhile_moves_too(site):
    """The rename ends only when the old domain has no account left."""
    await site.add(f"ann@{OLD}")

    async def create(number):
        if number == 5:
            await site.add(f"late@{OLD}", f"late@{NEW}", 1)

    result = await run_with_writes(rename_domain(site.client, OLD, NEW), create)
    assert [*result.accounts.values()] == [f"ann@{NEW}", f"late@{NEW}"]
    await site.verify()


async def test_a_lookup_that_spans_a_whole_rename_finds_the_owner(site):
    """The address does not exist at the first read, and the intent is gone at the next."""
    await site.add(f"ann@{OLD}")
    await site.client.set_alias(f"@{NEW}", ["boss"])
    await site.add("boss")
    pending = [rename_domain(site.client, OLD, NEW)]

    async def rename(request):
        if getattr(request, "account_id", "") == "ann" and pending:
            await pending.pop()

    found = await run_intercepted(site.resolver.find_destinations(f"ann@{NEW}"), rename)
    assert found == ((f"ann@{NEW}", ""),)


@pytest.mark.slow
async def test_the_number_of_listings_does_not_depend_on_the_accounts(site):
    """A listing of all names for each account would make the cost quadratic."""
    listings = Counter()
    for domain, accounts in (("a.test", 2), ("b.test", 10)):
        for number in range(accounts):
            await site.add(f"user{number}@{domain}")

        async def count(request, domain=domain):
            listings[domain] += type(request).__name__ == "ListAccountsRequest"

        await run_intercepted(rename_domain(site.client, domain, f"new.{domain}"), count)
    assert listings["a.test"] == listings["b.test"] > 0


@pytest.mark.slow
async def test_a_lost_body_is_named_and_stops_only_its_account(site, monkeypatch):
    """The other accounts move, and the rename can be finished once the body is repaired."""
    monkeypatch.setattr(domains, "CONCURRENT_NAMES_MAX", 1)
    monkeypatch.setattr(LiveSource, "read_small_bodies", AsyncMock(return_value={}))
    for user in ("ann", "bob"):
        await site.add(f"{user}@{OLD}", f"{user}@{NEW}", 1)
    damaged = []

    async def lose_first_body(request):
        if type(request).__name__ == "GetBlobRequest" and not damaged:
            damaged.append(request)
            raise errors.BlobCorruptError

    with pytest.raises(errors.BlobCorruptError) as caught:
        await run_intercepted(rename_domain(site.client, OLD, NEW), lose_first_body)
    [lost] = damaged
    assert f"message {lost.message_id} of {lost.account_id}" in caught.value.message
    names = [each.account_id async for each in site.client.list_accounts()]
    assert [each for each in names if each.endswith(OLD)] == [lost.account_id]
    await rename_domain(site.client, OLD, NEW)
    await site.verify()

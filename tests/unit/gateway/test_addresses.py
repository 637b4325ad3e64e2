"""Tests that the gateway resolves addresses and aliases as Postfix's virtual(5) does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from listeners import run_listener
from mailraft.accounts.addresses import name_index
from mailraft.accounts.addresses.resolver import (
    AddressResolver,
    AliasLoopError,
    ExternalTargetError,
)
from mailraft.accounts.aliases import table as alias_table
from mailraft.client import AsyncClient, errors
from mailraft.gateway.postfix.maps import SocketmapServer
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.feature_levels import LEVEL, NAME_POINTERS

DOMAINS = ["example.org", "example.net", "bücher.example"]


@pytest.fixture
async def store(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node that has the accounts alice and bob."""
    async with AsyncClient(node, insecure=True) as client:
        await client.create_account("bob")
        yield client


async def query(addresses: AddressResolver, request: bytes) -> str:
    """Send one socketmap request and return the reply."""
    async with run_listener(SocketmapServer(addresses).serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"%d:%s," % (len(request), request))
        length = int((await reader.readuntil(b":"))[:-1])
        reply = await reader.readexactly(length)
        writer.close()
    return reply.decode()


@pytest.mark.parametrize(
    "spellings",
    [
        ("hugo@example.org", "HUGO@Example.ORG", '"Hugo"@example.org', '"h\\ugo"@example.org'),
        ("a@xn--bcher-kva.example", "a@BÜCHER.example", "a@XN--BCHER-KVA.example"),
        ("jörg", "JÖRG", "jo\u0308rg"),
    ],
)
def test_spellings_fold_to_one_name(spellings: tuple[str, ...]) -> None:
    """Addresses that differ in case, quoting, normalization or domain encoding compare equal."""
    assert {fold(each) for each in spellings} == {spellings[0]}


@pytest.mark.parametrize("node", [NAME_POINTERS - 1], indirect=True)
async def test_a_failed_listing_defers_unknown_recipients(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the name index cannot be refreshed, an unknown address is a temporary failure.

    The index may lack an account that was created since the last listing.
    """

    def fail(**_: object) -> None:
        raise errors.UnavailableError("a shard has no leader")

    addresses = AddressResolver(store, DOMAINS)
    assert not await addresses.is_known("hugo@example.org")
    await store.create_account("Hugo")
    with monkeypatch.context() as patch:
        patch.setattr(store, "list_accounts", fail)
        for lookup in (addresses.find_destinations, addresses.is_known):
            with pytest.raises(errors.UnavailableError):
                await lookup("hugo@example.org")
    assert await addresses.is_known("hugo@example.org")


@pytest.mark.parametrize("local_part", ["a b", "a,b", 'a"b', "a\\b", "a@b", "a..b", "<a>", '"a"'])
def test_quoting_is_reversible(local_part: str) -> None:
    """A local part with special characters is quoted, and parses back to the same address."""
    address = MailAddress(local_part, "example.org")
    assert address.to_quoted().startswith('"')
    assert MailAddress.parse(address.to_quoted()) == address


async def test_a_certificate_that_is_limited_to_one_domain(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Aliases work with a client certificate that is limited to the accounts of one domain.

    They can have external targets, and their members can log in and send mail as the alias.
    """
    carol, get_account = "carol@example.org", store.get_account
    await store.create_account(carol)

    async def limited_get_account(name: str, **options: object) -> object:
        if not name.endswith("@example.org"):
            raise errors.AccountNotAllowedError("the certificate is limited to other accounts")
        return await get_account(name, **options)

    monkeypatch.setattr(store, "get_account", limited_get_account)
    await alias_table.set_alias(store, "info@example.org", [carol])
    await alias_table.set_alias(store, carol, [carol, "c@example.com"])
    addresses = AddressResolver(store, ["example.org"])
    assert await addresses.expand_alias(carol) == [carol, "c@example.com"]
    assert await addresses.find_login_account(carol) == carol
    assert await addresses.find_senders("info@example.org") == [carol]


@pytest.mark.slow
async def test_forward_and_keep_a_copy(store: AsyncClient) -> None:
    """An alias that forwards and keeps a copy reaches each target through Postfix or LMTP, not
    both.

    The user can still log in and send mail with the address.
    """
    addresses = AddressResolver(store, DOMAINS)
    for own in ("alice", "Alice@example.org"):
        await store.set_alias("alice@example.org", [own, "bob", "a@example.com"])
        tagged = "alice+x@example.org"
        assert await addresses.expand_alias(tagged) == [tagged, "a+x@example.com"]
        assert await addresses.find_destinations(tagged) == (("alice", "x"), ("bob", "x"))
        assert await addresses.find_login_account("alice@example.org") == "alice"
    await store.set_alias("bob@example.org", ["bob", "alice@example.org"])
    assert set(await addresses.find_destinations("bob@example.org")) == {("alice", ""), ("bob", "")}
    await store.set_alias("alice@example.org", ["a@example.com"])
    with pytest.raises(ExternalTargetError):
        await addresses.find_destinations("alice@example.org")
    assert await addresses.find_login_account("alice@example.org") == "alice"
    assert await addresses.find_senders("alice@example.org") == ["alice"]


async def test_an_account_named_by_its_address_can_forward(store: AsyncClient) -> None:
    """An account's forwarding is listed and deleted like an alias, and is deleted with the
    account.
    """
    addresses, dora = AddressResolver(store, DOMAINS), "dora@example.org"
    targets = [dora, "d@example.com"]
    await store.create_account(dora, attributes={"team": "sales"})
    with pytest.raises(errors.AccountExistsError):
        await alias_table.set_alias(store, dora, targets[1:])
    await alias_table.set_alias(store, dora, targets)
    assert await addresses.expand_alias(dora) == targets
    assert await addresses.find_destinations(dora) == ((dora, ""),)
    assert await alias_table.list_aliases(store) == [(dora, targets)]
    assert await alias_table.delete_alias(store, dora) == (dora, targets)
    assert dict((await store.get_account(dora)).attributes) == {"team": "sales"}
    await alias_table.set_alias(store, dora, targets)
    await store.delete_account(dora)
    await store.create_account(dora)
    assert await addresses.expand_alias(dora) == []


async def test_a_bare_target_never_reaches_another_account(store: AsyncClient) -> None:
    """The alias target `bob` reaches the account `bob`, even if `bob@example.net` is another
    account.
    """
    await store.create_account("bob@example.net")
    await store.set_alias("sales@example.net", ["bob", "s@example.com"])
    targets = await AddressResolver(store, DOMAINS).expand_alias("sales@example.net")
    assert targets == ["bob@example.org", "s@example.com"]
    addresses = AddressResolver(store, ["example.net"])
    assert await addresses.expand_alias("sales@example.net") == [
        "sales@example.net",
        "s@example.com",
    ]
    assert await addresses.find_destinations("sales@example.net") == (("bob", ""),)


@pytest.mark.parametrize("node", [NAME_POINTERS - 1, LEVEL], indirect=True)
async def test_names_match_in_any_spelling(store: AsyncClient) -> None:
    """Addresses match accounts and aliases in any letter case.

    A new name is found immediately, a deleted name is not found, and the oldest spelling has
    priority.
    """
    addresses = AddressResolver(store, DOMAINS)
    assert await addresses.find_destinations("hugo@example.org") == ()
    await store.create_account("Hugo")
    await store.set_alias("Info@Bücher.example", ["hugo"])
    await store.create_account("HUGO")
    for each in ("hugo@example.org", "hUGO+@xn--bcher-kva.example", "info@xn--bcher-kva.example"):
        assert await addresses.find_destinations(each) == (("Hugo", ""),)
    assert await addresses.find_login_account("HUGO") == "HUGO"
    await store.delete_account("Hugo")
    await store.delete_account("HUGO")
    assert await addresses.find_destinations("hugo@example.org") == ()


async def test_unknown_addresses_cannot_force_unlimited_listings(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name index stops listing names when its rate limit is reached, and resumes later."""
    monkeypatch.setattr(name_index, "BURST_NAMES", 2 * name_index.SCAN_OVERHEAD_NAMES)
    now_s = 0.0
    index = name_index.NameIndex(store, lambda: now_s)
    for _ in range(3):
        await index.refresh()
    await store.create_account("Hugo")
    await index.refresh()
    assert index.get_spellings("hugo") == []
    now_s += 1
    await index.refresh()
    assert index.get_spellings("hugo") == ["Hugo"]


async def test_a_catch_all_affects_delivery_only(store: AsyncClient) -> None:
    """A catch-all is neither a login name nor a sender address, even through another alias."""
    await store.set_alias("@example.org", ["bob"])
    await store.set_alias("@example.net", ["@example.com"])
    await store.set_alias("old@example.org", ["gone@example.org"])
    addresses = AddressResolver(store, DOMAINS)
    for each in ("whoever+x@example.org", "old@example.org"):
        assert await addresses.find_destinations(each) == (("bob", ""),)
        assert await addresses.find_login_account(each) == ""
        assert await addresses.find_senders(each) == []
    assert await addresses.find_login_account("@example.org") == ""
    assert await addresses.expand_alias("x+y@example.net") == ["x+y@example.com"]


async def test_broken_aliases(store: AsyncClient) -> None:
    """An alias loop is an error, and an alias without an existing target is an unknown user."""
    await store.set_alias("a", ["b"])
    await store.set_alias("b", ["a+x", "bob"])
    await store.set_alias("typo@example.org", ["alcie"])
    addresses = AddressResolver(store, DOMAINS)
    with pytest.raises(AliasLoopError):
        await addresses.find_destinations("a@example.org")
    assert await addresses.find_login_account("a") == ""
    assert not await addresses.is_known("typo@example.org")
    assert await addresses.expand_alias("typo@example.org") == []


async def test_names_remain_single_values_in_socketmap_replies(store: AsyncClient) -> None:
    """Special characters in a name cannot add a recipient, an owner or a line to a socketmap reply.

    No reply exceeds Postfix's size limit.
    """
    await store.create_account("x, bob")
    await store.set_alias("odd", ["x, bob"])
    await store.set_alias("line", ["a\nb@example.com"])
    await store.set_alias("domain", ["a@example.com, bob"])
    addresses = AddressResolver(store, DOMAINS)
    assert await query(addresses, b"aliases odd@example.org") == 'OK "x, bob"@example.org'
    assert await query(addresses, b"senders odd@example.org") == "OK x%2C%20bob"
    for name in (b"line", b"domain"):
        assert (await query(addresses, b"aliases %s@example.org" % name)).startswith("TEMP an ")
    for key in (b"bob+\n@example.org", b"bob+\xff@example.org"):
        assert await query(addresses, b"mailboxes " + key) == "NOTFOUND "
    assert (await query(addresses, b"a\n\xff b")).isprintable()
    await store.set_alias("large", [f"{number:0500}@example.com" for number in range(200)])
    assert (await query(addresses, b"aliases large@example.org")).startswith("TEMP the result")


@pytest.mark.slow
async def test_targets_are_checked_when_they_are_set(store: AsyncClient) -> None:
    """Setting an alias rejects unknown targets, loops and malformed addresses, and stores
    nothing.
    """
    await alias_table.set_alias(store, "@example.org", ["bob"])
    await alias_table.set_alias(store, "team@example.org", ["Alice+x", "t@example.com"])
    await alias_table.set_alias(store, "all@example.org", ["team", "bob@example.org"])
    await alias_table.set_alias(store, "bob@example.org", ["bob@example.org", "b@example.com"])
    before = await alias_table.list_aliases(store)
    for target in (
        *("alcie", "alcie@example.org", "all@example.org", "TEAM@example.org"),
        *("a@example.com,b@example.com", "a@example.com b", "a\nb@example.com", ""),
    ):
        with pytest.raises(alias_table.InvalidAliasError):
            await alias_table.set_alias(store, "team@example.org", [target])
    assert await alias_table.list_aliases(store) == before
    name = await alias_table.set_alias(store, "Team@example.org", ["later"], force=True)
    assert name == "team@example.org"


@pytest.mark.parametrize("node", [NAME_POINTERS - 1], indirect=True)
async def test_a_long_list_is_returned_without_looking_up_its_members(
    store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A Postfix lookup of a long alias does not read each member from the store.

    Postfix makes several lookups for each message, and waits for each reply.
    """
    members, get_account, names = [f"u{n}@example.com" for n in range(100)], store.get_account, []
    await store.set_alias("all@example.org", members)

    async def counting_get_account(name: str, **options: object) -> object:
        names.append(name)
        return await get_account(name, **options)

    monkeypatch.setattr(store, "get_account", counting_get_account)
    assert await AddressResolver(store, DOMAINS).expand_alias("all@example.org") == members
    assert names == ["all@example.org"]


async def test_an_unused_name_costs_no_alias_lookup(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """GetAlias is called only for a name that GetAccount has reported to be an alias."""
    async with AsyncClient(node, insecure=True) as client:
        await client.set_alias("info@example.org", ["alice"])
        names, get_alias = [], client.get_alias

        async def record_lookup(name: str) -> object:
            names.append(name)
            return await get_alias(name)

        monkeypatch.setattr(client, "get_alias", record_lookup)
        resolver = AddressResolver(client, ["example.org"])
        for address in ("alice@example.org", "info@example.org"):
            assert [each.account_id for each in await resolver.resolve(address)] == ["alice"]
    assert names == ["info@example.org"]

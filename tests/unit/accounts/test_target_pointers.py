"""Tests that target pointers give a login the same sender addresses as a search of all shards."""

from __future__ import annotations

import random
from unittest import mock

import grpc
import pytest

from mailraft.accounts import search
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.aliases import holders
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.table import AddressOverrides, DomainTable
from mailraft.accounts.logins import profile
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.internal.v1 import backup_service_pb2, backup_service_pb2_grpc
from mailraft.node.services.accounts import name_lookup
from mailraft.node.services.names import service
from mailraft.node.services.names.pointers import NamePointers
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.v1 import cluster_pb2
from mailraft.v1.login_pb2 import HolderQuery
from mailraft.wire import feature_levels, target_pointers
from mailraft.wire.name_search import FORWARD_ATTRIBUTE
from mailraft.wire.server.account_scope import ALL
from site_builder import InProcessSite

ANNA = "anna@example.org"
BEN = "ben@example.org"
INFO = "info@example.org"
FORWARD = {FORWARD_ATTRIBUTE: ANNA}
# Each of these writes gives one name the target ANNA.
WRITES = {
    "alias": (INFO, lambda store: store.set_alias(INFO, [ANNA])),
    "creation": (INFO, lambda store: store.create_account(INFO, attributes=FORWARD)),
    "update": (BEN, lambda store: store.update_account(BEN, attributes=FORWARD)),
    "deletion": (BEN, lambda store: store.delete_account(BEN, alias_target=ANNA)),
}


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Yield a cluster with two users, whose upgrade has not been finalized."""
    monkeypatch.setattr(profile, "STEP_TIMEOUT_S", 60.0)
    level = feature_levels.TARGET_POINTERS - 1
    async with InProcessSite(tmp_path, shards=3, feature_level=level) as running:
        await run_round(running)
        for name in (ANNA, BEN):
            await running.connect().create_account(name)
        yield running


@pytest.fixture
async def store(site):
    """Return a client of the cluster after its upgrade."""
    finalize(site)
    await run_round(site)
    return site.connect()


def finalize(site):
    """Install a new cluster map, which has the current feature level."""
    site.map = cluster_pb2.ClusterMap.FromString(site.map.SerializeToString())
    site.map.epoch += 1
    site.map.feature_level = feature_levels.LEVEL
    site.running[1].cluster.install(site.map)


async def run_round(site):
    """Store the pointers for all existing names and targets."""
    await site.running[1].name_pointers.run_round()


async def list_senders(store, name=ANNA, domains=(), *, searches=False):
    """Return the sender addresses of a user, and assert whether that has searched all shards."""
    resolver = AddressResolver(store, domains)
    reader = profile.ProfileReader(store, store, resolver, mock.AsyncMock(return_value=[]), ALL)
    account = await store.get_account(name)
    with mock.patch.object(search, "find_holders", wraps=search.find_holders) as find_holders:
        user = await reader.read(name, account.incarnation)
    assert not user.incomplete
    assert find_holders.called == searches
    return [each.email for each in user.sender_addresses]


@pytest.mark.parametrize("kind", WRITES)
async def test_an_older_target_is_found_throughout_an_upgrade(site, kind):
    """Logins search until the round has ended, and deliveries keep using the name pointers."""
    holder, write = WRITES[kind]
    store = site.connect()
    await write(store)
    assert await list_senders(store, searches=True) == [ANNA, holder]
    finalize(site)
    assert (await store.look_up_name("anna")).complete
    assert await list_senders(store, searches=True) == [ANNA, holder]
    await run_round(site)
    assert await list_senders(store) == [ANNA, holder]


@pytest.mark.parametrize("kind", WRITES)
async def test_a_failure_between_the_two_writes_changes_nothing(store, kind):
    """A pointer without its target adds no address, and the repeated write is found at once."""
    holder, write = WRITES[kind]
    store_pointers = NamePointers._store

    async def store_and_fail(*arguments):
        await store_pointers(*arguments)
        raise errors.BadFieldError("the client does not retry this error")

    with (
        mock.patch.object(NamePointers, "_store", store_and_fail),
        pytest.raises(errors.BadFieldError),
    ):
        await write(store)
    assert await list_senders(store) == [ANNA]
    await write(store)
    assert await list_senders(store) == [ANNA, holder]


@pytest.mark.parametrize("kind", WRITES)
async def test_a_write_that_a_round_overtakes_is_rejected(site, kind):
    """Neither a command that was prepared before the upgrade nor the round stores its pointers."""
    holder, write = WRITES[kind]
    method = "prepare_name" if holder == INFO else "prepare_targets"
    prepare = getattr(NamePointers, method)

    async def prepare_and_upgrade(*arguments):
        number = await prepare(*arguments)
        if site.map.feature_level < feature_levels.LEVEL:
            finalize(site)
            await run_round(site)
        return number

    with (
        mock.patch.object(NamePointers, method, prepare_and_upgrade),
        pytest.raises(errors.OverloadedError, match="retry later"),
    ):
        await write(site.connect())
    await write(site.connect())
    assert await list_senders(site.connect()) == [ANNA, holder]


async def test_a_round_continues_after_a_page_that_is_full_of_pointers(site, monkeypatch):
    """Such a page has few names, but it is not the last page of its shard."""
    monkeypatch.setattr(service, "PAGE_POINTERS", 1)
    store = site.connect()
    # At least one shard stores two of these aliases.
    aliases = [f"info{number}@example.org" for number in range(len(site.map.shards) + 1)]
    for alias in aliases:
        await store.set_alias(alias, [ANNA])
    finalize(site)
    await run_round(site)
    assert await list_senders(store) == [ANNA, *aliases]


async def test_a_forced_recovery_requires_another_round(site, store):
    """Lost pointers are not trusted."""
    await store.set_alias(INFO, [BEN])
    with mock.patch.object(NamePointers, "_store"):
        await store.set_alias(INFO, [ANNA])
    with mock.patch.object(NamePointers, "_count_recoveries", return_value=1):
        finalize(site)
        assert await list_senders(store, searches=True) == [ANNA, INFO]
        await run_round(site)
        assert await list_senders(store) == [ANNA, INFO]


async def test_a_restored_account_has_pointers_for_its_forwarding(site, store):
    """A restore creates accounts with a call of its own, and aliases with SetAlias."""
    request = backup_service_pb2.CreateRestoredRequest(
        account_id=INFO, request_id=request_ids.next(), restore_epoch=7
    )
    request.attributes.add(key=FORWARD_ATTRIBUTE, value=ANNA)
    async with grpc.aio.insecure_channel(site.addresses["node"]) as channel:
        await backup_service_pb2_grpc.BackupServiceStub(channel).CreateRestored(request)
    assert await list_senders(store) == [ANNA, INFO]


async def test_addresses_follow_a_rename_but_not_a_reused_name(store):
    """The pointers that a deleted account leaves behind give its successor no address."""
    new = "smith@example.org"
    await store.set_alias(INFO, [ANNA])
    await rename_account(store, ANNA, new, operator=store)
    assert await list_senders(store, new) == [new, ANNA, INFO]
    await store.delete_account(new)
    await store.create_account(new)
    assert await list_senders(store, new) == [new]


@pytest.mark.parametrize("name", ["dora", "dora@example.org"])
async def test_a_target_in_an_alias_domain_gives_a_sender_address(store, name):
    """An account without a domain is also reached through the alias domains of local domains."""
    records = {"old.example": DomainRecord("old.example", alias_of="example.org")}
    table = DomainTable(AddressOverrides(("example.org",)), records=records)
    await store.create_account(name)
    await store.set_alias(INFO, ["dora@old.example"])
    assert INFO in await list_senders(store, name, table)


async def test_a_list_that_becomes_short_gets_pointers(store):
    """After that, the removal of a member needs no other shard."""
    members = [f"member{number}" for number in range(target_pointers.TARGETS_MAX)]
    await store.set_alias("all", [ANNA, *members])
    assert await list_senders(store) == [ANNA]
    await store.set_alias("all", [ANNA, *members[1:]])
    with mock.patch.object(PointerClient, "write", side_effect=AssertionError):
        await store.set_alias("all", [ANNA])
    assert await list_senders(store) == [ANNA, "all@localhost"]


async def test_the_longest_targets_fit_into_several_writes(store):
    """Each delimiter in a target adds pointers, and a local part can exceed an account ID."""
    user = "ü" * 200 + target_pointers.DELIMITERS
    targets = [f"{user}@{number}.example" for number in range(target_pointers.TARGETS_MAX)]
    await store.set_alias(INFO, targets)
    found = await store.look_up_name("ü" * 127, holders=HolderQuery(delimiters="~"))
    assert found.address_spellings == [INFO]


@pytest.mark.parametrize(
    "limit", [(holders, "OBSOLETE_POINTERS_MAX"), (name_lookup, "HOLDERS_MAX")]
)
async def test_too_many_obsolete_pointers_lead_to_a_search(store, monkeypatch, limit):
    """Discarded aliases neither hide an address nor cost a read each."""
    monkeypatch.setattr(*limit, 2)
    for name in ("a@example.org", "b@example.org"):
        await store.set_alias(name, [ANNA])
        await store.delete_alias(name)
    await store.set_alias(INFO, [ANNA])
    assert await list_senders(store, searches=True) == [ANNA, INFO]


async def test_an_invalid_query_names_its_field(store):
    """The limits bound the number of keys that one call reads."""
    for field, value in (("delimiters", "+a-"), ("domains", [""] * 65), ("domains", ["a" * 2000])):
        with pytest.raises(errors.BadFieldError, match=f"holders.{field}"):
            await store.look_up_name("anna", holders=HolderQuery(**{field: value}))


def test_the_stored_keys_do_not_change():
    """Existing pointers would not be found under other keys."""
    keys = target_pointers.list_stored_keys(INFO, ["Anna+x@Example.org"])
    assert sorted(keys) == [
        ("anna", "T0e1bf0965b086abec1228b44"),
        ("anna", "T10d1eb2a22d9cd0458dbca84"),
        ("anna+x", "T92792a5e468873eb0cb4f2b1"),
        ("anna+x", "Teeb83524c4b30a9cf35bf339"),
    ]


@pytest.mark.slow
async def test_pointers_find_what_an_unrestricted_search_finds(site, monkeypatch):
    """That holds for any spelling of a target, with any delimiter and local domains."""
    monkeypatch.setattr(service, "PAGE_POINTERS", 5)
    rng = random.Random(1)
    store = site.connect()
    names = ["dora", "Anna-Lena@example.org", "jörg@bücher.example", "a b@example.net"]
    for name in names:
        await store.create_account(name)
    users = [
        "anna",
        "ANNA+x-y",
        "anna-lena",
        "anna-lena+x",
        "Dora",
        "dora-x",
        "JÖRG",
        '"a b"',
        "n1",
    ]
    domains = ["", "@Example.org", "@old.example", "@example.net", "@xn--bcher-kva.example"]
    targets = [user + domain for user in users for domain in [*domains, "", ""]]
    rng.shuffle(targets)
    for number, target in enumerate(targets):
        if number == len(targets) // 2:
            finalize(site)
            await run_round(site)
        await store.set_alias(f"n{number}{rng.choice(domains)}", [target])
    records = {"old.example": DomainRecord("old.example", alias_of="example.org")}
    for local, characters in (((), "+"), (("example.org",), "-+")):
        table = DomainTable(
            AddressOverrides(local, RecipientDelimiter(characters)), records=records
        )
        for name in (ANNA, *names):
            with (
                mock.patch.object(NamePointers, "has_all_targets", return_value=False),
                mock.patch.object(holders, "_list_target_domains", return_value=[]),
            ):
                expected = await list_senders(store, name, table, searches=True)
            assert len(expected) > 1
            assert await list_senders(store, name, table) == expected

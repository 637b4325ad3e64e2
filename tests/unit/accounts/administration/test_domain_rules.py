"""The rules for adding, limiting and removing domains, also under concurrent callers."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from mailraft.accounts import search
from mailraft.accounts.administration import (
    accounts,
    aliases,
    domain_limits,
    domain_locks,
    domain_renames,
    domains,
    groups,
    locks,
)
from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY, AdminAuthority
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.domain_limits import DomainLimitError
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.records import ACCOUNT, NAMES_PREFIX, DomainRecord
from mailraft.accounts.domains.table import AddressOverrides, DomainTable
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import errors
from mailraft.v1.document_pb2 import WriteDocumentsRequest
from mailraft.wire.server import access


@pytest.fixture
def root(client, monkeypatch):
    """Return an operator whose tasks contend for locks as separate processes would."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(domain_locks._queues, "setdefault", lambda _, lock: lock)
    return AdminContext.for_operator(client)


def build_context(client, table, authority=GLOBAL_AUTHORITY):
    """Return the context of a token."""
    return AdminContext(client, authority, policy=SharingPolicy.from_table(table))


async def load_context(client, configured=(), authority=GLOBAL_AUTHORITY):
    """Return the context of a token in a web process with some configured domains."""
    table = await cache.read_domain_table(client, AddressOverrides(configured))
    return build_context(client, table, authority)


async def count_admitted(calls):
    """Run calls at once, and return how many of them stayed within the limits."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    failures = [each for each in results if isinstance(each, Exception)]
    assert all(isinstance(each, DomainLimitError) for each in failures), failures
    return len(results) - len(failures)


async def remove(context, name):
    """Remove a domain that has no admins."""
    return await domains.remove_domain(context, name, AsyncMock(return_value=[]))


async def test_parallel_creations_meet_the_limits_exactly(root):
    """Team mailboxes count as accounts."""
    await domains.add_domain(root, "new.test", {"max_accounts": 2, "max_aliases": 1})
    users = [accounts.create_account(root, f"{each}@NEW.test") for each in "abc"]
    assert await count_admitted([*users, accounts.create_team(root, "t@new.test", [])]) == 2
    calls = (aliases.create_alias(root, f"{each}@new.test", ["bare"]) for each in "xyz")
    assert await count_admitted(calls) == 1


async def test_parallel_quota_changes_stay_within_the_total(root):
    """A reduction remains possible above the limit, and no quota can become unlimited."""
    await domains.add_domain(root, "new.test", {"default_quota_bytes": 100, "max_total_bytes": 300})
    names = ["a@new.test", "b@new.test"]
    for name in names:
        assert (await accounts.create_account(root, name)).account.quota.max_bytes == 100
    calls = [accounts.update_account(root, each, AccountLimits(200)) for each in names]
    assert await count_admitted([*calls, accounts.create_account(root, "c@new.test")]) == 1
    assert (await domains.update_domain(root, "new.test", {"max_total_bytes": 100})).warnings
    await accounts.update_account(root, names[0], AccountLimits(50))
    with pytest.raises(DomainLimitError):
        await accounts.update_account(root, names[0], AccountLimits(0))


async def test_mail_above_a_quota_counts_against_the_total(root, client):
    """Filling an account and then reducing its quota frees no storage."""
    await domains.add_domain(root, "new.test", {"max_total_bytes": 1000})
    await accounts.create_account(root, "a@new.test", AccountLimits(1000))
    await client.append("a@new.test", [b"Subject: x\r\n\r\n" + b"x" * 800])
    await accounts.update_account(root, "a@new.test", AccountLimits(1))
    with pytest.raises(DomainLimitError):
        await accounts.create_account(root, "b@new.test", AccountLimits(500))


async def test_a_rename_takes_its_place_before_it_copies(root, client):
    """The copy has no quota yet, so nobody else may take the storage that it needs."""
    await domains.add_domain(root, "new.test", {"max_total_bytes": 100})
    with pytest.raises(DomainLimitError):
        await domain_renames.admit_renamed_account(root, "bare", "a@new.test")
    await client.update_account("bare", max_bytes=100)
    for _ in ("start", "resume"):
        await domain_renames.admit_renamed_account(root, "bare", "a@new.test")
    with pytest.raises(StateConflictError, match="being renamed"):
        await accounts.create_account(root, "b@new.test", AccountLimits(100))


async def test_names_without_a_domain_belong_to_the_first_configured_one(root):
    """They get its default quota, and count against its limits."""
    context = await load_context(root.client, ["home.test"])
    await domains.update_domain(context, "home.test", {"max_accounts": 2, "max_quota_bytes": 70})
    assert (await accounts.create_account(context, "second")).account.quota.max_bytes == 70
    with pytest.raises(DomainLimitError):
        await accounts.create_account(context, "third@home.test")


async def test_a_domain_without_limits_is_not_counted(root, monkeypatch):
    """Neither a creation nor a suspension needs the other shards."""
    await domains.add_domain(root, "new.test", {"default_quota_bytes": 5})
    monkeypatch.setattr(search, "_query_all_shards", AsyncMock(side_effect=AssertionError))
    async with domain_limits.admit_account(root, "a@new.test", AccountLimits()) as admitted:
        assert admitted.max_bytes == 5
    await domains.update_domain(root, "new.test", {"suspended": True})


async def test_a_removal_names_what_remains(root, client):
    """Nothing is revoked when the removal is refused."""
    await domains.add_domain(root, "other.test")
    await domains.add_domain(root, "bücher.test", {"alias_of": "Other.Test."})
    await client.set_alias("@other.test", ["bare"])
    await groups.create_group(root, "staff@other.test")
    revoke = AsyncMock()
    with pytest.raises(StateConflictError, match=r"eve@.*\(@other.*staff@.*bücher"):
        await domains.remove_domain(root, "other.test", revoke)
    revoke.assert_not_called()


async def test_a_removal_and_a_creation_exclude_each_other(root, client, monkeypatch):
    """Whichever of them comes second is refused."""
    for name in ("a.test", "b.test"):
        await domains.add_domain(root, name)
    stale = await load_context(client)
    async with domain_limits.admit_account(root, "x@a.test", AccountLimits()):
        with monkeypatch.context() as patch:
            patch.setattr(locks, "OPERATOR_WAIT_MAX_S", 0.05)
            with pytest.raises(errors.OverloadedError):
                await remove(root, "a.test")

    async def create_after_the_first_check(_domain, *, dry_run):
        assert dry_run
        return (await accounts.create_account(root, "x@a.test")).warnings

    with pytest.raises(StateConflictError, match="x@a"):
        await domains.remove_domain(root, "a.test", create_after_the_first_check)
    await remove(root, "b.test")
    with pytest.raises(StateConflictError, match="removed"):
        await accounts.create_account(stale, "x@b.test")


async def test_an_alias_domain_has_no_accounts(root, client):
    """This holds in either order, and for the addresses of accounts without a domain."""
    await domains.add_domain(root, "other.test")
    context = await load_context(client, ["home.test"])
    for name, cause in {"mine.test": "ann@mine", "home.test": "without a domain"}.items():
        with pytest.raises(StateConflictError, match=cause):
            await domains.add_domain(context, name, {"alias_of": "other.test"})
    await domains.add_domain(context, "alias.test", {"alias_of": "home.test"})
    with pytest.raises(InvalidValueError, match="alias of home"):
        await accounts.create_account(root, "x@alias.test")


async def test_values_that_cannot_work_are_refused(root):
    """Each refusal names its cause."""
    for text, changes, cause in (
        ("ann@new.test", {}, "is an address"),
        ("new test.org", {}, "' '"),
        ("new", {}, "complete"),
        ("new.test", {"alias_of": "NEW.test"}, "itself"),
        ("new.test", {"alias_of": "none.test"}, "not been added"),
        ("new.test", {"default_quota_bytes": 0, "max_quota_bytes": 5}, "largest quota"),
        ("mine.test", {"max_total_bytes": 5}, "give every account a quota"),
    ):
        with pytest.raises((InvalidValueError, StateConflictError), match=cause):
            await domains.add_domain(root, text, changes)


async def test_a_mistyped_domain_is_refused_unless_a_script_may_rely_on_it(root, client):
    """A token is only warned until the cluster stores a domain, and an operator always is."""
    token = await load_context(client, ["example.org"])
    with pytest.raises(InvalidValueError, match=r"did you mean example\.org"):
        await accounts.create_account(replace(token, manages_admins=True), "a@exmaple.org")
    assert "no mail" in (await accounts.create_account(token, "a@one.test")).warnings[0]
    await domains.add_domain(root, "example.org")
    token = await load_context(client)
    with pytest.raises(InvalidValueError, match="add the domain"):
        await aliases.create_alias(token, "a@two.test", ["bare"])
    assert not (await accounts.create_account(token, "b@one.test")).warnings
    assert (await accounts.create_account(replace(token, is_operator=True), "a@two.test")).warnings


async def test_a_domain_admin_only_sees_a_suspended_domain(root, client):
    """The admin can neither end the suspension nor work around it."""
    await domains.add_domain(root, "mine.test", {"suspended": True})
    await domains.add_domain(root, "other.test")
    admin = await load_context(client, authority=AdminAuthority(("mine.test",)))
    assert [each.name for each in domains.list_domains(admin).items] == ["mine.test"]
    assert domain_limits.suggest_domain(admin, "othre.test") == ""
    with pytest.raises(NotPermittedError):
        await domains.update_domain(admin, "mine.test", {"suspended": False})
    with pytest.raises(NotPermittedError):
        await accounts.update_account(admin, "ann@mine.test", disabled=True)
    with pytest.raises(NotPermittedError):
        await accounts.create_account(admin, "new@mine.test")


def test_ten_thousand_domains_are_paged_and_searched():
    """A search finds an international domain in both encodings."""
    records = [DomainRecord("bücher.test"), *(DomainRecord(f"d{n:04}.test") for n in range(9_999))]
    context = build_context(None, DomainTable(records={each.name: each for each in records}))
    first = domains.list_domains(context, "D00")
    second = domains.list_domains(context, "D00", after=first.next_after)
    assert (first.items + second.items, second.next_after, second.total) == (
        records[1:101],
        "",
        10_000,
    )
    for text in ("BÜ", "xn--b", "https://Bücher.test/"):
        assert domains.list_domains(context, text).items == records[:1]
    assert "bücher" in domain_limits.suggest_domain(context, "xn--bcher-kva.tset")


def test_the_change_of_a_command_is_audited():
    """The other documents that a service writes are not."""
    method = "/mailraft.v1.DocumentService/WriteDocuments"
    caller = access.Principal(access.Role.SERVICE, "client")
    for account, expected in ((ACCOUNT, ["$web/domains/names/a.test"]), ("ann", [])):
        request = WriteDocumentsRequest(
            account_id=account, changes=[{"name": f"{NAMES_PREFIX}a.test"}]
        )
        assert [
            each.account for each in access.authorize_request(method, caller, request)
        ] == expected
    assert method in access.TABLE

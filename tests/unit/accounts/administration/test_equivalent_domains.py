"""The rules treat the spellings of a domain, and its alias domains, as that domain."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from mailraft.accounts.administration import accounts, aliases, domains, shares
from mailraft.accounts.administration.alias_entries import set_entry
from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.domain_limits import DomainLimitError
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.forwarding import set_forwarding
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.aliases import alias_file
from mailraft.accounts.aliases.importing import AliasImport
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.accounts.listing import list_accounts
from mailraft.accounts.logins import passwd_file
from mailraft.accounts.logins.importing import AccountImport
from mailraft.accounts.shares import pointers, reports
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.received import ShareFinder
from mailraft.node.services.rights.grantees import list_grantee_ids
from mailraft.v1.common_pb2 import Principal

SPELLINGS = ["ina@straße.test", "ole@ｓtraße.test", "uwe@xn--strae-oqa.test"]


@pytest.fixture
async def root(client, monkeypatch):
    """Return an operator. The domain alias.test is an alias of mine.test."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    operator = AdminContext.for_operator(client)
    for name, changes in {
        "mine.test": {"max_accounts": 3, "max_aliases": 2},
        "alias.test": {"alias_of": "mine.test"},
        "other.test": {},
        "straße.test": {"default_quota_bytes": 100, "max_total_bytes": 250},
    }.items():
        await domains.add_domain(operator, name, changes)
    table = await cache.read_domain_table(client, AddressOverrides())
    return AdminContext.for_operator(client, policy=SharingPolicy.from_table(table), warn=Mock())


def delegate(root, *names):
    """Return the context of an admin of some domains."""
    return replace(root, is_operator=False, authority=AdminAuthority(names))


@pytest.mark.parametrize("owner", SPELLINGS)
async def test_anyone_covers_every_spelling(client, owner, monkeypatch):
    """The listing and the node agree, and neither takes ss for the sharp s."""
    monkeypatch.setattr(pointers, "UNUSED_AGE_MIN_MS", -60_000)
    users = {each: await client.create_account(each) for each in (*SPELLINGS, "x@strasse.test")}
    del users[owner]
    await shares.set_rights(AdminContext.for_operator(client), owner, "anyone", "lr")
    for name, user in users.items():
        for pointer in await ShareFinder(client).list_public_pointers(name, cached=False):
            assert not await pointers.remove_if_unused(client, pointer)
        expected = int(name in SPELLINGS)
        assert len(await reports.list_received(client, user)) == expected
        principal = Principal(account_id=name, incarnation=user.incarnation)
        assert len(list_grantee_ids(principal, owner)) == 1 + expected


async def test_a_pattern_matches_every_spelling(client):
    """A pattern without an international domain matches only the stored text."""
    for each in (*SPELLINGS, "x@strasse.test"):
        await client.create_account(each)
    for pattern, expected in {
        "*@straße.test": SPELLINGS,
        "*@xn--strae-oqa.*": SPELLINGS,
        "*@x*": SPELLINGS[2:],
    }.items():
        assert [each.account_id for each in await list_accounts(client, pattern)] == expected


async def test_a_stored_domain_has_one_spelling_of_a_name(root):
    """Released scripts can still create a second one in any other domain."""
    for name in ("uwe@xn--strae-oqa.test", "uwe@free.test", "Uwe@free.test"):
        await accounts.create_account(root, name)
    for name in ("uwe@straße.test", "Uwe@xn--strae-oqa.test"):
        with pytest.raises(StateConflictError, match="existing account uwe@xn--"):
            await accounts.create_account(root, name)


async def test_an_unknown_target_is_reported_only_to_its_admins(root, client):
    """Anybody else gets the same result as for an address that exists."""
    ann = "ann@mine.test"
    targets = ["eve@other.test", "nobody@other.test", "bob@alias.test", "x@external.example"]
    user = replace(delegate(root), user=await client.get_account(ann))
    for context in (user, delegate(root, "mine.test")):
        assert await set_forwarding(context, ann, targets) == []
        with pytest.raises(InvalidValueError, match="named nobody@alias"):
            await set_forwarding(context, ann, ["nobody@alias.test"])
        await set_forwarding(context, ann, [])
    (warning,) = await set_forwarding(delegate(root, "mine.test", "other.test"), ann, targets)
    assert "named nobody@other.test, so" in warning
    await set_entry(root, "desk@mine.test", targets)
    root.warn.assert_called_once_with(warning)


async def test_an_import_reports_an_unknown_target(root):
    """A target that a later line defines is known."""
    lines = alias_file.parse(b"a@mine.test b@other.test\nb@other.test nobody@alias.test\n")
    (notice,) = (await AliasImport(root).run(lines, Mock())).notices
    assert "named nobody@alias.test" in notice.why


async def test_an_alias_in_an_alias_domain_counts_against_the_target(root):
    """It can take mail from the target domain, so the caller must manage both."""
    with pytest.raises(NotPermittedError):
        await aliases.create_alias(delegate(root, "alias.test"), "x@alias.test", ["eve@other.test"])
    admin = delegate(root, "alias.test", "mine.test")
    await aliases.create_alias(admin, "x@alias.test", ["ann@mine.test"])
    await set_entry(root, "@alias.test", ["@mine.test"])
    for name in ("z@alias.test", "z@mine.test"):
        with pytest.raises(DomainLimitError, match=r"mine\.test is 2"):
            await set_entry(root, name, ["ann@mine.test"])


async def test_a_dry_run_of_an_import_predicts_the_limits(root):
    """It rejects the same lines as the real run, for accounts, storage and aliases."""
    users = "".join(
        f"{user}@{domain}:*\n" for domain in ("mine.test", "straße.test") for user in "abc"
    )
    virtual = b"x@mine.test bare\ny@alias.test bare\nz@mine.test bare\n"
    for dry_run in (True, False):
        report = await AccountImport(root, create=True, dry_run=dry_run).run(
            passwd_file.parse(users.encode())
        )
        assert [each.line for each in report.refused] == [2, 3, 6]
        report = await AliasImport(root, dry_run=dry_run).run(alias_file.parse(virtual), Mock())
        assert [each.line for each in report.refused] == [3]


async def test_a_dry_run_adds_up_changes_of_quotas(root):
    """Each of the two changes would fit alone."""
    for name in ("a@straße.test", "b@straße.test"):
        await accounts.create_account(root, name)
    batch = root.for_batch(dry_run=True)
    await accounts.update_account(batch, "a@straße.test", AccountLimits(150), dry_run=True)
    with pytest.raises(DomainLimitError):
        await accounts.update_account(batch, "b@straße.test", AccountLimits(150), dry_run=True)

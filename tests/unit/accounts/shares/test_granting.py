"""Tests of grants by name, of their pointers, and of groups."""

from __future__ import annotations

import pytest

from intercepted_calls import intercept_calls, record_calls
from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.shares import groups, pointers, received
from mailraft.accounts.shares.errors import (
    InvalidGrantError,
    TooManyOwnersError,
    UnknownGranteeError,
)
from mailraft.accounts.shares.exported_groups import has_several_domains
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.records import locate_pointer, read_records
from mailraft.accounts.shares.reports import describe_other_access
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.client import DeleteDocument, errors
from mailraft.client.calls import INBOX_ID
from renamed_site import run_until_killed
from sharing_steps import POLICY, create_group, list_visible, open_acl, open_shares, share

ANN, BOB, CAT = "ann@old.test", "bob@old.test", "cat@old.test"
READS_INBOX = {f"{ANN}/INBOX": "lr"}


def fail_shard_of(account_id):
    """Return a context in which every call for one account fails temporarily."""

    async def fail(request):
        if request.account_id == account_id:
            raise errors.UnavailableError("the shard is down")

    return intercept_calls(fail)


async def test_other_domains_need_the_policy(client):
    """Neither a grant nor `anyone` reaches another domain, but an earlier grant can be reduced."""
    assert not await has_several_domains(client)
    eve = (await client.create_account("eve@third.test")).account_id
    await client.set_alias("partner@old.test", [eve])
    assert await has_several_domains(client)
    await share(client, ANN, "anyone")
    for name, is_warned in ((BOB, True), (eve, False)):
        anywhere = SharingPolicy(allow_other_domains=True)
        assert bool(await describe_other_access(client, ANN, INBOX_ID, name, anywhere)) == is_warned
    for name in (eve, "partner", "nobody", "$nobody", "$anyone", "", "x" * 300, "a\0b"):
        with pytest.raises(UnknownGranteeError):
            await share(client, ANN, name)
    assert (await list_visible(client, BOB), await list_visible(client, eve)) == (READS_INBOX, {})
    await share(client, ANN, eve, "lrs", policy=SharingPolicy(allow_other_domains=True))
    with pytest.raises(UnknownGranteeError):
        await share(client, ANN, eve, "w", mode="+")
    await share(client, ANN, eve)
    assert await list_visible(client, eve) == READS_INBOX
    with fail_shard_of(eve):
        await share(client, ANN, eve, "")
    assert await list_visible(client, eve) == {}


async def test_send_as_needs_no_other_right(client):
    """A new grantee can get only send-as, which reveals no mailbox."""
    await share(client, ANN, BOB, rights="", path="", send_as=True)
    assert await list_delegated_senders(client, ANN) == {BOB}
    assert not await list_visible(client, BOB)


async def test_changes_without_an_effect_are_refused(client):
    """That includes a revocation for one mailbox of rights that cover the whole account."""
    await share(client, ANN, "Bob", path="")
    for name, rights in (("bob", "l"), ("bob", ""), ("ann", "l"), ("-cat", "r"), ("cat", "z")):
        with pytest.raises(InvalidGrantError):
            await share(client, ANN, name, rights)
    await share(client, ANN, "bob", "s", mode="+")
    acl = await open_acl(client, ANN)
    assert await acl.list_entries(INBOX_ID) == [(BOB, "lrs")]
    as_bob = await open_acl(
        client, ANN, actor=await (await open_shares(client, BOB)).get_principal()
    )
    with pytest.raises(errors.RightsMissingError):
        await as_bob.change(INBOX_ID, "cat", "lr")
    assert not (await read_records(client, CAT)).pointers
    assert len(await acl.revoke("bob")) == 2
    assert await list_visible(client, BOB) == {}


async def test_a_recreated_account_or_group_inherits_nothing(client):
    """Grants and memberships end with the deletion of the grantee, the group or the owner."""
    group = await create_group(client, "sales@old.test", "bob", "cat")
    for name in ("bob", "$sales"):
        await share(client, ANN, name)
    await client.delete_account(BOB)
    successor = await client.create_account(BOB)
    assert (await list_visible(client, BOB), await list_visible(client, CAT)) == ({}, READS_INBOX)
    await share(client, ANN, "bob", "l")
    [grant] = [each for each in await client.list_rights(ANN) if each.grantee.name == BOB]
    assert (grant.rights, grant.grantee.incarnation) == ("l", successor.incarnation)
    await share(client, ANN, "bob", "")
    await groups.delete_group(client, group)
    await create_group(client, "sales@old.test", "cat")
    assert await list_visible(client, CAT) == {}
    assert await (await open_acl(client, ANN)).list_entries(INBOX_ID) == []
    await share(client, ANN, "cat")
    await client.delete_account(ANN)
    await client.create_account(ANN)
    assert await list_visible(client, CAT) == {}
    await share(client, ANN, "$sales")
    assert await list_visible(client, CAT) == READS_INBOX


async def test_a_session_verifies_its_groups(client):
    """An outage keeps the known names but gives no rights, and a removal applies at once."""
    group = await create_group(client, "sales@old.test", "bob")
    for name in ("a:b@old.test", "anyone@old.test", "x" * 300):
        with pytest.raises(InvalidGrantError):
            await create_group(client, name)
    await share(client, ANN, "$sales")
    await share(client, ANN, "cat")
    assert await describe_other_access(client, ANN, INBOX_ID, BOB, POLICY)
    assert not await describe_other_access(client, ANN, INBOX_ID, CAT, POLICY)
    session = await open_shares(client, BOB)
    await session.remember_names(await session.find_owner(ANN), ["INBOX"])
    with fail_shard_of(group.account_id):
        assert [each.names for each in await session.list_owners()] == [["INBOX"]]
        with pytest.raises(errors.UnavailableError):
            await session.get_principal()
        with pytest.raises(errors.UnavailableError):
            await session.find_owner(CAT)
    await share(client, CAT, "anyone")
    assert await session.find_owner(CAT)
    assert (await session.get_principal()).groups
    await groups.remove_members(client, group, ["bob"], POLICY)
    assert not (await session.get_principal()).groups
    resolver = AddressResolver(client, ["new.test"])
    assert not await resolver.is_known(group.account_id.upper())
    with pytest.raises(UnusableNameError):
        await resolver.create_directory().find_user(group.account_id)


async def test_only_old_unused_pointers_are_removed(client, monkeypatch):
    """A killed grant leaves only a pointer, which counts toward the limit until it is old."""
    monkeypatch.setattr(pointers, "OWNERS_MAX", 1)
    assert not await run_until_killed(share(client, CAT, "bob"), 1)
    assert await client.list_rights(CAT) == []
    with pytest.raises(TooManyOwnersError):
        await share(client, ANN, "bob")
    monkeypatch.setattr(pointers, "UNUSED_AGE_MIN_MS", -60_000)
    await share(client, ANN, "bob")
    with pytest.raises(TooManyOwnersError):
        await share(client, CAT, "bob")
    assert await list_visible(client, BOB) == READS_INBOX


async def test_only_old_unused_subscriptions_are_removed(client, monkeypatch):
    """The subscriptions that a user has just changed outlive the pointer to their owner."""
    await share(client, ANN, "bob")
    session = await open_shares(client, BOB)
    await session.set_subscribed(await session.find_owner(ANN), "INBOX", False)
    await share(client, ANN, "bob", "")
    await client.write_documents(BOB, [DeleteDocument(locate_pointer(ANN))])
    await session.list_owners(exact=True)
    assert ANN in (await read_records(client, BOB)).views
    monkeypatch.setattr(pointers, "UNUSED_AGE_MIN_MS", -60_000)
    await session.list_owners(exact=True)
    assert not (await read_records(client, BOB)).views


async def test_listings_wait_only_once_for_the_shard_of_anyone(clock, client, monkeypatch):
    """During an outage, only the first listing and the exact lookups use the full deadline."""
    deadlines_s = []

    async def time_out(*_, deadline_s):
        deadlines_s.append(deadline_s)
        raise errors.TimedOutError("the shard is down")

    monkeypatch.setattr(received, "read_records", time_out)
    finder = received.ShareFinder(client)
    for cached in (True, True, False):
        assert await finder.list_public_pointers(BOB, cached=cached) is None
        clock.advance(received.NO_PUBLIC_SHARES_TTL_S)
    full_s, short_s = received.GROUP_DEADLINE_S, received.OUTAGE_DEADLINE_S
    assert deadlines_s == [full_s, short_s, full_s]


@pytest.mark.usefixtures("clock")
async def test_a_user_without_shares_needs_one_read(client):
    """The absence of shares for `anyone` is cached."""
    session = await open_shares(client, BOB)
    await session.list_owners()
    with record_calls() as calls:
        await session.list_owners()
        await session.get_principal()
    assert calls == ["ListDocuments"]

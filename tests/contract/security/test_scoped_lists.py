"""Tests that lists and streams work within the domains of a certificate, and only there."""

import base64
from contextlib import aclosing

import pytest
import pytest_asyncio

from api_site import run_api_site
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.aliases.warnings import load_references
from mailraft.client import errors
from mailraft.cluster.ops.certs import authority
from mailraft.node.services.accounts import scoped_listing
from mailraft.v1 import account_pb2, account_pb2_grpc, login_pb2, login_pb2_grpc
from mailraft.wire.server.access import Role

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("via", ["node", "router", "gateway"]),
    pytest.mark.parametrize("name", ["domain", "pattern"]),
]

OWN = [f"user{number}@example.org" for number in range(4)]
HIDDEN = ["secret", *(f"secret{number}@notexample.org" for number in range(11))]
ALIASES = [f"to.{each}" for each in OWN]
USERS = [account_pb2.NAME_KIND_USER]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Run a site with accounts and aliases inside and outside the scope."""
    async with run_api_site(tmp_path_factory.mktemp("lists")) as running:
        certs = running.certs
        authority.issue(certs, "domain", Role.SERVICE, domains=["example.org"])
        authority.issue(certs, "pattern", Role.SERVICE, accounts=["*@example.org"])
        admin = running.connect()
        for account in OWN + HIDDEN:
            await admin.create_account(account)
            await admin.set_alias(f"to.{account}", [OWN[0]])
        yield running


def _decode(token):
    """Return the position in a page token, and in the node's token that a router has wrapped."""
    position = base64.urlsafe_b64decode(token[1:] + "==")[12:]
    return _decode(position[2:].decode()) if position.startswith(b"1.") else position


async def _list_all(call, request, field):
    items = []
    positions = []
    while True:
        page = await call(request)
        assert len(getattr(page, field)) <= request.page_size
        items += getattr(page, field)
        if not page.next_page_token:
            return items, positions
        positions.append(_decode(page.next_page_token))
        request.page_token = page.next_page_token


@pytest.mark.parametrize("examined_max", [2, 1_000])
async def test_pages_name_only_the_scope(site, name, via, examined_max, monkeypatch):
    """Each name appears once, a page does limited work, and no token has a hidden name."""
    monkeypatch.setattr(scoped_listing, "EXAMINED_NAMES_MAX", examined_max)
    channel = site.open_channel(name, via)
    call = account_pb2_grpc.AccountServiceStub(channel).ListAccounts
    accounts, first = await _list_all(
        call, account_pb2.ListAccountsRequest(page_size=1), "accounts"
    )
    assert sorted(each.account_id for each in accounts) == OWN
    call = login_pb2_grpc.LoginServiceStub(channel).ListAliases
    request = login_pb2.ListAliasesRequest(shard=1, page_size=1)
    aliases, second = await _list_all(call, request, "aliases")
    assert sorted(each.name for each in aliases) == ALIASES
    for positions in (first, second):
        assert b"secret" not in b"".join(positions)
        if examined_max == 2:
            assert len(positions) >= 7
        else:
            assert [b"user" in each for each in positions] == [True] * 3


async def test_a_search_counts_only_the_scope(site, name, via):
    """Totals, usage, used domains and the holders of a target leave out other domains."""
    client = site.connect(name, via)
    found = await client.search_names(1, USERS, after=OWN[0], limit=2, text="se")
    assert (found.names, found.total, found.more) == (OWN[1:3], 4, True)
    found = await client.search_names(1, USERS, domains=["notexample.org", ""])
    assert (found.names, found.total, found.used_domains) == ([], 0, [])
    found = await client.search_names(1, USERS, usage=account_pb2.UsageQuery())
    assert (found.names, found.usage_totals.unlimited_accounts) == (OWN, 4)
    found = await client.search_names(1, [account_pb2.NAME_KIND_ALIAS], target_user="user0")
    assert found.names == ALIASES


async def test_a_lookup_reveals_only_the_scope(site, name, via):
    """With the certificate of an earlier release, a forbidden name never appears to be unused."""
    client = site.connect(name, via)
    assert (await client.look_up_name(OWN[0])).account.account_id == OWN[0]
    lookup = client.look_up_name("secret", "secret@example.org")
    if name == "domain":
        assert not (await lookup).WhichOneof("owner")
    else:
        with pytest.raises(errors.AccountNotAllowedError):
            await lookup


async def test_a_partial_list_does_not_count_as_a_check(site, name, via):
    """Hidden aliases lead to the account, so its deletion or rename must come with a warning."""
    client = site.connect(name, via)
    for options in ({}, {"deleting": OWN[0]}):
        _, [warning] = await load_references(client, **options)
        assert "aliases were not checked" in warning
    [warning] = await NewNameCheck(client).check_account("new@example.org")
    assert "aliases were not checked" in warning


async def test_a_shard_reports_only_the_scope(site, name, via):
    """The changes of a hidden account are skipped."""
    admin = site.connect()
    async with aclosing(site.connect(name, via).watch_shard(1)) as responses:
        await anext(responses)
        for account in (HIDDEN[1], OWN[1]):
            await admin.deliver(b"Subject: a\r\n\r\n", [account])
        changed = set()
        while OWN[1] not in changed:
            changed.update(each.account_id for each in (await anext(responses)).changes)
    assert changed == {OWN[1]}

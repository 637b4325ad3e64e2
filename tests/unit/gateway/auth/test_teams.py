"""Tests of send-as, of a team's Sieve scripts, and of the groups that a back end reports."""

from __future__ import annotations

import asyncio

import pytest

import managesieve_client
from imap_gateway import PASSWORD
from login_gateway import PROTOCOLS, TIMEOUT_S, run_login_gateway
from login_hook import HOOK_PASSWORD
from mailraft.accounts.administration.accounts import create_team
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.shares import groups
from mailraft.gateway.auth import groups as group_synchronizer
from mailraft.gateway.auth.logins import LoginOptions
from sharing_steps import POLICY, create_accounts, create_group, share

TEAM = "info@example.org"


def connect_sieve(gateway):
    """Return a context with a ManageSieve client that is not logged in."""
    return managesieve_client.connect(int(gateway.addresses["managesieve"].split(":")[1]), "")


async def test_members_may_send_from_the_addresses_of_the_team(store):
    """A reader may not, nor a member's successor, and a list that has the team gives nothing."""
    await create_accounts(store, "bob", "cat", "dan")
    await create_group(store, "sales", "bob")
    await create_team(
        AdminContext.for_operator(store, policy=POLICY), TEAM, ["alice", "group:sales", "dan"]
    )
    await share(store, TEAM, "cat", path="")
    await store.delete_account("dan")
    await store.create_account("dan")
    await store.set_alias("office@example.org", [TEAM])
    await store.set_alias("all@example.org", [TEAM, "cat"])
    async with run_login_gateway(store, LoginOptions()) as gateway:
        for address in (TEAM, "Office@example.org"):
            assert await gateway.look_up("senders", address) == f"OK alice, bob, {TEAM}"
        assert await gateway.look_up("senders", "all@example.org") == f"OK cat, {TEAM}"


@pytest.mark.parametrize("domains", [(), ("example.org",)])
async def test_a_member_edits_the_script_until_the_revocation(store, domains):
    """No other protocol lets a member log in as the team, and the right `a` is needed."""
    group = await create_group(store, "sales", "alice")
    await create_team(AdminContext.for_operator(store, policy=POLICY), TEAM, ["group:sales"])
    await share(store, TEAM, "alice", "lrswipkxte", "")
    async with (
        run_login_gateway(store, LoginOptions(), domains) as gateway,
        connect_sieve(gateway) as sieve,
    ):
        for protocol in PROTOCOLS:
            result = await gateway.log_in(protocol, "alice", PASSWORD, act_as=TEAM)
            assert (result == "ok") == (protocol == "managesieve")
        await sieve.log_in(f"{TEAM}*alice", PASSWORD)
        await sieve.ok('PUTSCRIPT "rules"', b"keep;")
        await sieve.ok('SETACTIVE "rules"')
        assert await AccountScripts(store, TEAM).get_active() == ("rules", b"keep;")
        await groups.remove_members(store, group, ["alice"], POLICY)
        assert "revoked" in (await sieve('GETSCRIPT "rules"')).text
        assert await gateway.log_in("managesieve", f"{TEAM}*alice", PASSWORD) == "failed"


async def test_a_back_end_decides_on_external_groups_only(store, hook, monkeypatch):
    """A login adds a membership, the sweep removes it, and an outage confirms none."""
    monkeypatch.setattr(group_synchronizer, "FRESH_S", 0)
    monkeypatch.setattr(group_synchronizer, "SWEEP_INTERVAL_S", 0.05)
    await create_group(store, "sales@example.org", external=True)
    local = await create_group(store, "board@example.org")
    await create_team(AdminContext.for_operator(store, policy=POLICY), TEAM, ["group:sales"])
    hook.groups = ["Sales", "board", "unknown", "anyone", "\0"]
    hook.users["alice"] = "Carol"  # The hook takes this name for that of another person.
    options = LoginOptions(["store", hook.create_backend(knows_groups=True)])
    async with run_login_gateway(store, options) as gateway:
        assert await gateway.log_in("postfix_sasl", "alice", PASSWORD) == "ok"
        async with connect_sieve(gateway) as sieve, asyncio.timeout(TIMEOUT_S):
            await sieve.log_in("carol", HOOK_PASSWORD)
            assert await gateway.look_up("senders", TEAM) == f"OK carol, {TEAM}"
            assert await store.list_rights(local.account_id) == []
            hook.groups = None
            assert await gateway.log_in("postfix_sasl", "carol", HOOK_PASSWORD) == "temporary"
            assert await gateway.log_in("postfix_sasl", "alice", PASSWORD) == "ok"
            hook.groups = []
            while "carol" in await gateway.look_up("senders", TEAM):  # noqa: ASYNC110
                await asyncio.sleep(0.02)


async def test_a_back_end_cannot_log_in_to_a_team(store, hook):
    """The shared login that a directory still has would be a way in that nothing shows."""
    await create_team(AdminContext.for_operator(store), "sales", [])
    hook.users["sales"] = "sales"
    async with run_login_gateway(store, LoginOptions([hook.create_backend()])) as gateway:
        assert await gateway.log_in("postfix_sasl", "sales", HOOK_PASSWORD) == "failed"
        await store.update_account("sales", attributes={}, keep_reserved_attributes=False)
        assert await gateway.log_in("postfix_sasl", "sales", HOOK_PASSWORD) == "ok"

"""Tests that a deletion names everything that goes, but nothing in another domain."""

from __future__ import annotations

from unittest import mock

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.administration import accounts, deletion_effects, deletions, groups, shares
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.forwarding import set_forwarding
from mailraft.accounts.logins.web_documents import ADMIN_DOCUMENT
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient, PutDocument, errors

ANN = "ann@mine.test"
BOB = "bob@mine.test"
EVE = "eve@other.test"


def summarize(effects):
    """Return the kind and the local part of the name of each effect."""
    return {f"{each.kind} {each.name.partition('@')[0]}".strip() for each in effects}


async def test_the_plan_and_the_result_name_everything(client, admin):
    """The result equals the plan, and a domain admin learns no name of another domain."""
    operator = AdminContext.for_operator(client, policy=admin.policy)
    await client.append(ANN, [b"Subject: x\r\n\r\n"])
    await client.set_alias("postmaster@mine.test", [ANN])
    await client.set_alias("abuse@mine.test", ["postmaster@mine.test"])
    await client.set_alias("all@mine.test", [ANN, BOB])
    await client.set_alias("secret@other.test", [ANN])
    await set_forwarding(admin, BOB, [ANN])
    await set_forwarding(admin, ANN, ["home@far.test"])
    for owner, grantee in ((ANN, BOB), (ANN, EVE), (EVE, ANN)):
        await shares.grant(operator, owner, grantee, "read")
    await AccountScripts(client, ANN).put("rules", b"keep;")
    await client.write_documents(ANN, [PutDocument(ADMIN_DOCUMENT, b"x")])
    effects = (await deletions.plan_deletion(admin, ANN)).effects
    assert summarize(effects) == {
        "mail",
        "alias_deleted postmaster",
        "alias_deleted abuse",
        "alias_changed all",
        "forwarding bob",
        "recipient home",
        "share_given bob",
        "share_given",
        "script rules",
        "admin",
    }
    assert "other.test" not in repr(effects)
    plan = await deletions.plan_deletion(operator, ANN)
    assert {"alias_deleted secret", "share_received eve"} < summarize(plan.effects)
    assert set((await deletions.run_deletion(operator, plan)).effects) == set(plan.effects)


async def test_teams_without_another_member_are_named(client, admin):
    """The last member of a team can be a user, a group, or the only user of a group."""
    group, _ = await groups.create_group(admin, "staff@mine.test", [ANN])
    members = {"own": [ANN], "both": [ANN, BOB], "desk": ["group:staff@mine.test"]}
    for name, each in members.items():
        await accounts.create_team(admin, f"{name}@mine.test", each)
    effects = (await deletions.plan_deletion(admin, ANN)).effects
    abandoned = {each.name for each in effects if each.kind == "team_without_members"}
    assert abandoned == {"own@mine.test", "desk@mine.test"}
    effects = await deletion_effects.describe_account(
        admin, await client.get_account(group.account_id)
    )
    assert summarize(effects) == {
        "membership ann",
        "share_received desk",
        "team_without_members desk",
    }


async def test_the_referrers_of_an_alias_are_named_or_unchecked(client, admin, monkeypatch):
    """A failed search is reported, and does not pass for the absence of other aliases."""
    await client.set_alias("info@mine.test", [ANN])
    for each in ("all@mine.test", "secret@other.test"):
        await client.set_alias(each, ["info@mine.test"])
    alias = DirectoryEntry.from_alias(await client.get_alias("info@mine.test"))
    effects = await deletion_effects.describe_alias(admin, alias)
    assert summarize(effects) == {"broken_target all", "recipient ann"}
    monkeypatch.setattr(AsyncClient, "search_names", mock.Mock(side_effect=errors.UnavailableError))
    assert "unchecked" in summarize(await deletion_effects.describe_alias(admin, alias))

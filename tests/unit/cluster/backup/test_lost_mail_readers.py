"""Tests that a restore after a forced recovery shows lost mail to nobody who could not read it."""

from __future__ import annotations

import pytest

from mailraft.accounts.shares.names import to_grantee
from mailraft.client import NewMessage
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring import old_grantees
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.node.consensus.settings import RaftSettings
from mailraft.v1.rights_pb2 import Grant
from recovered_site import RecoveredSite, build_message

pytestmark = pytest.mark.slow

QUICK_ELECTIONS = RaftSettings(heartbeat_s=0.01).scale_timeouts(0.1)


@pytest.fixture(autouse=True)
def _skip_lease_wait(monkeypatch):
    """Let the only node lead at once after a restart, because no other one can hold a lease."""
    monkeypatch.setattr("mailraft.node.server.read_promise_bound_s", lambda _: 0.0)


@pytest.fixture
async def site(tmp_path):
    """Yield a site with the accounts alice and pat."""
    async with RecoveredSite(tmp_path, consensus=QUICK_ELECTIONS) as site:
        await site.client.create_account("alice")
        site.pat = to_grantee(await site.client.create_account("pat"))
        yield site


async def grant(site, mailbox_id, rights="lr", account="alice"):
    """Replace the rights of pat in a mailbox, or in the whole account if the ID is empty."""
    change = Grant(mailbox_id=mailbox_id, grantee=site.pat, rights=rights)
    await site.client.set_rights(account, [change])


async def create_mailbox(site, name, **options):
    """Create a mailbox for alice, and return its ID."""
    return (await site.client.create_mailbox("alice", name, **options)).id


async def append(site, mailbox_id, subject):
    """Append a message to a mailbox of alice, and return its ID."""
    [stored] = await site.client.append("alice", [NewMessage(build_message(subject))], mailbox_id)
    return stored.message_id


async def save_source(site, has_backup):
    """Return the option that names a source with the current state."""
    if not has_backup:
        return f"--from-copy {await site.save()}"
    async with site.open_target() as target:
        await create(target.nodes, DirectoryStore(site.directory / "store", create=True))
    return f"--store {site.directory / 'store'}"


async def test_lost_mail_is_not_merged_into_a_mailbox_with_other_readers(site):
    """The namesake has survived its deletion, is newer, or has inherited its grant."""
    pub = await create_mailbox(site, "Pub")
    team = await create_mailbox(site, "Team")
    await grant(site, pub)
    await grant(site, team)
    await site.cut()
    await site.client.delete_mailbox("alice", pub)
    for name in ("Pub", "Both", "Same"):
        last = await create_mailbox(site, name)
        await append(site, last, name)
    await grant(site, last)
    for name in ("Child", "Only"):
        child = await create_mailbox(site, name, parent_id=team)
        await grant(site, child, "")
        await append(site, child, name)
    old = await site.save()
    await site.recover()
    shared = {pub, team, await create_mailbox(site, "Child", parent_id=team)}
    for name in ("Both", "Both (restored)", "Same"):
        mailbox_id = await create_mailbox(site, name)
        await grant(site, mailbox_id)
        shared.add(mailbox_id)
    assert "'Pub (restored)': the mailbox of that name is shared" in await site.restore(old)
    assert "appended=0" in await site.restore(old)
    assert await site.list_mail("alice") == {
        "INBOX": [],
        "Pub": [],
        "Pub (restored)": ["Pub"],
        "Both": [],
        "Both (restored)": [],
        "Both (restored 2)": ["Both"],
        "Same": ["Same"],
        "Team": [],
        "Team/Child": [],
        "Team/Child (restored)": ["Child"],
        "Team/Only": ["Only"],
    }
    assert {each.mailbox_id for each in await site.client.list_rights("alice")} == shared


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_lost_revocation_diverts_what_was_added_to_the_mailbox(site, has_backup):
    """A survivor stays where it was shared already, and a later grant is the owner's choice."""
    [inbox] = [each.id for each in await site.client.list_mailboxes("alice")]
    pub, kept, later = [await create_mailbox(site, each) for each in ("Pub", "Kept", "Later")]
    for each in (inbox, pub, kept):
        await grant(site, each)
    flagged = await append(site, pub, "flagged")
    moved = await append(site, later, "moved")
    await site.cut()
    await grant(site, inbox, "")
    await grant(site, pub, "l")
    await grant(site, kept, "lrs")
    await site.client.modify_keywords("alice", [flagged], add=["$flagged"])
    await site.client.move_messages("alice", [moved], pub, source=later)
    for each in (inbox, kept, later):
        await append(site, each, "lost")
    line = f"restore account alice --before-recovery {await save_source(site, has_backup)}"
    await site.recover()
    await grant(site, later)
    await grant(site, inbox, "a")  # With this right, pat can grant the right to read again.
    assert "INBOX (restored): 1 messages" in (await site.run(f"{line} --dry-run")).output
    assert "so that is in 'INBOX (restored)'" in (await site.run(line)).output
    assert "appended=0" in (await site.run(line)).output
    assert await site.list_mail("alice") == {
        "INBOX": [],
        "INBOX (restored)": ["lost"],
        "Pub": ["flagged"],
        "Pub (restored)": ["moved"],
        "Kept": ["lost"],
        "Later": ["lost"],
    }
    assert (await site.client.get_message("alice", flagged)).keywords == ["$flagged"]
    grants = await site.client.list_rights("alice")
    assert {each.mailbox_id for each in grants} == {inbox, pub, kept, later}
    substitute = await site.client.find_mailbox("alice", "Pub (restored)")
    assert substitute.subscribed
    await site.client.move_messages("alice", [moved], later, source=substitute.id)
    await site.client.delete_mailbox("alice", substitute.id)
    await site.run(line)
    mail = await site.list_mail("alice")
    assert (mail["Pub"], "Pub (restored)" in mail) == (["flagged"], False)


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_lost_revocation_for_the_whole_account_must_be_repeated_first(site, has_backup):
    """The account bob is shared only after the recovery, and is restored at once."""
    await site.client.create_account("bob")
    await site.client.update_account("bob", max_messages=9)
    await site.run("share grant alice bob")
    await grant(site, "")
    await site.cut()
    await grant(site, "", "")
    await site.deliver("alice", "lost")
    await site.deliver("bob", "lost")
    source = await save_source(site, has_backup)
    await site.recover()
    await grant(site, "", account="bob")
    for accounts in ("alice", "--all"):
        result = await site.run(f"restore account {accounts} --before-recovery {source}", status=1)
        assert "because pat can read the whole account" in result.output
        assert "mailraft share revoke alice pat" in result.output
    if has_backup:
        line = f"restore account alice --before-recovery {source} --mailbox INBOX"
        assert "LOST_REVOCATION" in (await site.run(line, status=1)).output
    assert await site.list_mail("alice") == {"INBOX": []}
    assert await site.list_mail("bob") == {"INBOX": ["lost"]}
    await site.run("share revoke alice pat")
    await site.run(f"restore account --all --before-recovery {source}")
    assert await site.list_mail("alice") == {"INBOX": ["lost"]}


async def test_a_grantee_gets_the_lost_mail_that_it_could_read_through_another_grant(site):
    """Pat reads one mailbox of alice instead of her account, and it is the reverse for bob."""
    await site.client.create_account("bob")
    parent = await create_mailbox(site, "Parent")
    child = await create_mailbox(site, "Child", parent_id=parent)
    [inbox] = await site.client.list_mailboxes("bob")
    await grant(site, child)
    await grant(site, parent)
    await grant(site, "", account="bob")
    await site.cut()
    await grant(site, child, "")
    await grant(site, "")
    await append(site, child, "lost")
    await grant(site, "", "", account="bob")
    await grant(site, inbox.id, account="bob")
    await site.deliver("bob", "lost")
    old = await site.save()
    await site.recover()
    await site.restore(old)
    assert await site.list_mail("alice") == {"INBOX": [], "Parent": [], "Parent/Child": ["lost"]}
    assert await site.list_mail("bob") == {"INBOX": ["lost"]}


@pytest.fixture
async def shared_site(tmp_path):
    """Yield a site of three shards, where alice shares one folder with each grantee."""
    async with RecoveredSite(tmp_path, shards=3, consensus=QUICK_ELECTIONS) as site:
        for name in ("alice", "pat", "kim", "lee", "sam"):
            await site.client.create_account(name)
        members = {
            "left": "pat kim",
            "gone": "kim",
            "with-lee": "lee",
            "same": "kim",
            "more": "kim",
        }
        for group, users in members.items():
            await site.run(f"group create {group}")
            await site.run(f"group add {group} {users}")
        site.folders = {}
        for identifier in ("lee", "kim", *(f"group:{each}" for each in members)):
            name = identifier.removeprefix("group:")
            site.folders[name] = await create_mailbox(site, name)
            await site.run(f"share grant alice {identifier} --mailbox {name}")
        yield site


@pytest.mark.parametrize("has_backup", [False, True])
async def test_a_lost_removal_or_deletion_of_a_reader_counts_as_a_revocation(
    shared_site, has_backup, monkeypatch
):
    """A member who joins after the recovery, or in the lost changes, diverts nothing."""
    site = shared_site
    monkeypatch.setattr(old_grantees, "OPEN_SHARDS_MAX", 1)
    await site.cut()
    await site.run("group remove left pat")
    await site.run("group add more sam")
    await site.client.delete_account("$group:gone", force=True)
    await site.client.delete_account("lee", force=True)
    await site.client.create_account("lee")
    for mailbox_id in site.folders.values():
        await append(site, mailbox_id, "lost")
    line = f"restore account alice --before-recovery {await save_source(site, has_backup)}"
    await site.recover()
    await site.run("group add same sam")
    assert "may have removed pat from group:left" in (await site.run(f"{line} --dry-run")).output
    output = (await site.run(line)).output
    assert "group:with-lee includes lee, and lee was deleted or renamed in the lost" in output
    mail = await site.list_mail("alice")
    diverted = {f"{each} (restored)" for each in ("left", "gone", "with-lee", "lee")}
    assert {name for name in mail if mail[name]} == {"kim", "same", "more", *diverted}


async def test_the_members_of_a_group_that_is_newer_than_the_source_are_examined(
    shared_site, monkeypatch
):
    """The source of the group's shard ends early, but that of its member shows the deletion."""
    site = shared_site
    lee = await site.client.get_account("lee")
    await site.cut()
    await site.client.delete_account("lee", force=True)
    await append(site, site.folders["with-lee"], "lost")
    await append(site, site.folders["same"], "lost")
    old = await site.save()
    await site.recover()
    monkeypatch.setattr(ShardState, "clock_ms", lee.created_time_ms)
    await site.restore(old, "alice")
    mail = await site.list_mail("alice")
    assert {name for name in mail if mail[name]} == {"same", "with-lee (restored)"}


async def test_a_group_that_reads_the_whole_account_needs_its_removals_first(shared_site):
    """Once the removal is repeated, the mail goes where it was."""
    site = shared_site
    await site.run("share grant alice group:left")
    await site.cut()
    await site.run("group remove left pat")
    await site.deliver("alice", "lost")
    old = await site.save()
    await site.recover()
    await site.run("share grant alice sam")
    output = await site.restore(old, status=1)
    assert "because group:left can read the whole account" in output
    assert "removed pat from group:left" in output
    assert not any((await site.list_mail("alice")).values())
    await site.run("group remove left pat")
    await site.restore(old)
    assert (await site.list_mail("alice"))["INBOX"] == ["lost"]


async def test_a_grantee_whose_shard_is_not_in_the_copy_gets_no_lost_mail(shared_site):
    """Nothing shows whether the lost changes have removed a member."""
    site = shared_site
    await site.cut()
    await append(site, site.folders["same"], "lost")
    old = await site.save()
    await site.recover()
    [other] = {find_shard(site.map, "$group:same")} - {find_shard(site.map, "alice")}
    with site.open_store(old) as store:
        store.remove_group(other)
        store.flush()
    output = await site.restore(old)
    assert "no replica of its shard" in output
    assert f"shard {other} must be restored from another node" in output
    assert (await site.list_mail("alice"))["same (restored)"] == ["lost"]


async def test_the_restore_of_one_mailbox_exposes_nothing(site):
    """It avoids a shared namesake, and refuses a mailbox whose revocation was lost."""
    pub, revoked = [await create_mailbox(site, each) for each in ("Pub", "Revoked")]
    await grant(site, pub)
    await grant(site, revoked)
    await site.cut()
    await site.client.delete_mailbox("alice", pub)
    await append(site, await create_mailbox(site, "Pub"), "private")
    await grant(site, revoked, "")
    await append(site, revoked, "lost")
    line = f"restore account alice --before-recovery {await save_source(site, True)} --mailbox"
    await site.recover()
    for _ in range(2):
        await site.run(f"{line} Pub")
    assert "LOST_REVOCATION" in (await site.run(f"{line} Revoked", status=1)).output
    mail = {"INBOX": [], "Pub": [], "Pub (restored)": ["private"], "Revoked": []}
    assert await site.list_mail("alice") == mail


async def test_the_grants_of_another_account_cause_a_note(site):
    """The operator has chosen that account."""
    await site.cut()
    await site.deliver("alice", "lost")
    old = await site.save()
    await site.recover()
    await site.client.create_account("bob")
    await grant(site, "", account="bob")
    assert "bob shares mailboxes" in await site.restore(old, "alice --into bob")
    assert "bob shares mailboxes" not in await site.restore(old, "alice --into bob")
    assert await site.list_mail("bob") == {"INBOX": ["lost"]}

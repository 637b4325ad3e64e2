"""Tests that a restore after a forced recovery repeats or names every lost change but mail."""

from __future__ import annotations

import asyncio
import json

import pytest

from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, AccountScripts
from mailraft.accounts.shares import groups
from mailraft.accounts.shares.names import GROUP_ACCOUNT_PREFIX, to_grantee
from mailraft.client import AsyncClient, DeleteDocument, MailboxRole, PutDocument
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring import lost_account
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.repair import account_history, copied_mail, copied_settings, copy_reader
from mailraft.v1.mailbox_pb2 import Retention
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import errors, feature_levels
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.reserved_attributes import FORWARD
from managesieve_client import PASSWORD_HASH
from recovered_site import RecoveredSite, build_message

QUICK_ELECTIONS = RaftSettings(heartbeat_s=0.01).scale_timeouts(0.1)
OUT_OF_OFFICE = "sieve/out-of-office/reply"
REPEAT = " in the lost changes; repeat that"
UNCERTAIN = " in the lost changes, or the cluster has changed that since; check it"

pytestmark = pytest.mark.slow
each_source = pytest.mark.parametrize("source", ["backup", "copy"])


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


async def save(site, source="copy"):
    """Return the option that names a source with the current state."""
    site.old = await site.save()
    if source == "copy":
        return f"--from-copy {site.old}"
    async with site.open_target() as target:
        await create(target.nodes, DirectoryStore(site.directory / "store", create=True))
    return f"--store {site.directory / 'store'}"


async def lose(site, source="copy"):
    """Lose the changes since the cut, keep a copy of them, and return the option for a source."""
    option = await save(site, source)
    await site.recover()
    site.keep(site.old)
    return option


async def restore(site, option, arguments="--all", status=0):
    """Restore, and return the sorted notes on changes. `site.output` has all that was printed."""
    result = await site.run(f"restore account {arguments} --before-recovery {option}", status)
    site.output = result.output
    lines = result.stdout.splitlines()
    return sorted(each for each in lines if "lost changes" in each or "forwards" in each)


async def count_changes(site):
    """Return the lost changes that `drop-copies` counts, by name."""
    [found] = await site.check_copies()
    assert found["unchecked"] == []
    assert (found["state"] == "missing") == bool(found["changes"] or found["missing"])
    return found["changes"]


async def put(site, account, **contents):
    """Write documents of an application, or delete those whose content is None."""
    changes = [
        DeleteDocument(f"notes/{name}") if text is None else PutDocument(f"notes/{name}", text)
        for name, text in contents.items()
    ]
    await site.client.write_documents(account, changes)


async def read_notes(site, account):
    """Return the content of each document that `put` has written."""
    listing = site.connect().list_documents(account, "notes/", with_content=True)
    return {each.name.removeprefix("notes/"): each.content async for each in listing}


async def put_script(site, account, name, target, *, activate=False):
    """Store a script that redirects to a target."""
    scripts = AccountScripts(site.client, account)
    await scripts.put(name, f'redirect "{target}@example.net";'.encode())
    if activate:
        await scripts.activate(name)


async def get_active(site, account):
    """Return the name of the active script and its target, or None."""
    active = await AccountScripts(site.connect(), account).get_active()
    return active and (active[0], active[1].decode().split('"')[1].partition("@")[0])


async def grant(site, account, mailbox_id, rights, **options):
    """Replace the rights of pat."""
    change = Grant(mailbox_id=mailbox_id, grantee=site.pat, rights=rights, **options)
    await site.client.set_rights(account, [change])


async def prepare_settings(site):
    """Store one of each kind of setting that `change_settings` changes."""
    client = site.client
    attributes = {FORWARD: "a@example.net", "plan": "gold"}
    await client.create_account("bob", max_messages=9, attributes=attributes)
    await client.disable_account("bob")
    await client.create_account("leaver")
    await client.set_password("alice", PASSWORD_HASH, name="stolen")
    site.ids = {e: (await client.create_mailbox("alice", e)).id for e in ("Old", "Gone", "Pub")}
    await grant(site, "alice", site.ids["Pub"], "lr")
    site.groups = [
        await client.create_account(GROUP_ACCOUNT_PREFIX + e) for e in ("left", "joined")
    ]
    await groups.join_group(client, site.groups[0], site.pat)
    for name in ("changed", "deleted"):
        await client.set_alias(name, ["alice"])
    await client.write_documents("alice", [PutDocument("web/sessions/ended")])
    await client.write_documents("bob", [PutDocument("web/admin"), PutDocument("notes/gone")])
    [site.message_id] = await site.deliver("alice", "expunged")


async def change_settings(site):
    """Make one change of each kind that a restore does not repeat."""
    client = site.client
    await client.disable_account("alice")
    await client.update_account(
        "alice", max_bytes=5000, undelete_window_ms=7000, attributes={FORWARD: "b@example.net"}
    )
    await client.enable_account("bob")
    await client.update_account(
        "bob", max_messages=0, attributes={"seat": "1"}, keep_reserved_attributes=False
    )
    await client.delete_account("leaver")
    await client.delete_password("alice", "stolen")
    await client.set_password("alice", PASSWORD_HASH)
    await client.update_mailbox("alice", site.ids["Old"], name="New", sort_order=3)
    await client.update_mailbox(
        "alice",
        "INBOX",
        subscribed=False,
        attributes={"colour": "red"},
        retention=Retention(max_messages=99),
    )
    await client.update_mailbox("alice", site.ids["Pub"], role=MailboxRole.ARCHIVE)
    await client.delete_mailbox("alice", site.ids["Gone"])
    await grant(site, "alice", site.ids["Pub"], "")
    await grant(site, "bob", "", "lr", send_as=True)
    await groups.leave_group(client, site.groups[0], site.pat)
    await groups.join_group(client, site.groups[1], site.pat)
    await client.set_alias("changed", ["bob", "pat"])
    await client.delete_alias("deleted")
    await client.set_alias("new", ["alice"])
    await client.write_documents("bob", [DeleteDocument("web/admin"), DeleteDocument("notes/gone")])
    await client.write_documents("pat", [PutDocument("web/admin")])
    await client.write_documents("pat", [PutDocument("web/requests-3/a"), PutDocument("quota/a")])
    await client.expunge_messages("alice", [site.message_id])


def list_expected(site):
    """Return the notes for the changes of `change_settings`."""
    left, joined = (each.account_id for each in site.groups)
    events = [
        "alice: the account was disabled",
        "alice: the quota was set to 5000 bytes",
        "alice: the undelete window was set to 7000 ms",
        "alice: forwarding was set to b@example.net",
        "alice: the password 'stolen' was revoked",
        "alice: the folder 'Old' was renamed to 'New'",
        "alice: the sort order of the folder 'New' was changed",
        "alice: the folder 'INBOX' was unsubscribed",
        "alice: the metadata of the folder 'INBOX' was changed",
        "alice: the retention of the folder 'INBOX' was changed",
        "alice: the role of the folder 'Pub' was changed",
        "alice: the folder 'Gone' was deleted",
        "alice: the rights of pat in the folder 'Pub' were revoked",
        "alice: the document 'web/sessions/ended' (the sessions of the web process) was deleted",
        "bob: the account was enabled",
        "bob: the message quota was removed",
        "bob: forwarding was removed",
        "bob: the attribute 'plan' was removed",
        "bob: the attribute 'seat' was set to '1'",
        "bob: the rights of pat in the whole account were set to lr and send-as",
        "bob: the document 'web/admin' (the records of the web process) was deleted",
        "bob: the document 'notes/gone' was deleted",
        "leaver: the account exists again, but was deleted or renamed",
        f"{left}: pat was removed from the group",
        f"{joined}: pat was added to the group",
        "changed: the alias was set to bob, pat",
        "deleted: the alias was deleted",
    ]
    return [
        *(each + REPEAT for each in events),
        "alice: the primary password was set in the lost changes, and is not restored",
        f"new: the alias was set to alice{REPEAT}, unless it has been deleted since",
        (
            "pat: the document 'web/admin' (the records of the web process) was created in the "
            "lost changes, and is not restored"
        ),
    ]


@each_source
async def test_each_lost_setting_is_named_and_counted_until_it_is_repeated(
    site, source, monkeypatch
):
    """A dry run and a repeated restore name the same changes."""
    monkeypatch.setattr(account_history, "OBJECTS_PER_PART", 2)
    await prepare_settings(site)
    await site.cut()
    await change_settings(site)
    option = await lose(site, source)
    expected = list_expected(site)
    kept = "alice: 1 messages were expunged in the lost changes, and are kept"
    for arguments in ("--all --dry-run", "--all", "--all"):
        assert await restore(site, option, arguments) == sorted([*expected, kept])
        assert f" not_repeated={len(expected)}\n" in site.output
    names = [each.partition(": ")[0] for each in expected]
    assert await count_changes(site) == {each: names.count(each) for each in names}
    result = await site.run("unsafe drop-copies --dry-run")
    assert f"it has {len(expected)} other changes that the cluster lacks" in result.stdout
    assert "can lose the record of those changes" in result.stderr
    await change_settings(site)
    assert await restore(site, option) == [
        "alice: the primary password was set in the lost changes, and has been set again since"
    ]
    assert await count_changes(site) == {}


@pytest.mark.parametrize("when", ["before the cut", "after the source", "since the recovery"])
async def test_a_change_that_was_not_lost_is_not_named(site, when):
    """The accounts have lost only mail, or the source is behind the replica that has survived."""
    await prepare_settings(site)
    if when == "after the source":
        option = await save(site)
    if when != "since the recovery":
        await change_settings(site)
    await site.cut()
    if when == "after the source":
        await site.recover()
        site.keep(site.old)
    else:
        for name in ("alice", "bob", "pat", *(each.account_id for each in site.groups)):
            await site.deliver(name, "lost")
        option = await lose(site)
    if when == "since the recovery":
        await change_settings(site)
    assert await restore(site, option) == []
    assert await count_changes(site) == {}


async def test_a_setting_that_both_histories_may_have_changed_is_named_as_uncertain(site):
    """The account was disabled only since, which the lost change of its quota does not obscure."""
    await site.client.set_alias("kept time", ["alice"])
    await site.cut()
    await site.client.set_password("pat", PASSWORD_HASH, name="first")
    await site.client.update_account("alice", max_bytes=5000)
    await grant(site, "alice", "", "lr")
    etag = (await site.client.get_alias("kept time")).etag
    await site.client.set_alias("kept time", ["pat"], etag=etag, keep_created_time=True)
    await site.client.set_alias("both", ["alice"])
    option = await lose(site)
    await site.client.disable_account("alice")
    await site.client.disable_account("pat")
    await site.client.set_alias("both", ["pat"])
    assert await restore(site, option) == [
        "alice: the quota was set to 5000 bytes" + UNCERTAIN,
        "alice: the rights of pat in the whole account were set to lr" + UNCERTAIN,
        "both: the alias was set to alice in the lost changes, but has been set again since",
        "kept time: the alias was set to pat" + UNCERTAIN,
        "pat: the password 'first' was set" + UNCERTAIN,
    ]
    assert await count_changes(site) == {"alice": 2, "kept time": 1, "pat": 1}


@each_source
async def test_a_password_that_is_the_only_lost_change_is_named(site, source):
    """A new password takes no MODSEQ."""
    await site.client.set_password("alice", PASSWORD_HASH, name="survivor")
    await site.cut()
    await site.client.set_password("alice", PASSWORD_HASH, name="phone")
    option = await lose(site, source)
    await site.deliver("alice", "new")
    note = "the password 'phone' was set in the lost changes, and is not restored"
    assert await restore(site, option) == [f"alice: {note}"]
    assert await count_changes(site) == {"alice": 1}
    [named] = await restore(site, option, "alice")
    assert named.endswith(note)
    assert "not_repeated=1" in site.output
    assert "named only with --all" in site.output


@each_source
async def test_a_lost_deletion_of_a_named_account_is_named(site, source):
    """The source has no such account, which remains a failure."""
    await site.client.create_account("renamed")
    await site.cut()
    for name in ("alice", "renamed"):
        await site.client.delete_account(name)
    option = await lose(site, source)
    await rename_account(site.client, "renamed", "later")
    assert await restore(site, option, "alice renamed", status=1) == [
        "alice: the account exists again, but was deleted or renamed" + REPEAT,
        "renamed: the account was deleted or renamed in the lost changes, and is now later",
    ]


@each_source
@pytest.mark.parametrize("level", ["current", "without divergence points"])
async def test_no_later_change_of_a_document_is_undone(site, source, level, monkeypatch):
    """One document was created in both histories, and then deleted since."""
    if level != "current":
        monkeypatch.setattr(feature_levels, "DIVERGENCE_POINTS", feature_levels.LEVEL + 1)
    await put(site, "alice", same=b"old", reverted=b"old", changed=b"old", deleted=b"old")
    await site.cut()
    lost = dict.fromkeys(("reverted", "changed", "deleted", "created", "both", "passing"), b"lost")
    await put(site, "alice", **lost)
    option = await lose(site, source)
    await put(site, "alice", changed=b"new", deleted=None, both=b"new", passing=b"new")
    await put(site, "alice", passing=None)
    assert await count_changes(site) == {"alice": 2}
    for _ in range(2):
        notes = await restore(site, option)
        assert [(each.split("'")[1], each.rpartition(", ")[2]) for each in notes] == [
            ("notes/both", "but has been changed again since"),
            ("notes/changed", "but has been changed again since"),
            ("notes/deleted", "but has been deleted since"),
            ("notes/passing", "but has been deleted since"),
        ]
        restored = {"same": b"old", "reverted": b"lost", "created": b"lost"}
        assert await read_notes(site, "alice") == {**restored, "changed": b"new", "both": b"new"}
        assert await count_changes(site) == {}


async def test_an_old_site_that_keeps_running_does_not_undo_a_later_change(site):
    """Its version of the document has the later time."""
    await put(site, "alice", a=b"old")
    await site.cut()
    await site.recover()
    await put(site, "alice", a=b"new")
    recovered = await site.save()
    recovered_map = site.map
    await site.rewind()
    await put(site, "alice", a=b"lost")
    option = await save(site)
    site.distant = recovered
    site._distant_map = recovered_map
    await site.rewind()
    await restore(site, option)
    assert await read_notes(site, "alice") == {"a": b"new"}


async def test_a_node_without_the_history_call_still_keeps_a_deletion(site, monkeypatch):
    """The change log of the source shows that the document existed at the recovery."""

    async def fetch_nothing(*_):
        return None

    monkeypatch.setattr(BackupNodeClient, "fetch_history", fetch_nothing)
    await put(site, "alice", deleted=b"old", recreated=b"old")
    await site.cut()
    await put(site, "alice", deleted=b"lost", recreated=None, created=b"lost")
    await put(site, "alice", recreated=b"lost")
    option = await lose(site)
    await put(site, "alice", deleted=None, recreated=None)
    await restore(site, option)
    assert await read_notes(site, "alice") == {"created": b"lost"}
    await put(site, "alice", created=None)
    await restore(site, option)
    assert await read_notes(site, "alice") == {}


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_the_newest_lost_version_wins_in_any_order_of_the_sources(site, order):
    """The version that an earlier restore has written is no change by the user."""
    await site.cut()
    options = []
    for version in ("first", "second"):
        await put(site, "alice", a=version.encode())
        await put_script(site, "alice", version, version, activate=True)
        options.append(await save(site))
    await site.recover()
    for number in order:
        await restore(site, options[number])
        assert "since" not in site.output
    assert await read_notes(site, "alice") == {"a": b"second"}
    assert await get_active(site, "alice") == ("second", "second")


async def test_a_document_that_is_deleted_during_the_restore_stays_deleted(site, monkeypatch):
    """The restore has already decided to replace it."""
    await put(site, "alice", a=b"old")
    await site.cut()
    await put(site, "alice", a=b"lost")
    option = await lose(site)
    compare_snapshot = lost_account.compare_snapshot

    async def compare_and_delete(target, *arguments):
        comparison = await compare_snapshot(target, *arguments)
        await target.client.write_documents("alice", [DeleteDocument("notes/a")])
        return comparison

    monkeypatch.setattr(lost_account, "compare_snapshot", compare_and_delete)
    await restore(site, option)
    assert "'notes/a' was changed during the restore, and was kept" in site.output
    assert await read_notes(site, "alice") == {}


@each_source
async def test_a_script_is_activated_only_with_a_note_and_never_against_a_later_choice(
    site, source
):
    """Each account stands for one case."""
    names = ("deleted", "edited", "chosen", "off", "web-off", "switched-off")
    for name in names:
        await site.client.create_account(name)
        await put_script(site, name, "away", "old", activate=name != "chosen")
    await site.cut()
    for name in ("deleted", "edited", "chosen", "switched-off"):
        await put_script(site, name, "away", "lost")
    await AccountScripts(site.client, "off").deactivate()
    await site.client.write_documents("web-off", [DeleteDocument(ACTIVE_DOCUMENT)])
    for name in ("alice", "pat"):
        await put_script(site, name, "away", "lost", activate=True)
    option = await lose(site, source)
    await AccountScripts(site.client, "deleted").deactivate()
    await AccountScripts(site.client, "deleted").delete("away")
    await AccountScripts(site.client, "chosen").activate("away")
    await put_script(site, "pat", "other", "new", activate=True)
    for name in ("pat", "switched-off"):
        await site.client.write_documents(name, [DeleteDocument(ACTIVE_DOCUMENT)])
    script = 'the Sieve script "away" was'
    later = "in the lost changes, but the scripts have been changed since, so that is not repeated"
    assert await restore(site, option) == [
        f"alice: {script} active in the lost changes, and is activated",
        f"alice: {script} created in the lost changes, and is restored; it is the active script",
        f"chosen: no Sieve script was active {later}",
        (
            f"chosen: {script} changed in the lost changes, but is not restored, because its "
            "present version has been activated since"
        ),
        f"deleted: {script} active {later}",
        f"deleted: {script} changed in the lost changes, but has been deleted since",
        f"edited: {script} changed in the lost changes, and is restored; it is the active script",
        'off: no Sieve script was active in the lost changes, so "away" is deactivated',
        f"pat: {script} active {later}",
        f"pat: {script} created in the lost changes, and is restored",
        f"switched-off: {script} active {later}",
        f"switched-off: {script} changed in the lost changes, and is restored",
        f"web-off: {script} deactivated{REPEAT}",
    ]
    # The output of the first run may have been lost with its process.
    again = await restore(site, option)
    assert f"alice: {script} active in the lost changes, and is active again" in again
    active = {each: await get_active(site, each) for each in ("alice", "pat", *names)}
    assert {name: each for name, each in active.items() if each} == {
        "alice": ("away", "lost"),
        "edited": ("away", "lost"),
        "chosen": ("away", "old"),
        "web-off": ("away", "old"),
    }
    assert await count_changes(site) == {"chosen": 1, "web-off": 1}
    await AccountScripts(site.client, "chosen").deactivate()
    await restore(site, option)
    assert b"lost@" in await AccountScripts(site.connect(), "chosen").get("away")


async def test_a_deletion_in_the_uncommitted_entries_is_no_later_change(site):
    """The old site has created one of the documents again, and the second source is behind."""
    await put(site, "alice", recreated=b"old", deleted=b"old")
    await site.cut()
    await put(site, "alice", deleted=b"lost")
    behind = await save(site)
    await put(site, "alice", recreated=None, deleted=None)
    tail = await site.save()
    await put(site, "alice", recreated=b"lost")
    ahead = await save(site)
    await site.recover(tail=tail)
    for option in (ahead, behind):
        await restore(site, option)
    assert await read_notes(site, "alice") == {"recreated": b"lost"}


async def test_a_password_from_between_two_recoveries_is_not_named_as_revoked(site):
    """The first source has never known it."""
    await site.cut()
    await site.client.disable_account("alice")
    option = await lose(site)
    await site.client.set_password("alice", PASSWORD_HASH)
    await site.cut()
    await site.recover()
    assert await restore(site, option) == ["alice: the account was disabled" + REPEAT]


@each_source
async def test_a_call_that_both_histories_have_applied_is_not_repeated(site, source):
    """The results of the retries have been renamed or purged since."""
    creation, delivery, update = (request_ids.next() for _ in range(3))

    async def call():
        await site.client.deliver(build_message("twin"), to=["alice"], request_id=delivery)
        return await site.client.create_mailbox("alice", "Twin", request_id=creation)

    await site.cut()
    await call()
    lost = await site.client.create_mailbox("alice", "Lost")
    await site.client.update_mailbox("alice", lost.id, sort_order=1, request_id=update)
    option = await lose(site, source)
    twin = await call()
    await site.client.update_mailbox("alice", twin.id, name="Renamed", request_id=update)
    await site.purge("alice", "twin")
    await restore(site, option)
    assert await site.list_mail("alice") == {"INBOX": [], "Renamed": [], "Lost": []}


async def test_restored_settings_are_named(site):
    """They take effect at once. A folder and a document of an application are only counted."""
    await site.client.create_account(WEB_ACCOUNT)
    await site.cut()
    await site.client.write_documents("alice", [PutDocument(OUT_OF_OFFICE, b"{}")])
    await site.client.write_documents(WEB_ACCOUNT, [PutDocument("domains/names/example.org")])
    await put(site, "pat", a=b"lost")
    await site.client.create_mailbox("pat", "Empty")
    option = await lose(site)
    assert await count_changes(site) == {WEB_ACCOUNT: 1, "alice": 1, "pat": 2}
    assert await restore(site, option) == [
        "$web: the domain example.org was created in the lost changes, and is restored",
        "alice: the out-of-office reply was created in the lost changes, and is restored",
    ]
    assert "appended=0 documents=3\n" in site.output
    assert await count_changes(site) == {}


async def test_a_created_account_is_named_with_its_forwarding_and_its_rights(site):
    """A second source has later changes of the account, which the first restore has created."""
    await site.cut()
    await site.client.create_account("bob", attributes={FORWARD: "a@example.net"})
    for name in ("kept", "stolen"):
        await site.client.set_password("bob", PASSWORD_HASH, name=name)
    shared = await site.client.create_mailbox("bob", "Pub")
    await grant(site, "bob", shared.id, "lr")
    behind = await save(site)
    await site.client.disable_account("bob")
    await site.client.delete_password("bob", "stolen")
    ahead = await lose(site)
    assert await count_changes(site) == {"bob": 3}
    common = [
        "bob: the account was created in the lost changes, and is restored with its passwords",
        "bob: the restored account forwards its mail to a@example.net",
    ]
    rights = "bob: the rights of pat in the folder 'Pub' were set to lr"
    assert await restore(site, behind) == [*common, rights + REPEAT]
    again = await restore(site, behind)
    assert (again[:2], len(again), rights in again[2]) == (common, 3, True)
    assert set(await restore(site, ahead)) - set(again) == {
        "bob: the account was disabled" + UNCERTAIN,
        "bob: the password 'stolen' was revoked" + UNCERTAIN,
    }
    await site.client.delete_account("bob")
    assert await count_changes(site) == {}


@each_source
async def test_the_lost_changes_of_an_account_that_was_renamed_since_are_named(site, source):
    """The account is skipped. With --into, a document that was deleted since stays deleted."""
    await put(site, "alice", deleted=b"old")
    await site.client.set_password("alice", PASSWORD_HASH)
    await site.cut()
    await site.client.disable_account("alice")
    await put(site, "alice", deleted=b"lost", created=b"lost")
    option = await lose(site, source)
    await put(site, "alice", deleted=None)
    await rename_account(site.client, "alice", "anna")
    notes = await restore(site, option)
    assert "alice: the account was disabled" + UNCERTAIN in notes
    assert sum("'notes/created'" in each and "is not restored" in each for each in notes) == 1
    if source == "copy":
        await restore(site, option, "alice --into anna")
        assert await read_notes(site, "anna") == {"created": b"lost"}
        assert (await count_changes(site))["alice"] == sum(UNCERTAIN in each for each in notes)


async def test_a_script_that_is_activated_in_a_namesake_is_named(site):
    """The operator has chosen that account with --into."""
    await site.cut()
    await put_script(site, "alice", "away", "lost", activate=True)
    option = await lose(site)
    await site.client.delete_account("alice")
    await site.client.create_account("alice")
    await restore(site, option, "alice --into alice")
    assert 'alice: the Sieve script "away" is activated' in site.output


@each_source
async def test_aliases_that_cannot_be_listed_are_a_failure(site, source, monkeypatch):
    """The mail is restored nevertheless, and the copy does not pass as dispensable."""

    async def fail(*_):
        raise errors.UnavailableError("for a test")
        yield

    await site.cut()
    await site.deliver("alice", "lost")
    option = await lose(site, source)
    monkeypatch.setattr(AsyncClient, "list_aliases", fail)
    await restore(site, option, status=1)
    assert "its aliases and deleted accounts cannot be compared" in site.output
    assert await site.list_mail("alice") == {"INBOX": ["lost"]}
    assert [each["state"] for each in await site.check_copies()] == ["unchecked"]


async def test_a_copy_on_an_older_node_does_not_pass_as_dispensable(site, monkeypatch):
    """That node lists only the mail."""
    await site.cut()
    await site.client.disable_account("alice")
    await lose(site)
    monkeypatch.setattr(copy_reader, "SETTINGS_ARGUMENT", "unknown")
    [found] = await site.check_copies()
    assert (found["state"], found["changes"]) == ("unchecked", {})
    assert "needs an upgrade" in found["unchecked"][0]


@each_source
async def test_accounts_are_restored_concurrently(site, source, monkeypatch):
    """Neither account is written before the restore of the other one has begun."""
    await site.cut()
    for name in ("pat", "alice"):
        await site.deliver(name, "lost")
    option = await lose(site, source)
    write = lost_account.LostAccountRestore.write
    barrier = asyncio.Barrier(2)

    async def write_together(*arguments):
        await asyncio.wait_for(barrier.wait(), 20)
        return await write(*arguments)

    monkeypatch.setattr(lost_account.LostAccountRestore, "write", write_together)
    result = await site.run(f"restore account --all --before-recovery {option} -o json")
    accounts = json.loads(result.stdout)["accounts"]
    assert [(each["account_id"], each["appended"]) for each in accounts] == [
        ("alice", 1),
        ("pat", 1),
    ]


async def test_the_listing_of_a_copy_is_split_into_small_parts(site, monkeypatch):
    """The parts add up to the whole, which has no password hash."""
    monkeypatch.setattr(copied_mail, "SETTINGS_PART_BYTES", 100)
    monkeypatch.setattr(copied_settings, "NAMES_PART_BYTES", 100)
    await site.client.set_password("alice", PASSWORD_HASH)
    await put(site, "alice", **{f"n{number}": b"" for number in range(20)})
    for number in range(40):
        await site.client.set_alias(f"alias{number}", ["alice"])
    with site.open_store(await site.save()) as store:
        responses = list(copied_mail.list_mail(store.view(1), with_settings=True))
        expected = copied_settings.read_settings(store.view(1), "alice").SerializeToString()
    assert max(each.ByteSize() for each in responses) < 600
    parts = [part for each in responses for part in each.accounts if part.account_id == "alice"]
    assert b"".join(piece for each in parts for piece in each.settings_parts) == expected
    assert PASSWORD_HASH.encode() not in expected
    assert sum(len(each.names.aliases) for each in responses) == 40

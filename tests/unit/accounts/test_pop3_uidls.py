"""Tests that POP3 UIDLs survive imports, exports, renames and restores."""

from __future__ import annotations

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.renaming.account import AccountRename
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.uidls.preserving import assign_uidls
from mailraft.accounts.uidls.saved_uidls import SavedUidl
from mailraft.client import AsyncClient
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.errors import SettingsError
from mailraft.common.progress import show_progress
from mailraft.migrate.exports.exporter import Exporter, open_target
from mailraft.migrate.files import ExportFormat
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.state import ImportState, UidlOptions, choose_state_path
from mailraft.migrate.sources.reading import FileSource
from mailraft.wire.credentials import Insecure
from managesieve_client import PASSWORD_HASH
from pop3_client import read_maildrop, run_pop3

# These are the lines of dovecot-uidlist by UID, without the file names.
FIELDS = {3: "", 5: "W20 Pa:b O2", 6: "P", 8: "Gguid O1"}
UIDLS = ["0000000800000010", "a:b", "0000000300000010", "1600000006.host,S=9"]


@pytest.fixture
async def client(tmp_path):
    """Yield a client of a node on which alice can log in."""
    async with (
        run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await create_user(client, "alice")
        yield client


async def create_user(client, name):
    """Create an account with the password of the test client."""
    await client.create_account(name)
    await client.set_password(name, PASSWORD_HASH)


def write_maildir(directory, fields, header=b""):
    """Write an INBOX with UIDVALIDITY 16, and return its path."""
    for state in ("cur", "new"):
        (directory / "Maildir" / state).mkdir(parents=True, exist_ok=True)
    lines = ["3 V16 N1\n"]
    for uid, extensions in fields.items():
        name = f"{1_600_000_000 + uid}.host,S=9"
        raw = (header % uid if header else b"") + b"Subject: %d\n\ntext\n" % uid
        (directory / f"Maildir/cur/{name}:2,S").write_bytes(raw)
        lines.append(" ".join([str(uid), *extensions.split(), f":{name}\n"]))
    (directory / "Maildir/dovecot-uidlist").write_text("".join(lines))
    return directory / "Maildir"


async def run_import(client, source, account="alice", **options):
    """Import a source with the options of Importer.run, and return the report."""
    with ImportState.open(choose_state_path(source, account), account) as state:
        files = FileSource(source, state.max_bytes)
        with show_progress("importing", 0) as bar:
            return await Importer(client, account, files, state, "", bar).run(**options)


async def read(client, account="alice", **options):
    """Return the UIDL and the content of each message, as a POP3 client gets them."""
    async with run_pop3(client, **options) as port:
        return await read_maildrop(port, account)


async def read_uidls(client):
    """Return the UIDLs of alice in the order of the message numbers."""
    return [uidl for uidl, _ in await read(client)]


async def rename(client, old, new, during=None):
    """Rename an account and return the notes. `during` is awaited after the first copy."""

    async def plan_aliases():
        # Aliases are planned again after the deletion of the old account.
        if during and await read_account(client, old):
            await during()
        return []

    with show_progress("renaming", 0) as bar:
        renaming = AccountRename(client, old, new, bar, client, plan_aliases)
        await renaming.run()
    return renaming.notes


async def test_repeated_imports_follow_dovecot(client, tmp_path):
    """Later runs add UIDLs that Dovecot has saved since, and remember the options."""
    source = write_maildir(tmp_path, FIELDS)
    report = await run_import(client, source, keep_uids=True)
    assert (await read_uidls(client), report.skipped, report.notes) == (UIDLS, [], [])
    await run_import(client, source, uidl_options=UidlOptions("%g"))
    assert await read_uidls(client) == ["guid", "a:b", "1600000003.host,S=9", UIDLS[3]]
    await run_import(client, write_maildir(tmp_path, FIELDS | {3: "Plater", 9: ""}))
    assert await read_uidls(client) == ["guid", "a:b", "later", UIDLS[3], "1600000009.host,S=9"]
    etag = (await client.get_account("alice")).documents_etag
    await run_import(client, source)
    assert (await client.get_account("alice")).documents_etag == etag


async def test_x_uidl_applies_only_to_imported_mail(client, tmp_path):
    """A saved UIDL takes precedence, and a sender cannot choose the UIDL of new mail."""
    source = write_maildir(tmp_path, {1: "", 2: "Psaved"}, b"X-UIDL:  old %d\n")
    await run_import(client, source, keep_uids=True, uidl_options=UidlOptions("", True))
    await client.deliver(b"X-UIDL: saved\n\n", ["alice"])
    assert await read_uidls(client) == ["old 1", "saved", "0000000300000010"]
    report = await Exporter(
        client, "alice", open_target(tmp_path / "x", ExportFormat.MAILDIR)
    ).run()
    assert report.notes == [
        "the POP3 UIDLs of 1 messages contain a space, so they are only in the index"
    ]


async def test_the_import_reports_what_it_cannot_keep(client, tmp_path):
    """No UIDL is dropped silently."""
    source = write_maildir(tmp_path, {1: "P" + "x" * 256, 2: "Pä", 3: "Pkept"})
    with pytest.raises(SettingsError, match="only with UIDs"):
        await run_import(client, source, uidl_options=UidlOptions("%f"))
    [note] = (await run_import(client, source)).notes
    assert note == "the POP3 UIDLs of 3 messages are imported only with --keep-uids"
    report = await run_import(client, source, keep_uids=True)
    assert "the POP3 UIDLs of 2 messages: they are not printable" in report.skipped[-1]
    assert await read_uidls(client) == ["0000000100000010", "0000000200000010", "kept"]
    (tmp_path / "mbox").write_bytes(b"From a Mon Jan  1 00:00:00 2001\nSubject: a\n\ntext\n")
    options = {"keep_uids": True, "uidl_options": UidlOptions("%f")}
    report = await run_import(client, tmp_path / "mbox", **options)
    assert report.skipped == ["the POP3 UIDLs of 1 messages: %f needs the file names of a Maildir"]


async def test_duplicates_are_kept_and_reported(client, tmp_path):
    """Two messages with one UIDL keep it, as with Dovecot's default, and the import says so."""
    source = write_maildir(tmp_path, {1: "Psame", 2: "Psame"})
    [note] = (await run_import(client, source, keep_uids=True)).notes
    assert note.startswith("1 messages have the POP3 UIDL of another message")
    assert await read_uidls(client) == ["same", "same"]


async def test_a_cluster_without_documents(tmp_path):
    """Below feature level 4, the default UIDLs are kept, the others reported, and renames work."""
    async with (
        run_single_node(tmp_path / "node", feature_level=3) as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await create_user(client, "alice")
        report = await run_import(client, write_maildir(tmp_path, FIELDS), keep_uids=True)
        [skipped] = report.skipped
        assert skipped.startswith("the POP3 UIDLs of 3 messages: they need feature level 4")
        assert await read_uidls(client) == [f"{uid:08x}00000010" for uid in FIELDS]
        [note] = await rename(client, "alice", "ann")
        assert note.startswith("POP3 clients will retrieve their mail again")
        assert len(await read(client, "ann")) == len(FIELDS)


async def test_a_uid_conflict_makes_no_client_miss_mail(client, tmp_path):
    """If both servers have used a UID, neither message has the UIDL that clients know."""
    await run_import(client, write_maildir(tmp_path, {1: ""}), keep_uids=True)
    await client.deliver(b"Subject: new\n\n", ["alice"])
    known = await read_uidls(client)
    report = await run_import(client, write_maildir(tmp_path, {1: "", 2: ""}))
    uidls = await read_uidls(client)
    assert ([each in known for each in uidls], len(set(uidls))) == ([True, False, False], 3)
    assert "POP3 clients may retrieve up to 2 messages again" in report.notes[0]
    await run_import(client, tmp_path / "Maildir")
    assert await read_uidls(client) == uidls


@pytest.mark.parametrize("format_", [ExportFormat.MAILDIR, ExportFormat.MBOX])
async def test_a_rename_and_an_export(client, tmp_path, format_):
    """UIDLs survive a rename during which mail arrives, a second rename, and an export."""
    await run_import(client, write_maildir(tmp_path, FIELDS), keep_uids=True)
    options, before = {"uidl_format": "%v.%u"}, []

    async def deliver():
        await client.deliver(b"Subject: late\n\n", ["alice"])
        before.extend(await read(client, **options))

    await rename(client, "alice", "ann", deliver)
    await rename(client, "ann", "anna")
    await client.deliver(b"Subject: new\n\n", ["anna"])
    after = await read(client, "anna", **options)
    assert (after[:-1], len(dict(after))) == (before, len(FIELDS) + 2)
    await Exporter(client, "anna", open_target(tmp_path / "export", format_), **options).run()
    await create_user(client, "bob")
    await run_import(client, tmp_path / "export", "bob", keep_uids=True)
    assert await read(client, "bob", **options) == after


async def test_uids_of_another_inbox_cause_no_duplicate(client):
    """Two mailboxes can have the same UIDVALIDITY, so that their UIDs cannot be mixed."""
    await client.update_mailbox("alice", "INBOX", uid_validity=16)
    first, _ = await client.append("alice", [b"Subject: a\n\n", b"Subject: b\n\n"])
    await assign_uidls(client, "alice", {first.message_id: SavedUidl(16, 2)})
    assert await read_uidls(client) == ["0000000100000010", "0000000200000010"]


@pytest.mark.slow
async def test_restores(client, tmp_path):
    """Restored messages have their UIDLs, except in an account with another name."""
    await run_import(client, write_maildir(tmp_path, FIELDS), keep_uids=True)
    before, backups = await read(client), DirectoryStore(tmp_path / "backups", create=True)
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        await create(nodes, backups)
        target, cluster_id = RestoreTarget(client, nodes), nodes.map.cluster_id
        ids = [each.id async for each in client.iter_messages("alice")]
        await client.expunge_messages("alice", ids[:3])
        await restore_account(backups, cluster_id, target, "alice")
        assert await read(client) == before
        await client.delete_account("alice", force=True)
        await restore_account(backups, cluster_id, target, "alice")
        assert await read(client) == before
        await create_user(client, "bob")
        await restore_account(backups, cluster_id, target, "alice", into="bob")
        assert not dict(await read(client, "bob")).keys() & dict(before).keys()
    async with (
        run_single_node(tmp_path / "new") as address,
        AsyncClient(address, insecure=True) as other,
        BackupNodeClient(await other.cluster_map(), Insecure()) as nodes,
    ):
        for _ in range(2):
            await restore_cluster(backups, cluster_id, RestoreTarget(other, nodes))
            assert await read(other) == before


async def test_one_uidl_option_leaves_the_other_in_effect(client, tmp_path):
    """A later run changes only the option that it names."""
    source = write_maildir(tmp_path, {1: "Gguid"}, b"X-UIDL: old%d\n")
    await run_import(client, source, keep_uids=True, uidl_options=UidlOptions("", True))
    await run_import(client, source, uidl_options=UidlOptions("%g"))
    assert await read_uidls(client) == ["old1"]
    await run_import(client, source, uidl_options=UidlOptions("", False))
    assert await read_uidls(client) == ["guid"]

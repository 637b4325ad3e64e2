"""Imports whose state is missing, or was written for another source."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from tests.unit.migrate.test_imap import (
    ScriptedImapServer,
    ScriptedMailbox,
    ScriptedMessage,
    _password,
    open_source,
)
from tests.unit.migrate.test_importing import client, read_account, run
from tests.unit.migrate.test_importing_uids import fill_maildir, read_uids
from tests.unit.migrate.test_mailfiles import SilentProgress
from tests.unit.migrate.test_reading import MAX, deliver, make_mbox, make_message, write
from tests.unit.node.services.test_node import ALICE

from flushes import record_flushes
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.state import ImportState, choose_state_path
from mailraft.migrate.sources.reading import FileSource

__all__ = ["_password", "client"]


async def mirror(client, source, location: str, state_path: Path) -> ImportReport:
    """Run an import with --expunge and --state."""
    with ImportState.open(state_path, ALICE) as state:
        importer = Importer(client, ALICE, source, state, "", SilentProgress())
        return await importer.run(expunge=True, location=location)


async def test_a_lost_state_keeps_the_changes_in_the_account(client, tmp_path):
    """The messages are found despite rewritten flag fields, and each copy matches only once."""
    path = write(tmp_path / "in.mbox", make_mbox(make_message("one"), make_message("two")))
    with record_flushes() as flushes:
        await run(client, path)
    assert flushes.has_name(choose_state_path(path, ALICE))
    work = await client.create_mailbox(ALICE, "Work")
    ids = {each.memberships[0].uid: each.id async for each in client.iter_messages(ALICE)}
    await client.move_messages(ALICE, [ids[2]], work.id, source="INBOX")
    choose_state_path(path, ALICE).unlink()
    write(path, make_mbox(make_message("one", "Status: RO\n"), *[make_message("two")] * 2))
    report = await run(client, path)
    assert (report.imported, report.before) == (1, 2)
    assert "2 of those messages keep" in report.notes[-1]
    assert await read_account(client) == {"INBOX": {"one": "", "two": ""}, "Work": {"two": ""}}


async def test_a_lost_state_does_not_end_the_preservation_of_uids(client, tmp_path):
    """Other UIDs under the UIDVALIDITY of the source would show clients the wrong messages."""
    source = tmp_path / "Maildir"
    fill_maildir(source, "V77 N4", {1: 3})
    await run(client, source, keep_uids=True)
    choose_state_path(source, ALICE).unlink()
    fill_maildir(source, "V77 N9", {1: 3, 2: 8})
    await run(client, source)
    assert await read_uids(client) == ("V77 N9", {1: 3, 2: 8})


@pytest.mark.parametrize("location", ["files", ""])
async def test_imap_continues_an_import_of_files(client, tmp_path, location):
    """IMAP has other keys and line endings. The state of version 0.8.0 has no location."""
    file = deliver(tmp_path / "Maildir/cur", "1.host:2,", "one")
    await mirror(client, FileSource(tmp_path / "Maildir", MAX), location, tmp_path / "state")
    message = ScriptedMessage(file.read_bytes().replace(b"\n", b"\r\n"))
    server = ScriptedImapServer({"INBOX": ScriptedMailbox({1: message})})
    with server.run() as running, closing(open_source(running)) as source:
        report = await mirror(client, source, "server", tmp_path / "state")
    assert (report.imported, report.before, report.expunged) == (0, 1, 0)


async def test_two_sources_share_a_state_file(client, tmp_path):
    """Neither hides or expunges the mail of the other, even under the same file name."""
    for name in ("a", "b", "a", "b"):
        deliver(tmp_path / name / "cur", "1.host:2,", name)
        await mirror(client, FileSource(tmp_path / name, MAX), name, tmp_path / "state")
    assert await read_account(client) == {"INBOX": {"a": "", "b": ""}}


async def test_a_source_at_another_path_continues_its_state(client, tmp_path):
    """The import still knows which messages the source has deleted."""
    for location, subjects in (("monday", "abc"), ("tuesday", "ab")):
        path = write(tmp_path / location, make_mbox(*map(make_message, subjects)))
        await mirror(client, FileSource(path, MAX), location, tmp_path / "state")
    assert await read_account(client) == {"INBOX": {"a": "", "b": ""}}


async def test_a_message_of_another_source_is_not_expunged(client, tmp_path):
    """The account has only one copy for both sources."""
    for name, subjects in (("first", "a"), ("second", "ab"), ("second", "b")):
        path = write(tmp_path / name, make_mbox(*map(make_message, subjects)))
        report = await run(client, path, expunge=True)
    assert "were not expunged" in report.notes[0]
    assert await read_account(client) == {"INBOX": {"a": "", "b": ""}}


async def test_a_record_whose_id_denotes_another_message_is_discarded(client, tmp_path):
    """A cluster whose disks were set back to a snapshot assigns its IDs again."""
    path = write(tmp_path / "in.mbox", make_mbox(make_message("one")))
    await run(client, path)
    [other] = await client.append(ALICE, [make_message("other").encode()])
    with closing(sqlite3.connect(choose_state_path(path, ALICE))) as db, db:
        db.execute("UPDATE done SET message_id = ?", (other.message_id,))
    write(path, "")
    assert (await run(client, path, expunge=True)).expunged == 0

"""Tests that imports and exports never take what they cannot read for absent."""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.unit.migrate.test_importing import NAME, run
from tests.unit.migrate.test_reading import MAX, deliver, make_mbox, make_message
from tests.unit.node.services.test_node import ALICE

from imap_gateway import run_single_node
from mailraft.client import AsyncClient
from mailraft.cluster.cli.mail.import_many import _find_sources
from mailraft.common.errors import CorpusError
from mailraft.migrate.corpus import Corpus
from mailraft.migrate.sources.reading import FileSource
from mailraft.migrate.sources.sieve_scripts import find_scripts
from mailraft.migrate.sources.source import SkippedItem
from mailraft.migrate.sources.template import LocationTemplate

NOBODY = 65534
MESSAGE = NAME.format(1, 1)


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path, monkeypatch):
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    previous = os.umask(0o022)
    yield
    os.umask(previous)


@contextmanager
def deny(path):
    """Make a path unreadable, even if the test runs as root."""
    user = os.geteuid()
    Path(path).chmod(0)
    os.seteuid(user or NOBODY)
    try:
        yield
    finally:
        os.seteuid(user)
        Path(path).chmod(0o755)


def find_failures(pattern="*"):
    """Return the accounts for which `mail import --match` fails before it imports anything."""
    bulk = Mock()
    template = LocationTemplate("vmail/%d/%n/Maildir")
    _find_sources(bulk, template, ["ann@a", "none@a"], pattern, create=True)
    return [each.args[0] for each in bulk.record_failure.call_args_list]


def list_lost():
    """Return the reports of everything in the directory Maildir that may be lost mail."""
    return [e for e in FileSource(Path("Maildir"), MAX) if isinstance(e, SkippedItem) and e.lost]


def test_an_unreadable_home_fails_with_or_without_an_account():
    """A directory that may hide a selected user's mail is a failure, and no other one is."""
    for home in ("a/ann", "a/new", "b/bob", "lost+found"):
        deliver(Path("vmail", home, "Maildir/cur"), MESSAGE, "one")
    for path, failed in {
        "a/ann": ["ann@a"],
        "a/new": ["new@a"],
        "b": ["*@b"],
        "lost+found": [],
    }.items():
        with deny(f"vmail/{path}"):
            assert find_failures() == failed
            assert find_failures("*@c") == []
    Path("vmail/a/none").symlink_to("unmounted")
    assert find_failures() == ["none@a"]


@pytest.mark.parametrize("name", [".Work", "dovecot-users", "dovecot-uidlist", "dovecot-keywords"])
def test_an_unreadable_entry_is_reported(name):
    """Neither a denied permission nor a dangling link passes for harmless metadata."""
    deliver(Path("Maildir/cur"), MESSAGE, "one")
    path = Path("Maildir", name)
    path.touch()
    assert not list_lost()
    with deny(path):
        assert "Permission denied" in list_lost()[0].reason
    path.unlink()
    path.symlink_to("missing")
    assert "target is missing" in list_lost()[0].reason


def test_dangling_messages_and_scripts_are_reported():
    """A broken link is neither a deleted message nor a reason to deactivate the user's script."""
    Path("Maildir/cur").mkdir(parents=True)
    Path("Maildir/cur", MESSAGE).symlink_to("missing")
    Path("sieve").symlink_to("missing")
    assert len(list_lost()) == 1
    scripts = find_scripts(Path("Maildir"))
    assert scripts.problems
    assert scripts.active is None


def test_a_corpus_with_an_unreadable_directory_fails():
    """A corpus is read completely or not at all."""
    for each in ("cur", "new", ".Work/cur"):
        deliver(Path("Maildir", each), MESSAGE, "one")
    with deny("Maildir/.Work"), pytest.raises(CorpusError, match="Permission denied"):
        list(Corpus(Path("Maildir")))


async def test_an_unused_maildir_is_no_error_and_expunges_nothing(tmp_path):
    """Dovecot's index files alone may also be what it has created on an empty mount point."""
    source = tmp_path / "Maildir"
    source.mkdir()
    (source / "dovecot.list.index.log").touch()
    async with (
        run_single_node(tmp_path / "node") as node,
        AsyncClient(node, insecure=True) as client,
    ):
        await client.create_account(ALICE)
        assert (await run(client, source, expunge=True)).skipped == []
        deliver(source / "cur", MESSAGE, "one")
        await run(client, source)
        (source / "cur").rename(tmp_path / "elsewhere")
        report = await run(client, source, expunge=True)
    assert (report.gone, report.expunged, len(report.skipped)) == (1, 0, 1)


@pytest.mark.parametrize("is_mbox", [False, True])
async def test_mail_of_an_unreadable_folder_is_not_taken_for_moved(tmp_path, monkeypatch, is_mbox):
    """A new copy in another folder leaves the message in its mailbox."""
    source = tmp_path / "Maildir"
    message = make_message("one")
    work = source / "Work"
    (source / "cur").mkdir(parents=True)
    if is_mbox:
        work.write_text(make_mbox(message))
    else:
        (work / "cur").mkdir(parents=True)
        (work / "cur" / MESSAGE).write_text(message)
    async with (
        run_single_node(tmp_path / "node") as node,
        AsyncClient(node, insecure=True) as client,
    ):
        await client.create_account(ALICE)
        await run(client, source)
        mailbox = await client.find_mailbox(ALICE, "Work")
        [stored] = (await client.list_messages(ALICE, mailbox.id)).messages
        (source / "cur" / MESSAGE).write_bytes(await client.fetch_body(ALICE, stored.id))
        denial = Mock(side_effect=PermissionError(13, "Permission denied"))
        if is_mbox:
            monkeypatch.setattr(FileSource, "_read_mbox", denial)
        else:
            (work / "dovecot-uidlist").symlink_to("missing")
        assert (await run(client, source, expunge=True)).skipped
        assert [each.total_messages for each in await client.list_mailboxes(ALICE)] == [1, 1]

"""Importing from an IMAP server, tested against a scripted server."""

import contextlib
import ssl
import time
from pathlib import Path

import pytest
from tests.unit.node.services.test_node import ALICE, start_fake_node

from imap_server import PASSWORD, ScriptedImapServer, ScriptedMailbox, ScriptedMessage
from mailraft.client import AsyncClient, MailboxRole
from mailraft.cluster.errors import (
    CertificateError,
    CorpusError,
    SettingsError,
    UnreachableError,
)
from mailraft.cluster.ops.certs import authority
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.state import ImportState
from mailraft.migrate.sources import imap, imap_listing
from mailraft.migrate.sources.source import SkippedItem, SourceFolder, SourceMessage

MARCH_MS = 1267524672_000


class SilentProgress:
    """A progress bar that displays nothing."""

    def advance(self, done: int) -> None:
        pass


@pytest.fixture(autouse=True)
def _password(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(imap.PASSWORD_VARIABLE, PASSWORD)


def open_source(server: ScriptedImapServer, scheme: str = "imap") -> imap.ImapSource:
    """Open the scripted server as an import source, as the import command does."""
    return imap.open_server(f"{scheme}://ann%40example.org@localhost:{server.port}")


def read_items(
    server: ScriptedImapServer, scheme: str = "imap"
) -> list[SourceFolder | SourceMessage | SkippedItem]:
    """Return all items that an import reads from the scripted server."""
    source = open_source(server, scheme)
    try:
        return list(source)
    finally:
        source.close()


def test_folder_and_message_metadata() -> None:
    """An IMAP source decodes names, translates special uses and flags, and keeps UIDs and dates."""
    messages = {
        3: ScriptedMessage(b"one", r"\Seen \Recent $Forwarded Travel"),
        9: ScriptedMessage(
            b"two", r"\Answered \Flagged \Draft \Deleted", "02-Mar-2010 11:11:12 +0100"
        ),
    }
    mailboxes = {
        "INBOX": ScriptedMailbox(messages),
        "Entw&APw-rfe": ScriptedMailbox({1: ScriptedMessage(b"three")}, 8, r"\HasChildren \Drafts"),
        "Entw&APw-rfe/2010": ScriptedMailbox(uid_validity=9, subscribed=False),
        "Above": ScriptedMailbox(attributes=r"\Noselect"),
    }
    with ScriptedImapServer(mailboxes).run() as server:
        items = read_items(server)
    drafts = SourceFolder(("Entwürfe",), MailboxRole.DRAFTS, 8, 2)
    assert [each for each in items if isinstance(each, SourceFolder)] == [
        drafts,
        SourceFolder(("Entwürfe", "2010"), None, 9, 1, subscribed=False),
        SourceFolder(("INBOX",), None, 7, 10),
    ]
    three, one, two = (each for each in items if isinstance(each, SourceMessage))
    assert (three.folder, three.uid, three.keywords) == (drafts, 1, ())
    assert (one.uid, one.keywords, one.deleted) == (3, ("$Forwarded", "$seen", "Travel"), False)
    assert (two.uid, two.keywords, two.deleted) == (9, ("$answered", "$draft", "$flagged"), True)
    assert one.received_ms == two.received_ms == MARCH_MS
    assert len({each.key for each in (one, two, three)}) == 3


def test_namespaces() -> None:
    """The INBOX prefix of Courier and Cyrus is removed from names, and shared folders are
    skipped.
    """
    mailboxes = {
        each: ScriptedMailbox()
        for each in ("INBOX", "INBOX.Sent", "INBOX.a.b", "shared.all", "2010")
    }
    namespaces = '(("INBOX." ".")) NIL (("shared." "."))'
    server = ScriptedImapServer(mailboxes, "IMAP4rev1 AUTH=PLAIN NAMESPACE", namespaces, ".")
    with server.run():
        items = read_items(server)
    paths = [each.path for each in items if isinstance(each, SourceFolder)]
    assert paths == [("2010",), ("INBOX",), ("Sent",), ("a", "b")]
    [shared] = (each for each in items if isinstance(each, SkippedItem))
    assert (shared.name, shared.lost) == ("shared/all", False)


@pytest.mark.slow
def test_copies_share_an_original_id() -> None:
    """Copies of a message in two folders are recognized by EMAILID or by Gmail's X-GM-MSGID."""
    for capability, item in (("OBJECTID", "EMAILID (M1)"), ("X-GM-EXT-1", "X-GM-MSGID 12")):
        mailboxes = {
            name: ScriptedMailbox({1: ScriptedMessage(b"one", extra_items=f" {item}")})
            for name in ("INBOX", "All")
        }
        server = ScriptedImapServer(mailboxes, f"IMAP4rev1 AUTH=PLAIN {capability}")
        with server.run():
            ids = {
                each.original_id for each in read_items(server) if isinstance(each, SourceMessage)
            }
        assert ids in ({"M1"}, {"12"})


def test_bodies_are_fetched_in_batches() -> None:
    """Bodies read in order are fetched in batches, byte for byte and without being marked seen."""
    messages = {
        uid: ScriptedMessage(b"* %d FETCH (\r\n) {3}\r\n\x00\xff" % uid) for uid in range(1, 100)
    }
    with ScriptedImapServer(
        {"INBOX": ScriptedMailbox(messages), "Other": ScriptedMailbox({1: ScriptedMessage(b"x")})}
    ).run() as server:
        source = open_source(server)
        items = [each for each in source if isinstance(each, SourceMessage)]
        assert [each.read() for each in items] == [*(mail.raw for mail in messages.values()), b"x"]
        source.close()
    bodies = [each for each in server.commands if "BODY" in each]
    assert len(bodies) < 15
    assert all("BODY.PEEK[]" in each for each in bodies)
    assert not any(each.startswith("SELECT") for each in server.commands)


def test_server_errors_do_not_stop_the_import() -> None:
    """An unreadable message or folder is reported, and all other messages are still read.

    An expunged message is not an error, and an invalid date is treated as unknown.
    """
    messages = {uid: ScriptedMessage(b"%d" % uid) for uid in range(1, 9)}
    messages[5].date = "yesterday"
    mailboxes = {"INBOX": ScriptedMailbox(messages), "Closed": ScriptedMailbox()}
    with ScriptedImapServer(mailboxes, refused={6}).run() as server:
        source = open_source(server)
        items = list(source)
        del messages[7]
        read = {}
        for each in items:
            if isinstance(each, SourceMessage) and each.uid != 6:
                read[each.uid] = each.read()
            elif isinstance(each, SourceMessage):
                with pytest.raises(CorpusError, match="cannot read it"):
                    each.read()
        source.close()
    assert read == {1: b"1", 2: b"2", 3: b"3", 4: b"4", 5: b"5", 7: None, 8: b"8"}
    skipped = [(each.name, each.lost) for each in items if isinstance(each, SkippedItem)]
    assert skipped == [("Closed", True)]
    assert [
        each.uid for each in items if isinstance(each, SourceMessage) and not each.received_ms
    ] == [5]


@pytest.mark.slow
def test_large_folder_is_listed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Listing a folder in batches yields every message once, even with gaps between the UIDs."""
    monkeypatch.setattr(imap_listing, "SEARCH_BATCH_SIZE", 3)
    monkeypatch.setattr(imap, "LIST_BATCH_SIZE", 2)
    uids = [1, 2, 3, 4, 5, 9, 20, 21]
    with ScriptedImapServer(
        {"INBOX": ScriptedMailbox({uid: ScriptedMessage(b"x") for uid in uids})}
    ).run() as server:
        assert [each.uid for each in read_items(server) if isinstance(each, SourceMessage)] == uids


@pytest.mark.slow
def test_lost_connection_is_reopened() -> None:
    """After a lost connection, no message is missed or repeated.

    A second loss in a row is an error.
    """
    messages = {uid: ScriptedMessage(b"%d" % uid) for uid in range(1, 50)}
    with ScriptedImapServer(
        {"INBOX": ScriptedMailbox(messages)}, disconnect_after=3
    ).run() as server:
        source = open_source(server)
        items = [each for each in source if isinstance(each, SourceMessage)]
        assert [each.read() for each in items] == [mail.raw for mail in messages.values()]
        server.disconnect_after = 1
        with pytest.raises(UnreachableError, match="lost twice"):
            list(source)
        source.close()
        server.disconnect_after = 0  # The end of a connection is not a rejected password.
        with pytest.raises(UnreachableError, match="cannot connect"):
            read_items(server)
    with pytest.raises(UnreachableError, match="cannot connect"):
        read_items(server)


@pytest.mark.parametrize("scheme", ["imap", "imaps"])
def test_encryption(scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server's certificate is verified with implicit TLS and with STARTTLS.

    Without TLS, a password is sent only to the loopback interface.
    """
    authority.ensure(tmp_path, authority.names_of([1]))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node-1.pem", tmp_path / "node-1.key")
    server = ScriptedImapServer(
        {"INBOX": ScriptedMailbox()}, "IMAP4rev1 AUTH=PLAIN STARTTLS", context=context
    )
    with server.run(tls=scheme == "imaps"):
        with pytest.raises(CertificateError, match="is not valid"):
            read_items(server, scheme)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert read_items(server, scheme) == [SourceFolder(("INBOX",), None, 7, 1)]
        assert ("STARTTLS" in server.commands) == (scheme == "imap")
    monkeypatch.setattr(imap, "LOOPBACK", set())
    with ScriptedImapServer({"INBOX": ScriptedMailbox()}).run() as server:
        with pytest.raises(SettingsError, match="does not offer STARTTLS"):
            read_items(server)
        assert not any("AUTH" in each for each in server.commands)


def test_passwords(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The password comes from the environment or a file, never from the URL, and is not echoed."""
    (tmp_path / "password").write_text(f"{PASSWORD}\n", "utf-8")
    with ScriptedImapServer({"INBOX": ScriptedMailbox()}).run() as server:
        url = f"imap://ann%40example.org@localhost:{server.port}"
        monkeypatch.setenv(imap.PASSWORD_VARIABLE, "wrong one")
        with pytest.raises(SettingsError, match="rejected the login of ann") as caught:
            read_items(server)
        assert "wrong one" not in str(caught.value)
        source = imap.open_server(url, tmp_path / "password")
        assert list(source) == [SourceFolder(("INBOX",), None, 7, 1)]
        source.close()
    monkeypatch.delenv(imap.PASSWORD_VARIABLE)
    with pytest.raises(SettingsError, match="no password"):
        imap.open_server(url)
    with pytest.raises(SettingsError, match="must not contain a password"):
        imap.open_server("imaps://ann:secret@localhost")


@pytest.mark.parametrize("url", ["imaps://host", "imaps://a@", "pop3://a@b", "imaps://a@b:x"])
def test_invalid_urls_are_rejected(url: str) -> None:
    """An invalid IMAP URL is rejected with an example of a valid one."""
    with pytest.raises(SettingsError) as caught:
        imap.open_server(url)
    assert caught.value.hint == "imaps://user@host"


@pytest.mark.slow
async def test_repeated_import_applies_server_changes(tmp_path: Path) -> None:
    """A repeated import applies the server's new messages, flag changes, moves and expunges."""
    mailboxes = {
        "INBOX": ScriptedMailbox({uid: ScriptedMessage(b"%d" % uid) for uid in range(1, 7)}),
        "Work": ScriptedMailbox(),
    }
    inbox, work = mailboxes["INBOX"].messages, mailboxes["Work"].messages
    async with start_fake_node() as (node, _):
        node.time_ms = time.time_ns() // 1_000_000
        async with AsyncClient(f"127.0.0.1:{node.port}", insecure=True, direct=False) as client:
            await client.create_account(ALICE)
            with ScriptedImapServer(mailboxes).run() as server:

                async def run() -> tuple[int, int, int, int]:
                    with (
                        contextlib.closing(open_source(server)) as mail,
                        ImportState.open(tmp_path / "state", ALICE) as state,
                    ):
                        importer = Importer(client, ALICE, mail, state, "", SilentProgress())
                        report = await importer.run(expunge=True)
                    assert report.skipped == []
                    return report.imported, report.before, report.changed, report.expunged

                assert await run() == (6, 0, 0, 0)
                inbox[7] = ScriptedMessage(b"7")
                inbox[1].flags = r"\Seen later"
                inbox[2].flags = r"\Deleted"
                assert await run() == (1, 6, 2, 0)
                work[1], work[2] = inbox.pop(2), inbox.pop(3)
                del inbox[4]
                assert await run() == (0, 6, 2, 1)
                assert await run() == (0, 6, 0, 0)

            items = {}
            for mailbox in await client.list_mailboxes(ALICE):
                async for each in client.iter_messages(ALICE, mailbox.id):
                    body = await client.fetch_body(ALICE, each.id)
                    items[int(body)] = (
                        mailbox.name,
                        tuple(each.keywords),
                        each.memberships[0].deleted,
                    )
                    assert each.internal_time_ms == MARCH_MS
    assert items == {
        1: ("INBOX", ("$seen", "later"), False),
        2: ("Work", (), True),
        3: ("Work", (), False),
        **dict.fromkeys((5, 6, 7), ("INBOX", (), False)),
    }


def test_special_use_attribute_overrides_folder_name() -> None:
    """A folder does not get a role from its name if the server gives that role to another
    folder.
    """
    with ScriptedImapServer(
        {"Gesendet": ScriptedMailbox(), "Out": ScriptedMailbox(attributes=r"\Sent")}
    ).run() as server:
        roles = [each.role for each in read_items(server) if isinstance(each, SourceFolder)]
    assert roles == [MailboxRole.NONE, MailboxRole.SENT]

"""An import over IMAP survives unusual folder names, unsolicited responses and throttling."""

import contextlib

import pytest

from imap_server import PASSWORD, ScriptedImapServer, ScriptedMailbox, ScriptedMessage
from mailraft.cluster.errors import CorpusError, UnreachableError
from mailraft.migrate.sources import imap, imap_throttling
from mailraft.migrate.sources.source import SkippedItem, SourceMessage

THROTTLED = "BAD Request is throttled. Suggested Backoff Time: 9500 milliseconds"


@pytest.fixture(autouse=True)
def _omit_tls_context(monkeypatch: pytest.MonkeyPatch) -> None:
    """Avoid loading the CA certificates for each connection, because no test here uses TLS."""
    monkeypatch.setattr(imap, "create_client_context", lambda: None)


@pytest.fixture
def delays(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the delays between retries instead of sleeping."""
    recorded: list[float] = []
    monkeypatch.setattr(imap_throttling, "sleep", recorded.append)
    return recorded


def download(
    server: ScriptedImapServer,
) -> tuple[list[tuple[SourceMessage, bytes | None]], list[SkippedItem]]:
    """Return each message with its content, and everything that was skipped."""
    with server.run():
        source = imap.ImapSource("127.0.0.1", server.port, "ann@example.org", PASSWORD, tls=False)
        with contextlib.closing(source):
            items = list(source)
            messages = [(each, each.read()) for each in items if isinstance(each, SourceMessage)]
    return messages, [each for each in items if isinstance(each, SkippedItem)]


@pytest.mark.slow
def test_unusual_folder_names() -> None:
    """Every folder keeps its name and its mail, and a malformed LIST response is reported."""
    names = [  # The name on the wire, on the server and after the import.
        (b"todo[1", "todo[1", "todo[1"),
        (b"007", "007", "007"),
        (b"INBOX", "INBOX", "INBOX"),
        (b"NIL", "NIL", "NIL"),
        (rb'"a \"b\" \\c"', 'a "b" \\c', 'a "b" \\c'),
        (b"{4}\r\na\r\nb", "a\r\nb", "a\r\nb"),
        (b'"x" ("CHILDINFO" ("SUBSCRIBED"))', "x", "x"),
        (b"B&APw-ro", "B&APw-ro", "Büro"),
        ('"Büro"'.encode(), "Büro", "Büro (2)"),
        (b'"K\xf6ln"', "K\udcf6ln", "Köln"),
    ]
    mailboxes = {
        stored: ScriptedMailbox({1: ScriptedMessage(imported.encode())}, subscribed=False)
        for _, stored, imported in names
    }
    lines = [b'* LIST () "/" ' + wire for wire, _, _ in (*names, names[0])]
    messages, skipped = download(
        ScriptedImapServer(mailboxes, raw_list=b"\r\n".join([*lines, b"* LIST odd"]))
    )
    assert sorted((each.folder.path, raw) for each, raw in messages) == sorted(
        ((imported,), imported.encode()) for _, _, imported in names
    )
    assert len(skipped) == 1


@pytest.mark.parametrize(
    "response",
    [
        r"* 2 FETCH (FLAGS (\Deleted))",
        r"* 3 FETCH (UID 9 FLAGS (\Deleted))",
        "* 2 FETCH (FLAGS ([))",
    ],
)
def test_unsolicited_fetch_responses(response: str) -> None:
    """The sequence number in an unsolicited FETCH response is never mistaken for a UID."""
    mailboxes = {
        "INBOX": ScriptedMailbox({2: ScriptedMessage(b"two"), 5: ScriptedMessage(b"five")})
    }
    messages, skipped = download(ScriptedImapServer(mailboxes, unsolicited=response))
    assert [(each.deleted, raw) for each, raw in messages] == [(False, b"two"), (False, b"five")]
    assert not skipped


@pytest.mark.parametrize("verb", ["AUTHENTICATE", "LIST", "LSUB", "EXAMINE", "SEARCH", "FETCH"])
def test_a_throttled_command_is_retried(verb: str, delays: list[float]) -> None:
    """The client waits as long as the server suggests, or else backs off exponentially."""
    failures = {verb: [THROTTLED, "NO [UNAVAILABLE] busy", "NO [LIMIT] slow down"]}
    messages, skipped = download(
        ScriptedImapServer(
            {"INBOX": ScriptedMailbox({2: ScriptedMessage(b"two")})}, failures=failures
        )
    )
    assert ([raw for _, raw in messages], skipped) == ([b"two"], [])
    assert delays == [9.5, 2.0, 4.0]


def test_persistent_throttling_ends_the_import(delays: list[float]) -> None:
    """The import fails with the cause instead of skipping messages or waiting for ever."""
    server = ScriptedImapServer(
        {"INBOX": ScriptedMailbox({2: ScriptedMessage(b"two")})},
        failures={"FETCH": [THROTTLED] * 100},
    )
    with pytest.raises(UnreachableError, match="throttling"):
        download(server)
    assert sum(delays) <= imap_throttling.TOTAL_WAIT_MAX_S


def test_highest_modseq_is_requested() -> None:
    """The source reports HIGHESTMODSEQ, so that MODSEQ never decreases for existing clients."""
    mailboxes = {"INBOX": ScriptedMailbox({2: ScriptedMessage(b"two")}, highest_modseq=2**60)}
    messages, _ = download(ScriptedImapServer(mailboxes, "IMAP4rev1 AUTH=PLAIN ENABLE CONDSTORE"))
    assert [each.folder.highest_modseq for each, _ in messages] == [2**60]


def test_unusual_keywords() -> None:
    """Every atom is a valid keyword and keeps its spelling, and no body is taken for flags."""
    keywords = ("007", "2024", "NIL", "R&D", "gepr&APw-ft", "todo[1")
    message = ScriptedMessage(b"* 1 FETCH (FLAGS (a))", " ".join([r"\Seen", *keywords]))
    [(found, raw)], skipped = download(ScriptedImapServer({"INBOX": ScriptedMailbox({2: message})}))
    assert found.keywords == ("$seen", *keywords)
    assert raw == message.raw
    assert not skipped


def build_aborting_server(aborted: dict[int, str]) -> ScriptedImapServer:
    """Return a server with four messages that disconnects at the given FETCH items."""
    messages = {uid: ScriptedMessage(b"%d" % uid) for uid in range(1, 5)}
    return ScriptedImapServer({"INBOX": ScriptedMailbox(messages)}, aborted=aborted)


def test_disconnection_at_a_damaged_body() -> None:
    """A damaged message does not block the others, and an outage is not taken for damage."""
    with build_aborting_server({2: "BODY"}).run() as server:
        source = imap.ImapSource("127.0.0.1", server.port, "ann@example.org", PASSWORD, tls=False)
        with contextlib.closing(source):
            one, two, three, _ = (each for each in source if isinstance(each, SourceMessage))
            assert one.read() == b"1"
            with pytest.raises(CorpusError, match="disconnects"):
                two.read()
            assert three.read() == b"3"
            server.disconnect_after = 1
            with pytest.raises(UnreachableError, match="lost twice"):
                one.read()


@pytest.mark.slow
def test_disconnections_during_the_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Damaged messages are reported, but too many consecutive ones end the import."""
    monkeypatch.setattr(imap, "ABORTED_MESSAGES_MAX", 1)
    messages, skipped = download(build_aborting_server({1: "SIZE", 3: "SIZE"}))
    assert [raw for _, raw in messages] == [b"2", b"4"]
    assert [each.lost for each in skipped] == [True, True]
    with pytest.raises(UnreachableError, match="lost twice"):
        download(build_aborting_server({1: "SIZE", 2: "SIZE"}))

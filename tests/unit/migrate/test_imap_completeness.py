"""An import over IMAP gets every message once, or else reports it and deletes nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.unit.migrate.test_imap import SilentProgress
from tests.unit.migrate.test_importing import client
from tests.unit.node.services.test_node import ALICE

from imap_server import PASSWORD, ScriptedImapServer, ScriptedMailbox, ScriptedMessage
from mailraft.client import AsyncClient
from mailraft.common.errors import FileError, UnreachableError
from mailraft.migrate.comparison.account import compare_account
from mailraft.migrate.comparison.differences import LOSSES, DifferenceKind
from mailraft.migrate.comparison.digests import ContentDigests, DigestFile
from mailraft.migrate.imports.dry_run import DryRunClient
from mailraft.migrate.imports.importer import Importer
from mailraft.migrate.imports.report import ImportReport
from mailraft.migrate.imports.state import ImportState
from mailraft.migrate.sources import imap
from mailraft.migrate.sources.imap_listing import SEARCH_BATCH_SIZE, list_folder

__all__ = ["client"]

NOTICE = (
    b"From: Microsoft Exchange Server\r\n"
    b"Subject: Retrieval using the IMAP4 protocol failed for the following message:\r\n 2\r\n\r\n"
)


@dataclass
class ImportSite:
    """An account, and the server from which it is imported."""

    client: AsyncClient
    server: ScriptedImapServer
    state_path: Path

    def add_folder(self, name: str, *numbers: int) -> ScriptedMailbox:
        """Give the server a folder with messages whose UID and Gmail ID are their number."""
        messages = {
            each: ScriptedMessage(b"Subject: %d\r\n\r\n" % each, extra_items=f" X-GM-MSGID {each}")
            for each in numbers
        }
        self.server.mailboxes[name] = ScriptedMailbox(messages)
        return self.server.mailboxes[name]

    def _open(self) -> closing[imap.ImapSource]:
        self.server.sent_bodies.clear()
        port = self.server.port
        return closing(imap.ImapSource("127.0.0.1", port, "ann@example.org", PASSWORD, tls=False))

    async def run_import(self, client: DryRunClient | None = None) -> ImportReport:
        """Import the server's mail, and expunge what it no longer has."""
        with self._open() as source, ImportState.open(self.state_path, ALICE) as state:
            importer = Importer(client or self.client, ALICE, source, state, "", SilentProgress())
            return await importer.run(expunge=True)

    async def compare(self, digests: ContentDigests | None = None, kinds=LOSSES) -> list[str]:
        """Return the differences between the account and the server."""
        with self._open() as source:
            digests = digests or ContentDigests()
            comparison = await compare_account(self.client, ALICE, source, None, digests)
        return [each.describe() for each in comparison.tables.iter_differences(kinds)]

    async def count(self) -> dict[str, int]:
        """Return the number of messages in each mailbox."""
        return {each.name: each.total_messages for each in await self.client.list_mailboxes(ALICE)}


@pytest.fixture
async def site(
    client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ImportSite]:
    """Yield an empty account and a server without folders."""
    monkeypatch.setattr(imap, "create_client_context", lambda: None)
    with ScriptedImapServer({}, "IMAP4rev1 AUTH=PLAIN X-GM-EXT-1").run() as server:
        yield ImportSite(client, server, tmp_path / "state")


@pytest.mark.parametrize("part", [slice(-2, None), slice(2)], ids=["newest", "oldest"])
async def test_a_limited_search_is_continued(site: ImportSite, part: slice) -> None:
    """The server need not announce its limit."""
    site.add_folder("INBOX", 1, 2, 5, 6, 7, 20, 21)
    site.server.searched = part
    report = await site.run_import()
    assert (report.imported, report.skipped) == (7, [])
    assert await site.compare() == []


async def test_a_limited_view_is_lifted(site: ImportSite) -> None:
    """Without UIDONLY, Yahoo's count would agree with an incomplete listing."""
    site.add_folder("INBOX", 3, 4, 5)
    site.server.capabilities += " ENABLE UIDONLY MESSAGELIMIT=2"
    site.server.visible_max = 2
    site.server.failures = {"ENABLE": ["NO never", "OK nothing"]}
    for _ in range(2):
        with pytest.raises(UnreachableError, match="may hide messages"):
            await site.run_import()
    report = await site.run_import()
    assert (report.imported, report.skipped) == (3, [])


async def test_a_listing_that_disagrees_removes_nothing(site: ImportSite) -> None:
    """An unlisted message counts neither as deleted, nor as moved to the folder of its copy."""
    inbox = site.add_folder("INBOX", 1, 2, 3)
    await site.run_import()
    inbox.unlisted = {1, 2}
    site.add_folder("Work", 2)
    problem = "INBOX: the server counts 3 messages, but lists 1"
    assert (await site.run_import()).skipped == [problem]
    assert await site.count() == {"INBOX": 3, "Work": 1}
    assert await site.compare() == [f"unreadable: {problem}"]


async def test_a_folder_list_without_the_inbox_removes_nothing(site: ImportSite) -> None:
    """An empty response to LIST does not mean that the user has deleted everything."""
    site.add_folder("INBOX", 1)
    site.add_folder("Work", 2)
    await site.run_import()
    site.server.mailboxes.clear()
    assert "INBOX: the server does not list it" in (await site.run_import()).skipped
    assert await site.count() == {"INBOX": 1, "Work": 1}


@pytest.mark.parametrize(
    ("counts", "problem"),
    [
        ([3, 1, 2], ""),
        ([1, 1, 1], "the server counts 1 messages, but lists 2"),
        ([None] * 3, "the server does not report the number of its messages"),
    ],
)
def test_a_changing_folder_is_listed_again(counts: list[int | None], problem: str) -> None:
    """An expunge or a delivery between the count and the search is no error."""
    statuses = ({} if each is None else {b"EXISTS": each} for each in counts)

    def search(first: int, last: int) -> list[int]:
        return [uid for uid in (4, 9) if first <= uid <= last]

    listing = list_folder(lambda: next(statuses), search)
    assert (list(listing.uids), listing.problem) == ([4, 9], problem)


def _list_searches(uids: range, limit: int) -> list[tuple[int, int]]:
    """List a folder whose server returns only the last UIDs of a search, and return the ranges."""
    ranges = []

    def search(first: int, last: int) -> list[int]:
        ranges.append((first, last))
        return [uid for uid in uids if first <= uid <= last][-limit:]

    listing = list_folder(lambda: {b"EXISTS": len(uids), b"UIDNEXT": uids[-1] + 1}, search)
    assert (list(listing.uids), listing.problem) == (list(uids), "")
    return ranges


def test_a_complete_listing_takes_one_search_for_each_batch() -> None:
    """No search reaches UIDNEXT, because mail that has arrived since is not in the count."""
    size = SEARCH_BATCH_SIZE
    assert _list_searches(range(10, 3 * size, 1000), size) == [(1, 3 * size - 990)]
    assert _list_searches(range(1, size + 6), size) == [(1, size), (size + 1, size + 5)]


def test_a_limited_listing_searches_no_reversed_range() -> None:
    """A server reads the range 7:6 as 6:7 (RFC 9051, section 9), and would repeat a UID."""
    assert _list_searches(range(1, 7), 2) == [(1, 6), (1, 6), (1, 4), (1, 2)]


async def test_a_placeholder_is_skipped_until_the_message_comes(site: ImportSite) -> None:
    """Mail that only quotes or resembles the notice of Exchange is imported."""
    inbox = site.add_folder("INBOX", 1, 2, 3, 4, 5)
    inbox.messages[1].raw = b"Subject: IMAP4\r\n\r\n" + NOTICE
    inbox.messages[2].raw = NOTICE
    inbox.messages[3].raw = NOTICE.replace(b"Server", b"Server <postmaster@example.org>")
    inbox.messages[4].raw = b"Received: by mx.example.org\r\n" + NOTICE
    inbox.messages[5].raw = NOTICE.replace(b"IMAP4", b"POP3")
    problem = "INBOX, UID 2: Exchange sent an error notice in place of the message"
    report = await site.run_import()
    assert (report.imported, report.skipped) == (4, [problem])
    assert await site.compare() == [f"unreadable: {problem}"]
    inbox.messages[2].raw = b"Subject: The contract\r\n\r\n"
    report = await site.run_import()
    assert (report.imported, report.skipped) == (1, [])


async def test_a_message_with_several_labels_is_downloaded_once(site: ImportSite) -> None:
    """This also holds for a dry run, a later label, a lost state and the comparison."""
    site.add_folder("All", *range(1, 10))
    site.add_folder("INBOX", *range(1, 13))
    site.add_folder("Work", 2, 4, 13, 14)
    site.server.mailboxes["INBOX"].messages[20] = site.server.mailboxes["INBOX"].messages.pop(1)
    await site.run_import(await DryRunClient.open(site.client, ALICE, create=False))
    assert len(site.server.sent_bodies) == 14
    site.state_path.unlink()
    await site.run_import()
    assert len(site.server.sent_bodies) == 14
    site.add_folder("Later", 3, 13)
    await site.run_import()
    assert site.server.sent_bodies == []
    assert await site.count() == {"All": 9, "INBOX": 12, "Work": 4, "Later": 2}
    assert await site.compare() == []
    assert len(site.server.sent_bodies) == 14
    site.state_path.unlink()
    assert (await site.run_import()).imported == 0
    assert len(site.server.sent_bodies) == 14


async def test_a_copy_that_cannot_be_linked_is_downloaded(site: ImportSite) -> None:
    """Each copy keeps its own date, flags and bytes, even if the server gives them one ID."""
    site.add_folder("INBOX", 1, 2, 3, 4)
    work = site.add_folder("Work", 1, 2, 3).messages
    work[1].date = "05-Apr-2011 10:00:00 +0000"
    work[2].flags = r"\Seen"
    work[3].raw = b"Subject: another message\r\n\r\n"
    report = await site.run_import()
    assert (report.found, report.imported, report.skipped) == (7, 7, [])
    kinds = {*LOSSES, DifferenceKind.DATE, DifferenceKind.FLAGS}
    assert await site.compare(kinds=kinds) == []
    site.add_folder("Later", 4).messages[4].flags = r"\Seen"
    site.server.refused = {4}
    report = await site.run_import()
    assert (report.found, report.imported, len(report.skipped)) == (8, 0, 1)


async def test_a_comparison_resumes_with_its_cache(site: ImportSite, tmp_path: Path) -> None:
    """The cache serves only the source that filled it, and no other file is overwritten."""
    inbox = site.add_folder("INBOX", 1, 2)
    await site.run_import()
    for source, downloads in (("old", 2), ("old", 0), ("other", 2)):
        assert await site.compare(ContentDigests(DigestFile(tmp_path / "cache", source))) == []
        assert len(site.server.sent_bodies) == downloads
    inbox.messages[3] = ScriptedMessage(b"Subject: late\r\n\r\n")
    assert len(await site.compare(ContentDigests(DigestFile(tmp_path / "cache", "old")))) == 1
    (tmp_path / "notes").write_text("This is not a database.")
    for path in (site.state_path, tmp_path / "notes", tmp_path / "absent" / "cache"):
        with pytest.raises(FileError):
            DigestFile(path, "old")

"""Tests of the untagged responses that report changes after SELECT, SEARCH, NOTIFY and IDLE."""

from __future__ import annotations

import random

import pytest

from imap_client import ImapTestClient, connect_client

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def read_until_prefix(imap_client: ImapTestClient, prefix: str) -> str:
    """Read responses until one starts with the given prefix, and return that response."""
    while not (line := await imap_client.read_line()).startswith(prefix):
        assert line, "the connection ended"
    return line


@pytest.mark.slow
async def test_reselecting_a_mailbox_shows_its_current_state(
    port: int, imap_client: ImapTestClient
) -> None:
    """EXAMINE is accurate despite the cache, even if appends and expunges were equally many."""
    rng, last = random.Random(1), 0
    unseen: dict[int, bool] = {}
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        for _ in range(20):
            for _ in range(rng.randrange(3)):
                last += 1
                unseen[last] = rng.random() < 0.5
                await other.append("INBOX", MAIL, flags="" if unseen[last] else "\\Seen")
            for uid in rng.sample(sorted(unseen), min(len(unseen), rng.randrange(2))):
                await other.ok(f"UID STORE {uid} +FLAGS (\\Deleted)")
                await other.ok("EXPUNGE")
                del unseen[uid]
            select_responses = " ".join(await imap_client.ok("EXAMINE INBOX"))
            assert f"* {len(unseen)} EXISTS" in select_responses
            if any(unseen.values()):
                assert f"[UNSEEN {list(unseen.values()).index(True) + 1}]" in select_responses
            assert await imap_client.ok("UID SEARCH ALL") == [
                " ".join(["* SEARCH", *map(str, unseen)])
            ]


async def test_store_reports_earlier_changes_of_other_sessions(
    port: int, imap_client: ImapTestClient
) -> None:
    """STORE skips reading the mailbox changes only when no other session can have made any."""
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    assert await imap_client.ok("STORE 1 +FLAGS.SILENT (\\Seen)") == []
    async with connect_client(port) as other:
        await other.append("INBOX", MAIL)
    assert "* 2 EXISTS" in await imap_client.ok("STORE 1 +FLAGS (\\Flagged)")


async def test_a_search_is_kept_up_to_date(imap_client: ImapTestClient) -> None:
    """An update context reports changes until it is cancelled, with REMOVEFROM before EXPUNGE."""
    await imap_client.append("INBOX", MAIL, MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    imap_client.send("s SEARCH RETURN (UPDATE PARTIAL 2:9) UNSEEN\r\n")
    search = '* ESEARCH (TAG "s")'
    assert (await imap_client.read_until_tag("s"))[0] == f"{search} PARTIAL (2:9 2:3)"
    assert await imap_client.ok("STORE 1 +FLAGS.SILENT (\\Seen)") == [f"{search} REMOVEFROM (0 1)"]
    await imap_client.ok("STORE 2 +FLAGS (\\Deleted)")
    assert await imap_client.ok("EXPUNGE") == [f"{search} REMOVEFROM (0 2)", "* 2 EXPUNGE"]
    assert (await imap_client.ok("APPEND INBOX {}", MAIL))[-1] == f"{search} ADDTO (0 3)"
    await imap_client.ok('CANCELUPDATE "s"')
    assert await imap_client.ok("STORE 1 -FLAGS.SILENT (\\Seen)") == []


@pytest.mark.slow
async def test_notify_sends_events_between_commands(port: int, imap_client: ImapTestClient) -> None:
    """NOTIFY sends the requested events of any mailbox between commands, and no others."""
    await imap_client.ok("SELECT INBOX")
    assert "BADEVENT" in (await imap_client("NOTIFY SET (personal (AnnotationChange))"))[-1]
    await imap_client.ok(
        "NOTIFY SET (selected (MessageNew (UID) MessageExpunge)) "
        "(subtree Lists (MessageNew MessageExpunge MailboxName))"
    )
    async with connect_client(port) as other:
        await other.ok("CREATE Quiet")
        await other.ok("CREATE Lists")
        assert await imap_client.read_line() == '* LIST () "/" "Lists"'
        await other.append("Lists", MAIL)
        assert (await imap_client.read_line()).startswith('* STATUS "Lists" (MESSAGES 1 UIDNEXT 2 ')
        await other.append("INBOX", MAIL)
        assert await read_until_prefix(imap_client, "* 1 FETCH") == "* 1 FETCH (UID 1)"
        await other.ok("RENAME Lists Old")
        assert await imap_client.read_line() == '* LIST () "/" "Old" ("OLDNAME" ("Lists"))'
    await imap_client.ok("NOTIFY NONE")


async def test_a_disconnect_does_not_end_the_updates_of_another_session(
    port: int, imap_client: ImapTestClient
) -> None:
    """Two idle sessions share the watch of an account, which continues when one disconnects."""
    async with connect_client(port) as other:
        for each in (imap_client, other):
            await each.ok("SELECT INBOX")
            each.send("i IDLE\r\n")
            await read_until_prefix(each, "+")
    async with connect_client(port) as third:
        await third.append("INBOX", MAIL)
    await read_until_prefix(imap_client, "* 1 EXISTS")


async def test_all_sessions_of_a_mailbox_learn_the_same_keywords(
    port: int, imap_client: ImapTestClient
) -> None:
    """A session learns a keyword even if it was set and removed between two of its commands."""
    # The command has two spaces between the literals, as imapclient sends it.
    await imap_client.ok("APPEND INBOX {}  {}", MAIL, MAIL)
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        for sign in "+-":
            await other.ok(f"STORE 1 {sign}FLAGS.SILENT (work)")
    assert (await imap_client.ok("NOOP"))[0].endswith(" work)")

"""What a client is told of changes: when it opens a mailbox again, searches, or waits."""

from __future__ import annotations

import random

from imap_talk import Talk, connected

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def told(talk: Talk, begin: str) -> str:
    """The next answer that begins so."""
    while not (line := await talk.line()).startswith(begin):
        assert line, "the connection ended"
    return line


async def test_a_mailbox_that_is_opened_again_is_as_it_is(port: int, talk: Talk) -> None:
    """Whatever the gateway remembers of it: also where as many came as went."""
    chance, last = random.Random(1), 0
    unseen: dict[int, bool] = {}
    async with connected(port) as other:
        await other.ok("SELECT INBOX")
        for _ in range(20):
            for _ in range(chance.randrange(3)):
                last += 1
                unseen[last] = chance.random() < 0.5
                await other.append("INBOX", MAIL, flags="" if unseen[last] else "\\Seen")
            for uid in chance.sample(sorted(unseen), min(len(unseen), chance.randrange(2))):
                await other.ok(f"UID STORE {uid} +FLAGS (\\Deleted)")
                await other.ok("EXPUNGE")
                del unseen[uid]
            opened = " ".join(await talk.ok("EXAMINE INBOX"))
            assert f"* {len(unseen)} EXISTS" in opened
            if any(unseen.values()):
                assert f"[UNSEEN {list(unseen.values()).index(True) + 1}]" in opened
            assert await talk.ok("UID SEARCH ALL") == [" ".join(["* SEARCH", *map(str, unseen)])]


async def test_a_change_of_flags_tells_what_others_did_before(port: int, talk: Talk) -> None:
    """It does without asking for news only where there can be none."""
    await talk.append("INBOX", MAIL)
    await talk.ok("SELECT INBOX")
    assert await talk.ok("STORE 1 +FLAGS.SILENT (\\Seen)") == []
    async with connected(port) as other:
        await other.append("INBOX", MAIL)
    assert "* 2 EXISTS" in await talk.ok("STORE 1 +FLAGS (\\Flagged)")


async def test_a_search_is_kept_up_to_date(talk: Talk) -> None:
    """Until it is cancelled; what goes leaves it while it has its number (RFC 5267)."""
    await talk.append("INBOX", MAIL, MAIL, MAIL)
    await talk.ok("SELECT INBOX")
    talk.send("s SEARCH RETURN (UPDATE PARTIAL 2:9) UNSEEN\r\n")
    search = '* ESEARCH (TAG "s")'
    assert (await talk.until("s"))[0] == f"{search} PARTIAL (2:9 2:3)"
    assert await talk.ok("STORE 1 +FLAGS.SILENT (\\Seen)") == [f"{search} REMOVEFROM (0 1)"]
    await talk.ok("STORE 2 +FLAGS (\\Deleted)")
    assert await talk.ok("EXPUNGE") == [f"{search} REMOVEFROM (0 2)", "* 2 EXPUNGE"]
    assert (await talk.ok("APPEND INBOX {}", MAIL))[-1] == f"{search} ADDTO (0 3)"
    await talk.ok('CANCELUPDATE "s"')
    assert await talk.ok("STORE 1 -FLAGS.SILENT (\\Seen)") == []


async def test_news_of_any_mailbox_come_between_commands(port: int, talk: Talk) -> None:
    """Those that were asked for (RFC 5465)."""
    await talk.ok("SELECT INBOX")
    assert "BADEVENT" in (await talk("NOTIFY SET (personal (AnnotationChange))"))[-1]
    await talk.ok(
        "NOTIFY SET (selected (MessageNew (UID) MessageExpunge)) "
        "(subtree Lists (MessageNew MessageExpunge MailboxName))"
    )
    async with connected(port) as other:
        await other.ok("CREATE Quiet")
        await other.ok("CREATE Lists")
        assert await talk.line() == '* LIST () "/" "Lists"'
        await other.append("Lists", MAIL)
        assert (await talk.line()).startswith('* STATUS "Lists" (MESSAGES 1 UIDNEXT 2 ')
        await other.append("INBOX", MAIL)
        assert await told(talk, "* 1 FETCH") == "* 1 FETCH (UID 1)"
        await other.ok("RENAME Lists Old")
        assert await talk.line() == '* LIST () "/" "Old" ("OLDNAME" ("Lists"))'
    await talk.ok("NOTIFY NONE")


async def test_who_leaves_does_not_end_the_news_for_another(port: int, talk: Talk) -> None:
    """Both wait for one account, in one watch."""
    async with connected(port) as other:
        for each in (talk, other):
            await each.ok("SELECT INBOX")
            each.send("i IDLE\r\n")
            await told(each, "+")
    async with connected(port) as third:
        await third.append("INBOX", MAIL)
    await told(talk, "* 1 EXISTS")


async def test_all_who_have_a_mailbox_open_know_the_same_keywords(port: int, talk: Talk) -> None:
    """Also one that came and went between two commands."""
    await talk.ok("APPEND INBOX {}  {}", MAIL, MAIL)  # with two blanks, as imapclient sends it
    await talk.ok("SELECT INBOX")
    async with connected(port) as other:
        await other.ok("SELECT INBOX")
        for sign in "+-":
            await other.ok(f"STORE 1 {sign}FLAGS.SILENT (work)")
    assert (await talk.ok("NOOP"))[0].endswith(" work)")

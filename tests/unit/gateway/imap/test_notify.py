"""NOTIFY (RFC 5465)."""

from __future__ import annotations

import re

from imap_client import ImapTestClient, connect_client

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_invalid_combinations_are_rejected(imap_client: ImapTestClient) -> None:
    """NOTIFY gets BAD for the event combinations that RFC 5465 sections 5, 6.1 and 8 forbid."""
    for groups in (
        "(selected (MessageNew))",
        "(selected (FlagChange))",
        "(personal (MessageNew))",
        "(mailboxes INBOX (MessageExpunge))",
        "STATUS (subtree INBOX (FlagChange))",
        "(selected (MailboxName))",
        "(selected NONE) (selected-delayed NONE)",
        "(personal (MessageNew (UID) MessageExpunge))",
    ):
        assert (await imap_client(f"NOTIFY SET {groups}"))[-1].startswith("BAD"), groups


async def test_the_events_of_all_matching_groups_apply(
    port: int, imap_client: ImapTestClient
) -> None:
    """A mailbox gets the events of all matching groups, with HIGHESTMODSEQ under CONDSTORE."""
    await imap_client.ok("CREATE Work")
    await imap_client.ok("ENABLE CONDSTORE")
    await imap_client.ok(
        "NOTIFY SET (personal (SubscriptionChange)) (mailboxes Work (MessageNew MessageExpunge))"
    )
    async with connect_client(port) as other:
        await other.append("Work", MAIL)
        assert re.match(
            r'\* STATUS "Work" \(MESSAGES 1 .*HIGHESTMODSEQ', await imap_client.read_line()
        )
        await other.ok("SUBSCRIBE Work")
        assert await imap_client.read_line() == '* LIST (\\Subscribed) "/" "Work"'
        await other.ok("SUBSCRIBE Missing")
        assert await imap_client.read_line() == '* LIST (\\NonExistent \\Subscribed) "/" "Missing"'


async def test_name_events_cover_the_parent_but_not_renamed_children(
    port: int, imap_client: ImapTestClient
) -> None:
    """MailboxName reports a mailbox and its parent, but not renamed children (RFC 5465, 5.4)."""
    await imap_client.ok("CREATE Work")
    await imap_client.ok("NOTIFY SET (personal (MailboxName))")
    async with connect_client(port) as other:
        await other.ok("CREATE Work/2026")
        assert await imap_client.read_line() == '* LIST () "/" "Work/2026"'
        assert await imap_client.read_line() == '* LIST (\\HasChildren) "/" "Work"'
        await other.ok("RENAME Work Old")
        assert await imap_client.read_line() == '* LIST () "/" "Old" ("OLDNAME" ("Work"))'
        await other.ok("DELETE Old/2026")
        assert await imap_client.read_line() == '* LIST (\\NonExistent) "/" "Old/2026"'


async def test_delayed_expunges_lower_the_highest_modseq(
    port: int, imap_client: ImapTestClient
) -> None:
    """SELECTED-DELAYED defers an expunge until a command allows it (RFC 5465 section 6.1.2)."""
    await imap_client.append("INBOX", MAIL, MAIL, flags="\\Deleted")
    await imap_client.ok("ENABLE QRESYNC")
    [highest] = [line for line in await imap_client.ok("SELECT INBOX") if "HIGHESTMODSEQ" in line]
    await imap_client.ok("NOTIFY SET (selected-delayed (MessageNew MessageExpunge FlagChange))")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("UID EXPUNGE 1")
        await other.ok("UID STORE 2 FLAGS (\\Seen)")
    assert (await imap_client.read_line()).startswith("* 2 FETCH (UID 2 FLAGS (\\Seen) MODSEQ")
    assert await imap_client.read_line() == highest
    assert "* VANISHED 1" in await imap_client.ok("NOOP")


async def test_idle_sends_no_events_after_notify_none(
    port: int, imap_client: ImapTestClient
) -> None:
    """After NOTIFY NONE, IDLE sends no events (RFC 5465 section 4)."""
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("NOTIFY NONE")
    async with connect_client(port) as other:
        await other.append("INBOX", MAIL)
    imap_client.send("i IDLE\r\n")
    assert (await imap_client.read_line()).startswith("+")
    imap_client.send("DONE\r\n")
    assert await imap_client.read_until_tag("i") == ["OK Idle completed"]
    assert "* 1 EXISTS" in await imap_client.ok("NOOP")


async def test_data_of_a_new_message_has_uid_and_modseq_with_condstore(
    imap_client: ImapTestClient,
) -> None:
    """With CONDSTORE, the FETCH response for a new message has UID and MODSEQ (RFC 7162)."""
    await imap_client.ok("SELECT INBOX (CONDSTORE)")
    await imap_client.ok("NOTIFY SET (selected (MessageNew (RFC822.SIZE) MessageExpunge))")
    lines = await imap_client.ok("APPEND INBOX {}", MAIL)
    assert f"* 1 FETCH (RFC822.SIZE {len(MAIL)} UID 1 MODSEQ (2))" in lines


async def test_an_update_context_sends_data_of_new_matching_messages(
    imap_client: ImapTestClient,
) -> None:
    """UPDATE with FETCH items sends EXISTS, FETCH and ESEARCH in order (RFC 5465 section 7)."""
    await imap_client.ok("SELECT INBOX")
    imap_client.send("s SEARCH RETURN (COUNT UPDATE (UID)) SUBJECT one\r\n")
    assert (await imap_client.read_until_tag("s"))[-1].startswith("OK")
    lines = await imap_client.ok("APPEND INBOX {} {}", b"Subject: other\r\n\r\n", MAIL)
    assert lines[0] == "* 2 EXISTS"
    assert lines[2:] == ["* 2 FETCH (UID 2)", '* ESEARCH (TAG "s") ADDTO (0 2)']


async def test_a_flag_change_precedes_its_search_update(
    port: int, imap_client: ImapTestClient
) -> None:
    """With NOTIFY, a flag change precedes the ESEARCH that it causes, even during a FETCH."""
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("SEARCH RETURN (UPDATE) SEEN")
    await imap_client.ok("NOTIFY SET (personal (MailboxName))")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.ok("STORE 1 +FLAGS (\\Seen)")
    flag_change, search_update, _ = await imap_client.ok("FETCH 1 UID")
    assert "\\Seen" in flag_change
    assert search_update.endswith("ADDTO (0 1)")

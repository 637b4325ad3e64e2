"""STATUS (RFC 9051 section 6.3.11, RFC 8438, RFC 9208 section 4.1.4)."""

from imap_client import ImapTestClient

MESSAGE = b"Subject: x\r\n\r\ntext\r\n"


async def test_status_reports_items_in_request_order(imap_client: ImapTestClient) -> None:
    """STATUS reports each requested item once, in the order of the request."""
    await imap_client.append("INBOX", MESSAGE)
    await imap_client.append("INBOX", MESSAGE + b"more\r\n", flags="\\Seen \\Deleted")
    items = "UIDNEXT MESSAGES UNSEEN DELETED SIZE DELETED-STORAGE MESSAGES"
    assert await imap_client.ok(f"STATUS inbox ({items})") == [
        '* STATUS "INBOX" (UIDNEXT 3 MESSAGES 2 UNSEEN 1 DELETED 1 SIZE 46 DELETED-STORAGE 26)'
    ]


async def test_invalid_requests_are_rejected(imap_client: ImapTestClient) -> None:
    """A missing mailbox gets NO without an echo of its name, and an unknown item gets BAD."""
    await imap_client.ok("ENABLE UTF8=ACCEPT")
    [response] = await imap_client("STATUS {} (MESSAGES)", b"a\r\n* BYE")
    assert response.startswith("NO [NONEXISTENT]")
    assert (await imap_client("STATUS INBOX (COLOUR)"))[-1].startswith("BAD")


async def test_size_is_the_sum_of_the_message_sizes(imap_client: ImapTestClient) -> None:
    """SIZE counts the CR that FETCH adds to a bare LF, and follows expunges."""
    await imap_client.append("INBOX", MESSAGE.replace(b"\r", b""), MESSAGE, flags="\\Deleted")
    assert await imap_client.ok("STATUS INBOX (SIZE)") == [
        f'* STATUS "INBOX" (SIZE {2 * len(MESSAGE)})'
    ]
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("UID EXPUNGE 2")
    assert await imap_client.ok("STATUS INBOX (SIZE)") == [
        f'* STATUS "INBOX" (SIZE {len(MESSAGE)})'
    ]

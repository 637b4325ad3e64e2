"""SELECT and EXAMINE (RFC 9051 sections 6.3.2 and 6.3.3, RFC 7162 section 3.2.5)."""

from __future__ import annotations

import re

import pytest

import imap_gateway
from imap_client import ImapTestClient, connect_client
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"


async def test_a_failed_select_closes_the_previous_mailbox(imap_client: ImapTestClient) -> None:
    """After a failed SELECT, the connection is in the authenticated state without a mailbox."""
    assert (await imap_client("SELECT INBOX"))[-1].startswith("OK [READ-WRITE]")
    assert (await imap_client("EXAMINE INBOX"))[-1].startswith("OK [READ-ONLY]")
    closed, tagged = await imap_client("SELECT Missing")
    assert closed.startswith("* OK [CLOSED]")
    assert tagged.startswith("NO [NONEXISTENT]")
    assert (await imap_client("FETCH 1:* FLAGS"))[-1].startswith("BAD")


async def test_qresync_reports_changes_of_the_known_uids(imap_client: ImapTestClient) -> None:
    """QRESYNC reports the changes to the known UIDs, and nothing if the UIDVALIDITY differs."""
    await imap_client.append("INBOX", *[MAIL] * 4)
    await imap_client.ok("ENABLE QRESYNC")
    select_responses = " ".join(await imap_client.ok("SELECT INBOX"))
    [validity], [modseq] = (
        re.findall(rf"{name} (\d+)", select_responses) for name in ("VALIDITY", "MODSEQ")
    )
    await imap_client.ok("STORE 1:* +FLAGS (\\Deleted)")
    await imap_client.ok("UID EXPUNGE 1,3")

    async def changes(parameters: str) -> list[str]:
        lines = await imap_client.ok(f"SELECT INBOX (QRESYNC ({parameters}))")
        return [line.split(" FLAGS")[0] for line in lines if re.search("VANISHED|FETCH", line)]

    assert await changes(f"{validity} {modseq} 1:2") == [
        "* VANISHED (EARLIER) 1",
        "* 1 FETCH (UID 2",
    ]
    assert len(await changes(f"{validity} {modseq}")) == 3
    assert await changes(f"{int(validity) + 1} {modseq}") == []


@pytest.mark.slow
@pytest.mark.parametrize("command", ["UID SEARCH MODSEQ 1", "UID FETCH 1:* FLAGS (CHANGEDSINCE 0)"])
async def test_a_listing_from_modseq_zero_does_not_corrupt_the_index(
    node: str, port: int, imap_client: ImapTestClient, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """A change listing from MODSEQ 0 has no expunges, so it must not update the shared index."""
    await imap_client.append("INBOX", *[MAIL] * 6)
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok("FETCH 1:* FLAGS")
    async with imap_gateway.run_gateway(node) as other_port, connect_client(other_port) as other:
        await other.ok("SELECT INBOX")
        for uid in range(1, 6):
            await other.ok(f"UID STORE {uid} +FLAGS (\\Deleted)")
            await other.ok("EXPUNGE")
    monkeypatch.setattr(limits, "PAGE_SIZE_MAX", 2)
    await imap_client.ok(command)
    async with connect_client(port) as later:
        assert "* 1 EXISTS" in await later.ok("SELECT INBOX")


async def test_the_list_response_has_the_stored_name_and_the_special_use(
    imap_client: ImapTestClient,
) -> None:
    """A name that is not normalized is reported as OLDNAME (RFC 9051 section 6.3.2)."""
    await imap_client.ok("ENABLE IMAP4rev2")
    await imap_client.ok('CREATE "Envoy\u00e9" (USE (\\Sent))')
    response = '* LIST (\\Sent) "/" "Envoy\u00e9"'
    assert response in await imap_client.ok('SELECT "Envoy\u00e9"')
    assert f'{response} ("OLDNAME" ("Envoye\u0301"))' in await imap_client.ok(
        'EXAMINE "Envoye\u0301"'
    )

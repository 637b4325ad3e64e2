"""Mail that leaves again names the address at which it has arrived, and no other recipient."""

from __future__ import annotations

import email
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.accounts.addresses.directory import FORWARD_ATTRIBUTE, FORWARD_ONLY_ATTRIBUTE
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client.ids import request_ids
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import wait_until

TICKET = "anna+43@example.org"
HIDDEN = "bob+hidden@example.org"
MESSAGE = f"From: {DAVE}\r\nMessage-ID: <1@example.com>\r\n\r\nHello\r\n".encode()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        yield running


@pytest.fixture(params=["redirect", "forward"])
async def forwarding_site(site: ReleaseSite, request: pytest.FixtureRequest) -> ReleaseSite:
    """Return the site, on which Anna passes all mail to Carol and keeps no copy."""
    if request.param == "redirect":
        script = f'redirect "{CAROL}";'.encode()
        await AccountScripts(site.client, ANNA).put("main", script, activate=True)
    else:
        attributes = {FORWARD_ATTRIBUTE: CAROL, FORWARD_ONLY_ATTRIBUTE: "true"}
        await site.client.update_account(ANNA, attributes=attributes)
    return site


async def test_only_the_forwarding_address_is_named(forwarding_site: ReleaseSite) -> None:
    """A retry for fewer recipients sends nothing again."""
    site = forwarding_site
    request_id = request_ids.next()
    for recipients in ([HIDDEN, TICKET], [TICKET]):
        await site.client.deliver_to_addresses(
            MESSAGE, recipients, sender=DAVE, request_id=request_id
        )

    async def is_queue_empty() -> bool:
        account = await site.client.get_account(ANNA)
        return "queue/smtp" not in account.document_collections

    await wait_until(is_queue_empty)
    [sent] = site.relay.messages
    assert email.message_from_bytes(sent).get_all("Delivered-To") == [TICKET]
    assert b"bob" not in sent


async def test_returned_mail_names_its_address(forwarding_site: ReleaseSite) -> None:
    """If the relay refuses the only copy, the sender's own fields do not become the first ones."""
    site = forwarding_site
    site.relay.replies = {"RCPT": ["550 5.1.1 unknown"]}
    forged = b"X-Original-To: boss@example.org\r\nDelivered-To: boss@example.org\r\n"
    await site.client.deliver_to_addresses(forged + MESSAGE, [BOB, TICKET], sender=DAVE)
    await wait_until(site.read_inbox)
    [stored] = map(email.message_from_bytes, await site.read_inbox())
    assert (stored["X-Original-To"], stored["Delivered-To"]) == (TICKET, TICKET)

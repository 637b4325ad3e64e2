"""Tests of submissions whose relay is a real Postfix, which returns its bounces over LMTP."""

from __future__ import annotations

from pathlib import Path

import pytest

from postfix_instance import find_missing_requirement, run_postfix
from released_mail import BOB, CAROL, run_release_site
from scripted_relay import wait_until


@pytest.mark.parametrize("discarded_keywords", ["", "dsn"])
async def test_bounces_change_the_status(tmp_path: Path, discarded_keywords: str) -> None:
    """Postfix's reports are matched with and without ENVID, also for an international address."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    async with run_release_site(tmp_path) as site:
        await site.start_gateway(has_relay=False)
        settings = {
            "myhostname": "mail.example.org",
            "mydestination": "",
            "virtual_mailbox_domains": "example.org",
            "virtual_mailbox_maps": "static:all",
            "virtual_transport": f"lmtp:inet:{site.api.addresses['lmtp']}",
            "smtpd_recipient_limit": "2",
            "smtpd_discard_ehlo_keywords": discarded_keywords,
        }
        async with run_postfix(settings, {"mynetworks": "127.0.0.1"}) as postfix:
            site.relay.address = f"127.0.0.1:{postfix.submission_port}"
            await site.start_gateway()
            sent = await site.send("nö@example.org", CAROL, "no+body@example.org", BOB)

            async def has_both_reports() -> bool:
                return len(await site.read_inbox()) == 2

            await site.wait_for_queue()
            await wait_until(has_both_reports)
            await postfix.wait_for_empty_queue()
            assert await site.read_status(sent) == ["FAILED 5.1.1", "RELAYED 2.0.0"] * 2
            assert [recipient for recipient, _ in postfix.relayed] == [CAROL]
            assert len(await site.read_inbox(BOB)) == 1

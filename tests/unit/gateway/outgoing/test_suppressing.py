"""Tests how a suppression list fills itself, on a real gateway and a scripted relay."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from mailraft.accounts.submissions import suppressions
from mailraft.client import errors
from mailraft.cluster.cli import app
from mailraft.gateway.delivery.service import LocalDelivery
from mailraft.v1 import submission_pb2 as pb
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from returned_reports import build_complaint, build_report
from scripted_relay import wait_until

NEWS = b"Message-ID: <news@example.org>\r\n\r\nHello\r\n"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway, on which Anna's list is on."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        await running.client.update_suppression_list(ANNA, enabled=True)
        yield running


async def list_addresses(site: ReleaseSite) -> list[str]:
    """Return the addresses on Anna's list."""
    return sorted([each.email async for each in site.client.list_suppressions(ANNA)])


async def test_only_the_refusal_of_an_address_suppresses_it(site: ReleaseSite) -> None:
    """The same code in reply to MAIL or to the data concerns the sender or the message."""
    for replies in (
        {"MAIL": ["550 5.1.1 unknown"]},
        {".": ["550 5.1.1 unknown"]},
        {"RCPT": ["550 5.1.0 Sender address rejected: User unknown", "552 5.3.4 too large"]},
        {"RCPT": ["554 5.7.1 Relay access denied", "550 5.2.2 full"]},
    ):
        site.relay.replies = replies
        sent = await site.send(CAROL, DAVE)
        await site.wait_for_queue()
        assert [each.split()[0] for each in await site.read_status(sent)] == ["FAILED"] * 2
        assert await list_addresses(site) == []
    site.relay.replies = {"RCPT": ["550 No such user", "450 4.1.1 User unknown"]}
    await site.send(CAROL, DAVE)
    await site.wait_for_queue("deferred")
    assert await list_addresses(site) == [CAROL]


async def test_local_delivery_fills_the_list(site: ReleaseSite) -> None:
    """A gateway without a relay follows the same rules."""
    await site.start_gateway(has_relay=False)
    await site.send(BOB, "nobody@example.org")
    await site.wait_for_queue()
    assert await list_addresses(site) == ["nobody@example.org"]


async def test_a_local_alias_that_needs_a_relay_is_not_suppressed(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The alias loses its local member while the mail is queued, but still exists."""
    deliver = LocalDelivery.deliver_to_addresses

    async def change_and_deliver(*arguments: Any) -> object:
        await site.client.set_alias("team@example.org", [CAROL])
        return await deliver(*arguments)

    monkeypatch.setattr(LocalDelivery, "deliver_to_addresses", change_and_deliver)
    await site.start_gateway(has_relay=False)
    await site.client.set_alias("team@example.org", [BOB])
    sent = await site.send("team@example.org")
    await site.wait_for_queue()
    assert await site.read_status(sent) == ["FAILED 5.1.6"]
    assert await list_addresses(site) == []


@pytest.mark.parametrize("suppressed", [[CAROL], [CAROL, DAVE]])
async def test_queued_mail_is_checked_again(site: ReleaseSite, suppressed: list[str]) -> None:
    """The list is turned on and gains addresses while their mail is deferred."""
    await site.client.update_suppression_list(ANNA, enabled=False)
    site.relay.replies = {"MAIL": ["451 later"]}
    sent = await site.send(CAROL, DAVE)
    await site.wait_for_queue("deferred")
    await site.client.update_suppression_list(ANNA, enabled=True, add=suppressed)
    await site.flush()
    current = await site.client.get_submission(ANNA, sent.id)
    assert [each.email for each in current.recipients if each.suppressed] == suppressed
    expected = [] if DAVE in suppressed else [f"RCPT TO:<{DAVE}> ORCPT=rfc822;{DAVE}"]
    assert site.list_commands("RCPT") == expected
    assert len(site.list_commands("MAIL")) == 1 + len(expected)


async def test_bounces_and_complaints_suppress_their_recipient(site: ReleaseSite) -> None:
    """A report that is delivered again does not undo the removal of its address."""
    bounced = await site.send(CAROL)
    unwanted = await site.send(DAVE)
    await site.wait_for_queue()
    reports = [build_report(bounced.id), build_complaint(unwanted.header_message_id)]
    for report in reports:
        await site.client.deliver_to_addresses(report, ANNA)
    current = await site.client.get_suppression_list(ANNA, [CAROL, DAVE])
    assert [(each.reason, each.submission_id, each.status_code) for each in current.matches] == [
        (pb.SUPPRESSION_REASON_FAILURE, bounced.id, "5.1.1"),
        (pb.SUPPRESSION_REASON_COMPLAINT, unwanted.id, ""),
    ]
    with pytest.raises(errors.RecipientSuppressedError):
        await site.send(CAROL, DAVE)
    await site.client.update_suppression_list(ANNA, remove=[CAROL, DAVE])
    for report in reports:
        await site.client.deliver_to_addresses(report, ANNA)
    assert await list_addresses(site) == []


async def test_a_report_cannot_suppress_somebody_else(site: ReleaseSite) -> None:
    """Dave knows the identifiers of all mail that he has received, and names Carol."""
    own = await site.send(DAVE)
    shared = await site.send(CAROL, DAVE)
    await site.send(DAVE, rest=NEWS)
    batch = await site.send(CAROL, rest=NEWS)
    await site.wait_for_queue()
    for report in (
        build_report("0" * 36),
        build_report(own.id),
        build_complaint(shared.header_message_id, CAROL),
        build_report(shared.id),
        build_complaint("news@example.org", CAROL),
        build_report("", message_id="news@example.org"),
    ):
        await site.client.deliver_to_addresses(report, ANNA)
    assert await site.read_status(batch) == ["FAILED 5.1.1"]
    assert await list_addresses(site) == []
    await site.client.deliver_to_addresses(build_complaint(own.header_message_id, CAROL), ANNA)
    assert await list_addresses(site) == []


async def test_a_member_does_not_suppress_its_alias(site: ReleaseSite) -> None:
    """The sender learns of the failure, whether a bounce or the relay names the member."""
    bounced = await site.send(CAROL)
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report(bounced.id, final=DAVE), ANNA)
    site.relay.replies = {"RCPT": [f"550 5.1.1 <{DAVE}>... User unknown"]}
    refused = await site.send(CAROL)
    await site.wait_for_queue()
    assert await site.read_status(bounced) == ["FAILED 5.1.1"]
    assert await site.read_status(refused) == ["FAILED 5.1.1"]
    assert await list_addresses(site) == []


async def test_the_id_of_a_batch_is_credible(site: ReleaseSite) -> None:
    """Unlike the common Message-ID, it was revealed to one recipient."""
    first = await site.send(CAROL, rest=NEWS)
    await site.send(DAVE, rest=NEWS)
    await site.wait_for_queue()
    await site.client.deliver_to_addresses(build_report(first.id), ANNA)
    assert await list_addresses(site) == [CAROL]


async def test_other_reports_suppress_nobody(site: ReleaseSite) -> None:
    """A delay and the refusal of a message as spam say nothing about the address."""
    sent = await site.send(CAROL)
    await site.wait_for_queue()
    delay = build_report(sent.id, action="delayed").replace(b"4.4.1", b"5.1.1")
    for report in (delay, build_report(sent.id).replace(b"5.1.1", b"5.7.1")):
        await site.client.deliver_to_addresses(report, ANNA)
    assert await site.read_status(sent) == ["FAILED 5.7.1"]
    assert await list_addresses(site) == []


async def test_a_bounce_that_overtakes_the_relay_counts(site: ReleaseSite) -> None:
    """The recipient is still pending when the report arrives."""
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    assert await list_addresses(site) == [CAROL]


async def test_an_interrupted_bounce_is_repeated(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The status is not stored before the address, so the retry of the MTA does both."""

    async def fail(*_: object) -> None:
        raise errors.OverloadedError

    sent = await site.send(CAROL)
    await site.wait_for_queue()
    with monkeypatch.context() as patch:
        patch.setattr(suppressions, "add_if_enabled", fail)
        await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    assert await list_addresses(site) == [CAROL]


@pytest.mark.slow
async def test_the_command_shows_and_changes_the_list(site: ReleaseSite) -> None:
    """A dry run checks the addresses, and changes nothing."""

    async def run(*words: str) -> str:
        options = ["--server", site.api.addresses["node"], "--certs", str(site.api.certs)]
        arguments = ["account", "suppressions", ANNA, *words, *options]
        return (await asyncio.to_thread(CliRunner().invoke, app, arguments)).output

    assert "lacks a domain" in await run("--add", "carol", "--dry-run")
    assert "dry run" in await run("--add", CAROL, "--disable", "--dry-run")
    assert "is on, addresses=0" in await run()
    assert "added=2" in await run("--add", DAVE, "--add", CAROL, "--detail", "unsubscribed")
    assert [each.split()[:2] for each in (await run()).splitlines()[3:]] == [
        [CAROL, "manual"],
        [DAVE, "manual"],
    ]
    await run("--disable", "--remove", CAROL)
    shown = json.loads(await run(CAROL, DAVE, "-o", "json"))
    assert (shown["enabled"], shown["size"]) == (False, 1)
    assert [each["detail"] for each in shown["entries"]] == ["unsubscribed"]

"""Tests of the rules for out-of-office replies, and of their stored and exported forms."""

from __future__ import annotations

import asyncio
from datetime import datetime
from unittest.mock import AsyncMock

import pytest

from mailraft.accounts.administration import forwarding, out_of_office
from mailraft.accounts.administration.authority import NO_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError, StateConflictError
from mailraft.accounts.administration.out_of_office import ReplyChange, change_reply, get_reply
from mailraft.accounts.renaming.account import AccountRename
from mailraft.accounts.scripts.out_of_office import OutOfOfficeReply
from mailraft.client import errors
from mailraft.sieve import Context, Message, Vacation, compile_script, run
from mailraft.v1.cluster_pb2 import GetDeliveryCapabilitiesResponse as Capabilities
from mailraft.v1.session_pb2 import GatewayDelivery
from mailraft.wire.server import access
from renamed_site import open_site
from sharing_steps import create_accounts, create_group, share

ANN = "ann@old.test"
BOB = "bob@old.test"


@pytest.fixture
async def operator(tmp_path, monkeypatch):
    """Yield the context of an operator of a node with two accounts."""
    async with open_site(tmp_path, monkeypatch) as site:
        await create_accounts(site.client, ANN, BOB)
        yield AdminContext.for_operator(site.client)


async def turn_on(context, **values):
    """Turn the reply of ann on, and return its status."""
    return await change_reply(context, ANN, ReplyChange(True, **{"text_body": "Away"} | values))


async def test_both_days_are_included(operator):
    """The period follows daylight saving time, and keeps its days in another time zone."""
    status = await turn_on(operator, first_day="1.3.2130", last_day="1.7.2130", time_zone="berlin")
    for moment, states in {
        "2130-03-01T00:00+01:00": ["scheduled", "active"],
        "2130-07-02T00:00+02:00": ["active", "ended"],
    }.items():
        time_ms = int(datetime.fromisoformat(moment).timestamp()) * 1000
        assert [status.reply.get_state(each) for each in (time_ms - 1, time_ms)] == states
    summary = (await turn_on(operator, time_zone="Tokyo")).summary
    assert summary.endswith("from 1 March 2130 through 1 July 2130 (Asia/Tokyo).")


async def test_values_that_cannot_work_are_refused(operator):
    """The error names its field, and neither it nor a dry run stores anything."""
    for field, values in (
        ("last_day", {"last_day": "yesterday"}),
        ("last_day", {"first_day": "2130-01-02", "last_day": "2130-01-01"}),
        ("first_day", {"first_day": "soon"}),
        ("time_zone", {"time_zone": "Nowhere"}),
        ("subject", {"subject": "two\rlines"}),
        ("text_body", {"text_body": " \n"}),
        ("text_body", {"text_body": "\udcff"}),
        ("text_body", {"text_body": "x" * 10_001}),
    ):
        with pytest.raises(InvalidValueError) as raised:
            await turn_on(operator, **values)
        assert raised.value.field == field
    await change_reply(operator, ANN, ReplyChange(True, text_body="Away"), dry_run=True)
    await change_reply(operator, ANN, ReplyChange(False))
    assert not (await operator.find_account(ANN)).documents


async def test_a_reply_needs_a_finalized_upgrade(tmp_path, monkeypatch):
    """The gateways of 0.6.0 would ignore it."""
    async with open_site(tmp_path, monkeypatch, level=5) as site:
        await site.client.create_account(ANN)
        context = AdminContext.for_operator(site.client)
        with pytest.raises(StateConflictError, match="upgrade finalize"):
            await turn_on(context)
        assert (await get_reply(context, ANN)).state == "off"


async def test_each_obstacle_is_named(operator, monkeypatch):
    """A reply has no warning only if all gateways that receive mail can send it."""
    sending = GatewayDelivery(has_lmtp=True, has_smtp_relay=True)
    listing = AsyncMock()
    monkeypatch.setattr(out_of_office, "read_delivery_capabilities", listing)
    for cause, outcome in {
        "no gateway": Capabilities(),
        "upgraded": Capabilities(settings=[sending], has_older_gateway=True),
        "smtp_relay": Capabilities(settings=[sending, GatewayDelivery(has_lmtp=True)]),
        "unknown": errors.UnavailableError("down"),
    }.items():
        listing.side_effect = [outcome]
        (warning,) = (await turn_on(operator)).warnings
        assert cause in warning
    listing.side_effect = None
    listing.return_value = Capabilities(settings=[sending, GatewayDelivery()])
    assert not (await turn_on(operator)).warnings
    await operator.client.append(ANN, [b"Subject: a\r\n\r\nb\r\n"])
    await operator.client.update_account(ANN, max_bytes=1)
    await forwarding.set_forwarding(operator, ANN, [BOB], keep_copy=False)
    forwarded, full = (await turn_on(operator, subject="Full")).warnings
    assert "without keeping a copy" in forwarded
    assert "is full" in full


async def test_a_delegate_administers_the_whole_account(operator):
    """With fewer rights, the account looks as if it did not exist."""
    client = operator.client
    bob = AdminContext(client, NO_AUTHORITY, user=await operator.find_account(BOB))
    await share(client, ANN, "bob", "lra")
    await share(client, ANN, "bob", "lrswipte", path="")
    for call in (turn_on, lambda context: get_reply(context, ANN)):
        with pytest.raises(errors.AccountNotFoundError):
            await call(bob)
    await create_group(client, "sales@old.test", "bob")
    await share(client, ANN, "$sales", "a", path="")
    assert (await turn_on(bob)).state == "active"
    assert await out_of_office.list_delegating_accounts(bob) == [ANN]


async def test_concurrent_changes_survive_a_rename(operator):
    """Two callers do not undo each other's values, and the reply follows the account."""
    first = await turn_on(operator, html_body="<p>Away</p>")
    changes = (ReplyChange(subject="Leave"), ReplyChange(text_body="Gone"))
    await asyncio.gather(*(change_reply(operator, ANN, each) for each in changes))
    with pytest.raises(errors.EtagMismatchError):
        await change_reply(operator, ANN, ReplyChange(False), etag=first.etag)
    await AccountRename(operator.client, ANN, "amy@new.test").run()
    status = await get_reply(operator, "amy@new.test")
    assert status.reply == OutOfOfficeReply(True, subject="Leave", text_body="Gone")


def test_a_stored_record_becomes_an_equivalent_script():
    """The format of 0.7.0 stays readable, and its script replies in exactly the same period."""
    reply = OutOfOfficeReply.decode(
        rb'{"is_enabled": true, "from_time_ms": 5000, "to_time_ms": 9000, "time_zone": "UTC",'
        rb' "subject": "\"a\"", "text_body": "${b} \\", "html_body": "", "later": 1}'
    )
    script = compile_script(reply.format_script())
    for time_s, count in {4: 0, 5: 1, 8: 1, 9: 0}.items():
        actions = run([script], Message.from_bytes(b"\r\n"), Context(time_s=time_s)).actions
        sent = [(each.subject, each.reason) for each in actions if isinstance(each, Vacation)]
        assert sent == [('"a"', "${b} \\")] * count


def test_commands_and_pages_may_read_the_settings_of_gateways():
    """Commands present the certificate of a service, and need the gateways' time zone too."""
    roles = access.TABLE["/mailraft.v1.ClusterService/GetDeliveryCapabilities"]
    assert {access.Role.SERVICE, access.Role.WEB} <= roles

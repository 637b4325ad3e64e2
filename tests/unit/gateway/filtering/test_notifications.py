"""Tests of notifications and of international addresses at delivery. All tests share one node."""

import email
import email.policy

import pytest
import pytest_asyncio

from filtered_mail import DELIVERED, RecordingRelay, User, make_message, run_filtering_gateway
from imap_gateway import run_single_node
from mailraft.accounts.scripts.script_errors import InvalidScriptError
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient
from mailraft.wire import feature_levels

pytestmark = pytest.mark.asyncio(loop_scope="module")

NOTIFY = 'require ["enotify", "editheader"];'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Yield a client, a gateway and its relay."""
    relay = RecordingRelay()
    async with (
        run_single_node(tmp_path_factory.mktemp("node")) as address,
        AsyncClient(address, insecure=True) as store,
        run_filtering_gateway(address, relay=relay) as gateway,
    ):
        yield store, gateway, relay


async def test_a_notification_is_sent_and_causes_no_other(site):
    """A script chooses neither the envelope sender nor further fields, and cannot form a loop."""
    store, gateway, relay = site
    script = """deleteheader "auto-submitted"; notify :from "Jörg <j@bücher.example>" :message "a
        Bcc: x@example.com" "mailto:phone@example.com?body=%C3%A9&X-A=1%0D%0AX-B:%202";"""
    user = await User.create(store, NOTIFY + script)
    assert await gateway.send(make_message(), user.address) == [DELIVERED]
    envelope, content = await relay.receive()
    assert (envelope.sender, envelope.recipient) == (user.address, "phone@example.com")
    sent = email.message_from_bytes(content, policy=email.policy.default)
    assert sent["Auto-Submitted"] == f'auto-notified; owner-email="{user.address}"'
    assert (sent["From"], sent.get_content()) == ("Jörg <j@xn--bcher-kva.example>", "é\r\n")
    assert (sent["X-A"], sent["X-B"], sent["Bcc"]) == ("1 X-B: 2", None, None)
    await gateway.send(content, user.address)
    await user.save(NOTIFY + 'notify "mailto:last@example.com";')
    await gateway.send(make_message(), user.address)
    assert (await relay.receive())[0].recipient == "last@example.com"
    assert (await user.count_messages(), await user.read_errors()) == ({"INBOX": 3}, [])


async def test_a_retried_delivery_notifies_once(site):
    """The notification is part of the delivery's write, even if that stores no message."""
    store, gateway, relay = site
    user = await User.create(store, NOTIFY + 'notify "mailto:a@example.com"; discard;')
    data = make_message()
    for _ in range(2):
        assert await gateway.send(data, user.address) == [DELIVERED]
    await user.save(NOTIFY + 'notify "mailto:last@example.com";')
    await gateway.send(make_message(), user.address)
    recipients = {(await relay.receive())[0].recipient for _ in range(2)}
    assert (recipients, relay.sent.empty()) == ({"a@example.com", "last@example.com"}, True)


async def test_international_addresses_reach_the_relay(site):
    """Only an international local part needs SMTPUTF8, and vacation matches either spelling."""
    store, gateway, relay = site
    script = """require "vacation"; redirect "jörg@bücher.example";
        vacation :from "me@bücher.example" :addresses "me@bücher.example" "Away.";"""
    user = await User.create(store, script)
    await gateway.send(b"To: me@xn--bcher-kva.example\r\n\r\nHello.\r\n", user.address)
    sent = [await relay.receive() for _ in range(2)]
    (_, reply), (redirect, _) = sorted(sent, key=lambda each: each[0].needs_smtputf8)
    assert (redirect.recipient, redirect.needs_smtputf8) == ("jörg@xn--bcher-kva.example", True)
    assert b"From: <me@xn--bcher-kva.example>\r\n" in reply


async def test_a_name_in_modified_utf7_finds_its_mailbox(site):
    """The decoded name is used only if no mailbox has the literal name."""
    store, gateway, _ = site
    script = """require ["fileinto", "mailbox"]; fileinto :create "R&-D";
        if mailboxexists "B&APw-cher" { fileinto :create "B&APw-cher"; }"""
    user = await User.create(store, script, ["Bücher", "R&D", "R&-D"])
    await gateway.send(make_message(), user.address)
    assert await user.count_messages() == {"Bücher": 1, "R&-D": 1}


async def test_new_extensions_wait_for_their_feature_level(site, monkeypatch):
    """A script that gateways of the last release cannot compile is not stored beside them."""
    user = await User.create(site[0])
    monkeypatch.setattr(feature_levels, "SIEVE_NOTIFY", feature_levels.LEVEL + 1)
    with pytest.raises(InvalidScriptError, match="upgrade finalize"):
        await AccountScripts(site[0], user.name).put("main", NOTIFY.encode())

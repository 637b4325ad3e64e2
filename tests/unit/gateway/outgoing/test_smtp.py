"""Tests of one SMTP submission, on the event loop that a gateway process uses."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest
import uvloop
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from aiosmtplib.protocol import SMTPProtocol

from host_certificates import write_certificate
from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
from mailraft.cluster.process.smtp_relay import load_smtp_relay
from mailraft.gateway.outgoing.smtp import RelayBusyError, SmtpRelay
from mailraft.gateway.queue.handler import ServiceAccessError, ServiceDownError
from scripted_relay import ScriptedRelay, run_relay, wait_until

PASSWORD = "pässword"  # noqa: S105
LOGIN = "AUTH PLAIN " + base64.b64encode(f"\0gateway\0{PASSWORD}".encode()).decode()
CHUNK = (b"x" * 1_022 + b"\r\n") * 1_024


async def generate_chunks() -> AsyncIterator[bytes]:
    """Yield more data than a socket buffers."""
    for _ in range(8):
        yield CHUNK


async def submit_message(relay: SmtpRelay) -> str:
    """Send a message in a session of its own, and return the last reply."""
    session = await relay.open("mx")
    try:
        await session.begin("", 0, is_8bit=False, needs_smtputf8=False)
        await session.add_recipient("carol@example.com")
        return str(await session.send_data(generate_chunks(), lambda: None))
    finally:
        session.close()


def test_submission_works_with_uvloop() -> None:
    """The flow control works with the transports of uvloop, and the session ends with QUIT."""

    async def submit() -> None:
        async with run_relay() as relay:
            reply = await submit_message(SmtpRelay(relay.address))
            assert (reply, relay.messages == [CHUNK * 8]) == ("250 queued", True)
            await wait_until(lambda: relay.commands[-1] == "QUIT")

    uvloop.run(submit())


async def test_unusable_relay_is_a_temporary_failure() -> None:
    """A closed port, or a relay without the required STARTTLS, receives no envelope."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        unreachable = SmtpRelay(f"127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(ServiceDownError, match="cannot connect"):
            await submit_message(unreachable)
    async with run_relay() as relay:
        with pytest.raises(ServiceDownError, match="STARTTLS"):
            await submit_message(SmtpRelay(relay.address, starttls=True))
        assert not [each for each in relay.commands if each.startswith("MAIL")]


def secure_relay(relay: ScriptedRelay, directory: Path, mode: str, **login: object) -> SmtpRelay:
    """Make a relay offer TLS and a login, and return what a gateway builds from its settings."""
    certificate, key = write_certificate(directory, "relay", "localhost")
    relay.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    relay.tls.load_cert_chain(certificate, key)
    relay.extensions += ("AUTH LOGIN PLAIN", mode.upper())
    (directory / "secret").write_text(PASSWORD + "\n", "utf-8")
    settings = SmtpRelaySettings(
        insecure=True,
        smtp_relay=relay.address.replace("127.0.0.1", "localhost"),
        smtp_relay_ca_file=certificate,
        smtp_relay_username="gateway",
        **(login or {"smtp_relay_password_file": directory / "secret"}),
        **{f"smtp_relay_{mode}": True},
    )
    return load_smtp_relay(settings)


async def submit_and_disconnect(client: SmtpRelay) -> str:
    """Send a message, and wait for the TLS shutdown, which must end before the event loop does."""
    original = SMTPProtocol.connection_lost
    with patch.object(SMTPProtocol, "connection_lost", autospec=True, side_effect=original) as lost:
        try:
            return await submit_message(client)
        finally:
            loop = asyncio.get_running_loop()
            await wait_until(lambda: any(c.args[0]._loop is loop for c in lost.call_args_list))


@pytest.mark.parametrize("mode", ["starttls", "implicit_tls"])
async def test_login_follows_a_verified_handshake(tmp_path: Path, mode: str) -> None:
    """The password goes only to a relay whose certificate has the right issuer and name."""
    async with run_relay() as relay:
        client = secure_relay(relay, tmp_path, mode)
        for wrong in (replace(client, authorities=None), replace(client, address=relay.address)):
            with pytest.raises(ServiceAccessError, match="certificate verify failed"):
                await wrong.check("mx")
        assert LOGIN not in relay.commands
        submission = submit_and_disconnect(client)
        assert await asyncio.to_thread(uvloop.run, submission) == "250 queued"
        assert LOGIN in relay.commands
        assert relay.messages == [CHUNK * 8]


@pytest.mark.parametrize(
    ("step", "reply"),
    [("AUTH", f"535 5.7.8 {LOGIN}"), ("STARTTLS", "554 no"), ("MAIL", "530 5.7.0 log in first")],
)
async def test_refused_access_is_temporary(tmp_path: Path, step: str, reply: str) -> None:
    """A 5xx reply about the session fails no mail, and the error never quotes the password."""
    async with run_relay() as relay:
        client = secure_relay(relay, tmp_path, "starttls")
        relay.replies = {step: [reply]}
        with pytest.raises(ServiceAccessError, match=reply[:3]) as caught:
            await submit_and_disconnect(client)
        assert LOGIN not in str(caught.value)
        assert PASSWORD not in repr(client)


def test_login_without_tls_is_refused() -> None:
    """No configuration sends the password in clear."""
    with pytest.raises(ValueError, match="requires smtp_relay_starttls"):
        SmtpRelaySettings(
            insecure=True,
            smtp_relay="127.0.0.1:25",
            smtp_relay_username="gateway",
            smtp_relay_password_file=Path("secret"),
        )
    with pytest.raises(ValueError, match="requires TLS"):
        SmtpRelay("127.0.0.1:25", username="gateway", password=PASSWORD)


@pytest.mark.parametrize("step", ["CONNECT", "EHLO", "STARTTLS", "AUTH", "MAIL", "DATA"])
async def test_throttling_is_recognized_at_each_step(tmp_path: Path, step: str) -> None:
    """A throttled session is not reported as a fault of TLS or of the password."""
    async with run_relay() as relay:
        client = secure_relay(relay, tmp_path, "starttls")
        relay.replies = {step: ["454 4.7.0 Too many login attempts, please try again later."]}
        with pytest.raises(RelayBusyError, match="454"):
            await submit_and_disconnect(client)


async def test_login_with_xoauth2(tmp_path: Path) -> None:
    """The client credentials yield a token, which no error quotes."""
    forms = []

    async def issue(request: web.BaseRequest) -> web.Response:
        forms.append(dict(await request.post()))
        return web.json_response({"access_token": "t0ken", "expires_in": 3599})

    async with run_relay() as relay, RawTestServer(issue) as provider:
        client = secure_relay(
            relay,
            tmp_path,
            "starttls",
            smtp_relay_token_url=str(provider.make_url("/")),
            smtp_relay_client_id="id",
            smtp_relay_client_secret_file=tmp_path / "secret",
            smtp_relay_scope="mail",
        )
        with pytest.raises(ServiceAccessError, match="does not offer AUTH XOAUTH2"):
            await submit_and_disconnect(client)
        relay.extensions += ("AUTH XOAUTH2",)
        assert await submit_and_disconnect(client) == "250 queued"
        relay.replies = {"AUTH": ["334 e30=", "535 5.7.8 t0ken"]}
        with pytest.raises(ServiceAccessError, match=r"refused the login \(535 5.7.8\)$"):
            await submit_and_disconnect(client)
    response = base64.b64encode(b"user=gateway\x01auth=Bearer t0ken\x01\x01").decode()
    assert f"AUTH XOAUTH2 {response}" in relay.commands
    credentials = {"client_id": "id", "client_secret": PASSWORD}
    assert forms == [{"grant_type": "client_credentials", "scope": "mail", **credentials}]


@pytest.mark.parametrize("mechanism", ["PLAIN", "XOAUTH2"])
async def test_long_credentials_wait_for_the_challenge(tmp_path: Path, mechanism: str) -> None:
    """No AUTH command exceeds 512 bytes, and a refused one is not followed by the secret."""
    secret = "s" * 400
    async with run_relay() as relay:
        client = replace(secure_relay(relay, tmp_path, "starttls"), password=secret)
        credentials = f"\0gateway\0{secret}"
        if mechanism == "XOAUTH2":
            relay.extensions += ("AUTH XOAUTH2",)
            client = replace(client, tokens=Mock(get=AsyncMock(return_value=secret)))
            credentials = f"user=gateway\x01auth=Bearer {secret}\x01\x01"
        response = base64.b64encode(credentials.encode()).decode()
        relay.replies = {"AUTH": ["504 5.5.4 no", "334 "]}
        with pytest.raises(ServiceAccessError, match="504"):
            await submit_and_disconnect(client)
        assert response not in relay.commands
        assert await submit_and_disconnect(client) == "250 queued"
    assert relay.commands[relay.commands.index(response) - 1] == f"AUTH {mechanism}"

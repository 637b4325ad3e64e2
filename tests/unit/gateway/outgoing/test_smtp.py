"""Tests of one SMTP submission, on the event loop that a gateway process uses."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import uvloop
from aiosmtplib.protocol import SMTPProtocol

from host_certificates import write_certificate
from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
from mailraft.cluster.process.smtp_relay import load_smtp_relay
from mailraft.gateway.outgoing.smtp import SmtpRelay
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


def secure_relay(relay: ScriptedRelay, directory: Path, mode: str) -> SmtpRelay:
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
        smtp_relay_password_file=directory / "secret",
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

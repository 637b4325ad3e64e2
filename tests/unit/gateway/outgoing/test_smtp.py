"""Tests of one SMTP submission, on the event loop that a gateway process uses."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator

import pytest
import uvloop

from mailraft.gateway.outgoing.smtp import SmtpEnvelope, SmtpRelay
from mailraft.gateway.queue.handler import ServiceDownError
from scripted_relay import run_relay, wait_until

ENVELOPE = SmtpEnvelope("", "carol@example.com", 0, is_8bit=False, needs_smtputf8=False)
CHUNK = (b"x" * 1_022 + b"\r\n") * 1_024


async def generate_chunks() -> AsyncIterator[bytes]:
    """Yield more data than a socket buffers."""
    for _ in range(8):
        yield CHUNK


def test_submission_works_with_uvloop() -> None:
    """The flow control works with the transports of uvloop, and the session ends with QUIT."""

    async def submit() -> None:
        async with run_relay() as relay:
            reply = await SmtpRelay(relay.address).submit(
                "mx", ENVELOPE, generate_chunks(), lambda: None
            )
            assert (reply, relay.messages == [CHUNK * 8]) == ("250 queued", True)
            await wait_until(lambda: relay.commands[-1] == "QUIT")

    uvloop.run(submit())


async def test_unusable_relay_is_a_temporary_failure() -> None:
    """A closed port, or a relay without the required STARTTLS, receives no envelope."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        unreachable = SmtpRelay(f"127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(ServiceDownError, match="cannot connect"):
            await unreachable.submit("mx", ENVELOPE, generate_chunks(), lambda: None)
    async with run_relay() as relay:
        with pytest.raises(ServiceDownError, match="STARTTLS"):
            await SmtpRelay(relay.address, starttls=True).submit(
                "mx", ENVELOPE, generate_chunks(), lambda: None
            )
        assert not [each for each in relay.commands if each.startswith("MAIL")]

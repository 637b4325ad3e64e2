"""Tests of Postfix's lookups of the recipient of the alarms while the store is down."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.gateway.postfix.maps import SocketmapServer
from mailraft.wire import errors


@pytest.mark.parametrize(
    ("lookup", "reply"),
    [
        (b"aliases ops@example.net", b"NOTFOUND"),
        (b"domains example.net", b"NOTFOUND"),
        (b"aliases other@example.net", b"TEMP"),
        (b"domains example.org", b"TEMP"),
    ],
)
async def test_only_the_outside_recipient_is_reported_absent(lookup: bytes, reply: bytes) -> None:
    """A domain that the gateway knows to be hosted is never denied."""
    gate = Mock(check=Mock(side_effect=errors.NoLeaderError()))
    resolver = AddressResolver(Mock(), ["example.org"], gate=gate)
    keys = ("ops@example.net", "example.net", "example.org")
    server = SocketmapServer(resolver, is_outside_recipient=keys.__contains__)
    async with run_listener(server.serve) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"%d:%s," % (len(lookup), lookup))
        response = await reader.readuntil(b",")
        writer.close()
        await writer.wait_closed()
    assert response.partition(b":")[2].startswith(reply)

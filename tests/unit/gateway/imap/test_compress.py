"""COMPRESS (RFC 4978)."""

from __future__ import annotations

import asyncio
import zlib
from unittest.mock import Mock

from imap_client import RESPONSE_TIMEOUT_S, ImapTestClient, connect_client
from mailraft.gateway.imap.grammar.output import ResponseWriter


async def test_both_directions_are_compressed(imap_client: ImapTestClient) -> None:
    """Commands and responses are compressed and flushed, and a second COMPRESS is rejected."""
    await imap_client.ok("COMPRESS DEFLATE")
    deflate, inflate = zlib.compressobj(wbits=-15), zlib.decompressobj(wbits=-15)
    for command, expected in (
        (b"a NOOP\r\n", b"a OK "),
        (b"b COMPRESS DEFLATE\r\n", b"b NO [COMPRESSIONACTIVE] "),
    ):
        imap_client.send(deflate.compress(command) + deflate.flush(zlib.Z_SYNC_FLUSH))
        received = b""
        while not received.endswith(b"\r\n"):
            data = await asyncio.wait_for(imap_client.reader.read(4096), RESPONSE_TIMEOUT_S)
            assert data
            received += inflate.decompress(data)
        assert received.startswith(expected)


async def test_a_refusal_leaves_the_connection_uncompressed(
    port: int, imap_client: ImapTestClient
) -> None:
    """COMPRESS with an unknown algorithm or before login gets BAD and starts no compression."""
    assert (await imap_client("COMPRESS GZIP"))[0].startswith("BAD")
    await imap_client.ok("NOOP")
    async with connect_client(port, "") as anonymous:
        assert (await anonymous("COMPRESS DEFLATE"))[0].startswith("BAD")
        await anonymous.ok("NOOP")


async def test_pipelined_data_closes_the_connection(imap_client: ImapTestClient) -> None:
    """Data pipelined after COMPRESS causes BYE, because it may or may not be compressed."""
    imap_client.send("a COMPRESS DEFLATE\r\nb NOOP\r\n")
    assert (await imap_client.read_line()).startswith("* BYE")


def test_the_bye_at_shutdown_is_compressed() -> None:
    """A response that bypasses the buffer, as BYE does at shutdown, is still compressed."""
    stream = Mock()
    output = ResponseWriter(stream, timeout_s=1)
    output.compress()
    output.write_unbuffered(b"* BYE\r\n")
    assert zlib.decompressobj(wbits=-15).decompress(stream.write.call_args.args[0]) == b"* BYE\r\n"

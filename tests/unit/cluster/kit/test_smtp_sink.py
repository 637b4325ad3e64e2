"""Tests the SMTP server of the test kit over a socket."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest

from mailraft.cluster.kit import smtp_sink
from mailraft.cluster.kit.listener import run_listener
from mailraft.cluster.kit.smtp_sink import OK, SinkMessage, SmtpSink

ENVELOPE = b"MAIL FROM:<a@example.org> ENVID=x+2By\r\nRCPT TO:<b@example.net>\r\n"


@asynccontextmanager
async def run_sink():
    """Yield the port of a sink that refuses one address, and the list of its messages."""
    messages = []

    def accept(message):
        messages.append(message)
        return OK

    sink = SmtpSink(accept, lambda address: "550 no" if address == "no@example.net" else OK)
    async with run_listener(sink.serve) as port:
        yield port, messages


async def converse(port, commands):
    """Send commands and QUIT, and return the codes of all replies."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(commands + b"QUIT\r\n")
        lines = (await reader.read()).splitlines()
    return [int(each[:3]) for each in lines if each[3:4] != b"-"]


async def test_messages_are_received_unchanged():
    """Dots are unstuffed only at the start of a line, even of one that exceeds the buffer."""
    long_line = b"." * 300_000 + b"\r\n"
    first = ENVELOPE + b"RCPT TO:<no@example.net>\r\nDATA\r\n..\r\n." + long_line + b".\r\n"
    second = b"mail from:<>\r\nrcpt to:<c@example.net>\r\ndata\r\n.\r\n"
    async with run_sink() as (port, messages):
        codes = await converse(port, b"EHLO test\r\n" + first + second)
    assert codes == [220, 250, 250, 250, 550, 354, 250, 250, 250, 354, 250, 221]
    assert messages == [
        SinkMessage("a@example.org", ("b@example.net",), b".\r\n" + long_line, "x+y"),
        SinkMessage("", ("c@example.net",), b""),
    ]


@pytest.mark.parametrize(
    ("commands", "code"),
    [
        (b"NOOP\r\n", 250),
        (b"VRFY a\r\n", 502),
        (b"MAIL a@example.org\r\n", 501),
        (b"RCPT TO:<b@example.net>\r\n", 503),
        (ENVELOPE + b"RCPT b\r\n", 501),
        (ENVELOPE + b"RSET\r\nDATA\r\n", 503),
        (ENVELOPE + b"RSET\r\nRCPT TO:<c@example.net>\r\n", 503),
        (ENVELOPE + b"EHLO test\r\nDATA\r\n", 503),
        (ENVELOPE + b"MAIL FROM:<>\r\nDATA\r\n", 503),
        (ENVELOPE + b"RCPT TO:<c@example.net>\r\n", 452),
        (ENVELOPE + b"DATA\r\n123456789\r\nNOOP\r\n.\r\n", 552),
        (ENVELOPE + b"DATA\r\n123456789\r\nNOOP\r\n.\r\nDATA\r\n", 503),
    ],
)
async def test_the_session_continues_after_a_refusal(commands, code, monkeypatch):
    """A wrong order, bad syntax and an exceeded limit each get their reply, and store nothing."""
    monkeypatch.setattr(smtp_sink, "RECIPIENTS_MAX", 1)
    monkeypatch.setattr(smtp_sink, "MESSAGE_MAX_BYTES", 10)
    async with run_sink() as (port, messages):
        assert (await converse(port, commands))[-2:] == [code, 221]
    assert messages == []


async def test_connections_are_limited(monkeypatch):
    """A connection above the limit is refused until another one has ended."""
    monkeypatch.setattr(smtp_sink, "CONNECTIONS_MAX", 1)
    async with run_sink() as (port, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            await reader.readline()
            refused_reader, refused_writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(refused_writer):
                assert (await refused_reader.read()).startswith(b"421 ")
            writer.write(b"QUIT\r\n")
            await reader.read()
        assert await converse(port, b"") == [220, 221]

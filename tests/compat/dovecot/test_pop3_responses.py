"""Compares the POP3 responses of mailraft with those of Dovecot's pop3d, on real and odd mail.

MAILRAFT_POP3_CORPUS names a corpus whose messages are compared too.
"""

from __future__ import annotations

import os
from itertools import islice
from pathlib import Path

import pytest
from tests.compat.dovecot.pop3_servers import create_site, needs_dovecot

from mailraft.migrate.corpus import Corpus, default_path
from managesieve_client import encode_plain
from pop3_client import connect_pop3

pytestmark = [needs_dovecot, pytest.mark.slow]

ODD_MESSAGES = (
    b"Subject: a\n\n.\n..\n.text\nno final line ending",
    b"Subject: a\r\n\r\nCRLF\r\n.\r\nand LF\n.\nbare CR\r.\r\r\n\r",
    b"Subject: only a header\n",
    b"Subject: no line ending",
    b"\nno header\n\n\n",
    b"Subject: \xff\n \n\n\0\xe4\n" + b"long" * 30_000 + b"\n.",
    b"Subject: streamed\n\n" + b".234567\n" * 70_000,
)
BEFORE_LOGIN = (
    *(b"STAT", b"NOOP", b"PASS secret", b"AUTH UNKNOWN", b"AUTH PLAIN", b"*", b"STLS", b"user a"),
    b"AUTH PLAIN " + encode_plain("alice"),
)
AFTER_LOGIN = (
    *(b"LIST 1", b"list 0", b"LIST 999999", b"LIST x", b"LIST 1x", b"LIST -1", b"LIST  01"),
    *(b"UIDL 2", b"UIDL 0", b"RETR", b"RETR 1 2", b"TOP 1", b"TOP 1 -1", b"TOP 1 4294967296"),
    *(b"RETR " + b"9" * 30, b"DELE 2", b"DELE 2", b"RETR 2", b"TOP 2 0", b"LIST 2", b"UIDL 2"),
    *(b"STAT", b"LIST", b"UIDL", b"RSET", b"STAT", b"LAST", b"USER alice", b"STLS", b"NOOP"),
    *(b"LIST 1 ", b"NOOP x", b"DELE 3", b"QUIT"),
)
# For each command on which the servers differ: the results of Dovecot and of mailraft.
DIFFERENCES = {
    b"AUTH UNKNOWN": ("-ERR AUTH", "-ERR"),  # With that code, clients ask for another password.
    b"LIST 1 ": ("-ERR", "+OK"),
    b"NOOP x": ("+OK", "-ERR"),
}
_WITH_DEFINED_TEXT = (b"STAT", b"LIST ", b"UIDL ", b"RETR ")


async def record_sessions(port, count):
    """Return each command with its result, and with its text and data where they are defined."""
    transfers = [
        command % number
        for number in range(1, count + 1)
        for command in (b"RETR %d", b"TOP %d 0", b"TOP %d 3")
    ]
    transcript = []
    for name, commands in (
        ("", [*BEFORE_LOGIN, *transfers, *AFTER_LOGIN]),
        ("alice", [b"STAT", b"LIST", b"UIDL"]),
    ):
        async with connect_pop3(port, name) as client:
            for command in commands:
                result, text, data = await client(command)
                is_defined = result == "+OK" and command.startswith(_WITH_DEFINED_TEXT)
                transcript.append((command, result, text if is_defined else "", data))
    return transcript


@pytest.mark.timeout(1_800)
async def test_responses_equal_those_of_dovecot():
    """Both servers send the same statuses, sizes, UIDLs and bytes, except where that is listed."""
    path = os.environ.get("MAILRAFT_POP3_CORPUS")
    corpus = Corpus(Path(path)) if path else islice(Corpus(default_path()), 40)
    async with create_site() as site:
        for raw in (*ODD_MESSAGES, *(each.raw for each in corpus if each.raw)):
            site.deliver_to_maildir(raw)
        async with site.serve_with_dovecot():
            async with connect_pop3(site.port) as client:  # Dovecot assigns the UIDs now.
                count = len(await client.list_uidls())
                await client("QUIT")
            await site.import_mail()
            expected = await record_sessions(site.port, count)
        async with site.serve_with_mailraft():
            actual = await record_sessions(site.port, count)
    differences = {
        theirs[0]: (theirs[1], ours[1])
        for theirs, ours in zip(expected, actual, strict=True)
        if theirs != ours
    }
    assert differences == DIFFERENCES

"""Chooses the FETCH commands for a mailbox, and records and compares their exact responses."""

from __future__ import annotations

import itertools
import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

from bench.logins import PASSWORD

from mailraft.cluster.control.topology.addresses import split_address

DEADLINE_S = 300.0
BLOCK_MESSAGES = 10
SUMMARY = "RFC822.SIZE ENVELOPE BODY BODYSTRUCTURE"
# A gateway chooses how it reads a message from all the items of a command, so combinations matter.
ITEM_SETS = (
    "ENVELOPE",
    "RFC822.SIZE",
    "BODYSTRUCTURE",
    "BODY.PEEK[]",
    "BODY.PEEK[HEADER] BODY.PEEK[TEXT]",
    "BODY.PEEK[1] BODY.PEEK[1.MIME] BODY.PEEK[1.2] BODY.PEEK[2.HEADER] BODY.PEEK[2.TEXT]",
    "FLAGS RFC822.SIZE BODY.PEEK[HEADER.FIELDS (From To Subject Date Message-ID References)]",
    "BODY.PEEK[HEADER.FIELDS.NOT (Received Subject)]",
    "BODY.PEEK[]<700.2048>",
    "BODY.PEEK[TEXT]<3.500> BODY.PEEK[1]<0.64> BODY.PEEK[]<9000000.1>",
    "BINARY.PEEK[] BINARY.SIZE[]",
    "BINARY.SIZE[1] BINARY.PEEK[1] BINARY.PEEK[2]<5.300>",
    f"FLAGS INTERNALDATE BODY.PEEK[] {SUMMARY} BODY.PEEK[HEADER.FIELDS (To)] EMAILID PREVIEW",
)
_LITERAL = re.compile(rb"\{(\d+)\}\r\n$")


class Fetch(NamedTuple):
    """One command for a range of UIDs, or one pipelined command for each of them."""

    revision: int
    uids: range
    items: str
    is_pipelined: bool = False

    def list_commands(self) -> list[str]:
        if self.is_pipelined:
            return [f"UID FETCH {uid} ({self.items})" for uid in self.uids]
        return [f"FETCH {self.uids[0]}:{self.uids[-1]} ({self.items})"]


# The tagged and untagged responses, each with its literals, by account and command.
Transcript = dict[tuple[str, Fetch], list[bytes]]


def plan_whole_mailbox(count: int, revisions: Sequence[int]) -> Iterator[Fetch]:
    """Fetch every summary in both revisions, and every body in the first one."""
    uids = range(1, count + 1)
    yield from (Fetch(revision, uids, SUMMARY) for revision in revisions)
    yield Fetch(revisions[0], uids, "BODY.PEEK[]")


def plan_blocks(count: int, revisions: Sequence[int]) -> Iterator[Fetch]:
    """Fetch blocks of messages until every block and every variant of a command has been used."""
    uids = range(1, count + 1)
    blocks = [uids[first : first + BLOCK_MESSAGES] for first in range(0, count, BLOCK_MESSAGES)]
    variants = list(itertools.product(revisions, (False, True), ITEM_SETS))
    for number in range(max(len(blocks), len(variants))):
        revision, is_pipelined, items = variants[number % len(variants)]
        yield Fetch(revision, blocks[number % len(blocks)], items, is_pipelined)


class _Connection:
    def __init__(self, address: str) -> None:
        self._socket = socket.create_connection(split_address(address), DEADLINE_S)
        self._file = self._socket.makefile("rb")

    def examine_inbox(self, account: str, revision: int) -> None:
        enable = ["ENABLE IMAP4rev2"] if revision == 2 else []
        for command in (f"LOGIN {account} {PASSWORD}", *enable, "EXAMINE INBOX"):
            status = self.run_commands([command])[-1]
            assert status.startswith(b"t0 OK"), status

    def run_commands(self, commands: Sequence[str]) -> list[bytes]:
        lines = (f"t{number} {command}\r\n" for number, command in enumerate(commands))
        self._socket.sendall("".join(lines).encode())
        responses, pending = [], len(commands)
        while pending:
            parts = [self._file.readline()]
            while literal := _LITERAL.search(parts[-1]):
                parts += [self._file.read(int(literal[1])), self._file.readline()]
            assert parts[-1], f"the gateway has closed the connection during {commands[-pending]}"
            responses.append(b"".join(parts))
            pending -= parts[0].startswith(b"t")
        return responses

    def close(self) -> None:
        self._file.close()
        self._socket.close()


def record_responses(address: str, account: str, fetches: Iterator[Fetch]) -> Transcript:
    """Run the commands in the INBOX of an account, on one connection for each revision."""
    with ExitStack() as stack:
        connections = {each: stack.enter_context(closing(_Connection(address))) for each in (1, 2)}
        for revision, connection in connections.items():
            connection.examine_inbox(account, revision)
        return {
            (account, fetch): connections[fetch.revision].run_commands(fetch.list_commands())
            for fetch in fetches
        }


def list_differences(expected: Transcript, actual: Transcript) -> Iterator[str]:
    """Describe each response that differs, with the bytes around its first difference."""
    for (account, fetch), responses in expected.items():
        for old, new in itertools.zip_longest(responses, actual[account, fetch], fillvalue=b""):
            if old != new:
                offset = len(os.path.commonprefix([old, new]))  # noqa: RUF071 - these are no paths
                excerpt = slice(max(offset - 60, 0), offset + 60)
                yield (
                    f"{account}, {fetch}, {old[:16]!r}, byte {offset}:\n"
                    f"  expected {old[excerpt]!r}\n  received {new[excerpt]!r}"
                )


def format_counts(transcript: Transcript) -> str:
    """Describe how much a transcript contains."""
    responses = list(itertools.chain(*transcript.values()))
    statuses = [each.split()[1] for each in responses if each.startswith(b"t")]
    assert b"BAD" not in statuses, "a command that is not understood compares nothing"
    return (
        f"{len(statuses):,} commands ({statuses.count(b'NO'):,} answered with NO), "
        f"{len(responses) - len(statuses):,} FETCH responses, {sum(map(len, responses)):,} bytes"
    )

"""Helpers that run commands against a cluster, read its mail and compare messages."""

import asyncio
import json
import os
import sys
from dataclasses import dataclass
from itertools import cycle, islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from mailraft.client import AsyncClient
from mailraft.client.paths import split_paths
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.migrate.corpus import Corpus, default_path
from mailraft.v1 import message_pb2

CORPUS = Path(os.environ.get("MAILRAFT_MOVING_CORPUS") or default_path())
FETCHES = 32  # The number of concurrent fetches.


class ComparedMessage(NamedTuple):
    """The attributes of a message that a migration must preserve."""

    raw: bytes
    received_s: int
    flags: frozenset[str]


# Keyed by folder, UIDVALIDITY and UID.
ComparedMessages = dict[tuple[str, int, int], ComparedMessage]


def load_corpus(count: int = 0) -> list[bytes]:
    """Return `count` corpus messages, or all of them if it is 0, each with an X-Number field."""
    raws = [each.raw for each in Corpus(CORPUS)]
    chosen = islice(cycle(raws), count or len(raws))
    return [b"X-Number: %d\n%b" % each for each in enumerate(chosen)]


def compare(
    label: str, actual: dict[Any, ComparedMessage], expected: dict[Any, ComparedMessage]
) -> None:
    """Assert that two sets of messages are equal, and print the first differences."""
    wrong = [
        key for key in sorted(actual.keys() | expected) if actual.get(key) != expected.get(key)
    ]
    print(f"{label}: {len(expected)} messages, {len(wrong)} differences")
    for key in wrong[:5]:
        pair = [each.get(key, ComparedMessage(b"", 0, frozenset())) for each in (actual, expected)]
        same = takewhile(bool, map(int.__eq__, pair[0].raw, pair[1].raw, strict=False))
        offset = max(0, sum(same) - 40)
        print(
            key, *(each._replace(raw=each.raw[offset : offset + 100]) for each in pair), sep="\n  "
        )
    assert expected
    assert len(wrong) == 0


@dataclass
class MigrationCluster:
    """A test cluster with its client, and the directory in which commands are run."""

    cluster: LocalCluster
    client: AsyncClient
    directory: Path

    async def run(self, *arguments: object) -> dict[str, Any]:
        """Run `mailraft mail` with the given arguments, assert success, and return its JSON
        output.
        """
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "mailraft.cluster.cli", "mail", *map(str, arguments)),
            *("--server", self.cluster.router_address, "--certs", str(self.cluster.certs_folder)),
            "--json",
            stdout=asyncio.subprocess.PIPE,
            cwd=self.directory,
        )
        out, _ = await process.communicate()
        assert process.returncode == 0, out.decode()
        output: dict[str, Any] = json.loads(out)
        print(" ", *arguments[:2], {name: value for name, value in output.items() if value})
        return output

    async def fetch_messages(self, account: str) -> ComparedMessages:
        """Return all messages of an account."""
        actual: ComparedMessages = {}
        paths = split_paths(await self.client.list_mailboxes(account))

        async def fetch(message: message_pb2.Message) -> None:
            raw = await self.client.fetch_body(account, message.id)
            for entry in message.memberships:
                flags = frozenset((*message.keywords, *["$deleted"] * entry.deleted))
                key = ("/".join(paths[entry.mailbox_id]), entry.uid_validity, entry.uid)
                actual[key] = ComparedMessage(raw, message.internal_time_ms // 1000, flags)

        for mailbox in paths:
            listed = [each async for each in self.client.iter_messages(account, mailbox)]
            for start in range(0, len(listed), FETCHES):
                await asyncio.gather(*map(fetch, listed[start : start + FETCHES]))
        return actual

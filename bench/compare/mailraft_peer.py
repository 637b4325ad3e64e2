"""The mailraft peer: three nodes, a router and the Python client.

Each node leads one of three shards. Nodes parse each message and maintain counters, MODSEQ, the
change feed, quota and request IDs. The client compresses bodies and batches concurrent deliveries;
the row deliver128c batches the other systems' calls likewise. Pages contain envelopes and are read
at SESSION. Fetches verify the SHA-256 hash.

This module also runs under other releases of mailraft, so it may use only released names.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from bench.compare import message_source
from bench.compare.interface import FAN_OUT, MAILBOXES, PAGE, Address
from bench.harness import Workload, run_units
from mailraft.client import AsyncClient, Consistency, MailraftError, MessageView
from mailraft.cluster.process.log_level import LogLevel

if TYPE_CHECKING:
    from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions
else:
    # This module also runs under older releases, which have only this import name.
    from mailraft.cluster.local import LocalCluster, LocalOptions


SHARDS = 3
DEADLINE_S = 30.0
BULK = 1_024
LARGE = "large"
FLAGGED = "$flagged"


class MailraftServer:
    """Runs the cluster of `mailraft up`, with TLS only if `tls` is set."""

    title = "mailraft, 3 nodes"
    version_command: Sequence[str] = ()

    def __init__(self, name: str = "mailraft", *, tls: bool = False) -> None:
        self.name, self._tls = name, tls
        self._cluster: LocalCluster | None = None

    def missing(self) -> str:
        return ""

    async def start(self, directory: Path) -> None:
        options = LocalOptions(shards=SHARDS, insecure=not self._tls, log_level=LogLevel.WARNING)
        self._cluster = LocalCluster(directory, options)
        await self.cluster.launch()
        await self.cluster.wait_ready()

    async def stop(self) -> None:
        if self._cluster is not None:
            await self._cluster.stop()

    async def settle(self) -> None:
        """Do nothing, because the caller waits for compaction by observing the disk."""

    @property
    def cluster(self) -> LocalCluster:
        assert self._cluster is not None
        return self._cluster

    @property
    def address(self) -> Address:
        certs = self.cluster.certs_folder
        return {"target": self.cluster.router_address, "certs": str(certs) if certs else None}

    def pids(self) -> Sequence[int]:
        return [child.pid for child in self.cluster.children()]


def account_name(mailbox: int) -> str:
    return f"box-{mailbox:03d}"


class MailraftClient:
    """The mailraft benchmark client, which uses one AsyncClient and writes at QUORUM."""

    errors: tuple[type[Exception], ...] = (MailraftError,)

    def __init__(self) -> None:
        self.workloads: Mapping[str, Workload] = {
            "deliver128": Workload(128, self._deliver),
            "deliver128c": Workload(128, self._deliver),
            "bulk": Workload(BULK, self._deliver),
            "single": Workload(1, self._deliver),
            "deliver64": Workload(64, self._deliver),
            "fetch": Workload(32, self._fetch),
            "fanout": Workload(16, self._fan_out),
            "get": Workload(32, self._get),
            "page": Workload(8, self._page),
            "keywords": Workload(32, self._flag),
        }
        self._messages = message_source.MessageSource(message_source.load(), MAILBOXES)
        self._sent: list[tuple[str, str, int]] = []
        self._flagged: set[tuple[str, str]] = set()
        self._tokens: list[str] = []
        self._client: AsyncClient | None = None

    async def open(self, address: Address, large_mailbox: int) -> None:
        certs = address["certs"]
        self._client = AsyncClient(
            address["target"], certs=certs, insecure=certs is None, deadline_s=DEADLINE_S
        )
        for mailbox in range(MAILBOXES):
            await self.client.create_account(account_name(mailbox))
        await run_units(self.workloads["deliver128"], self._messages.count, self.errors)
        if large_mailbox:
            await self.client.create_account(LARGE)
            await run_units(Workload(128, self._deliver_large), large_mailbox, self.errors)
            await self._collect_page_tokens(large_mailbox)

    async def _collect_page_tokens(self, size: int) -> None:
        """Record the page token of each page of the large mailbox."""
        token = ""
        for _ in range(size // PAGE - 1):
            page = await self.client.list_messages(LARGE, page_size=PAGE, page_token=token)
            token = page.next_page_token
            self._tokens.append(token)

    async def close(self) -> None:
        await self.client.close()

    @property
    def client(self) -> AsyncClient:
        assert self._client is not None
        return self._client

    async def _deliver(self, _: int) -> int:
        _, mailbox, raw = self._messages.next()
        receipt = await self.client.deliver(raw, to=[account_name(mailbox)])
        self._sent.append((account_name(mailbox), receipt.recipients[0].message_id, len(raw)))
        return 1

    async def _deliver_large(self, _: int) -> int:
        _, _, raw = self._messages.next()
        await self.client.deliver(raw, to=[LARGE])
        return 1

    async def _fan_out(self, _: int) -> int:
        _, mailbox, raw = self._messages.next()
        to = [account_name((mailbox + number) % MAILBOXES) for number in range(FAN_OUT)]
        (await self.client.deliver(raw, to=to)).raise_for_failures()
        return len(to)

    async def _fetch(self, _: int) -> int:
        account, message, size = random.choice(self._sent)
        assert len(await self.client.fetch_body(account, message)) == size
        return 1

    async def _get(self, _: int) -> int:
        account, message, size = random.choice(self._sent)
        body = await self.client.fetch_body(account, message, consistency=Consistency.LINEARIZABLE)
        assert len(body) == size
        return 1

    async def _page(self, _: int) -> int:
        """List one page of envelopes from the large mailbox."""
        page = await self.client.list_messages(
            LARGE,
            page_size=PAGE,
            page_token=random.choice(self._tokens),
            view=MessageView.ENVELOPE,
        )
        assert len(page.messages) == PAGE
        return 1

    async def _flag(self, _: int) -> int:
        account, message, _size = random.choice(self._sent)
        is_flagged = (account, message) in self._flagged
        (self._flagged.discard if is_flagged else self._flagged.add)((account, message))
        if is_flagged:
            await self.client.modify_keywords(account, [message], remove=[FLAGGED])
        else:
            await self.client.modify_keywords(account, [message], add=[FLAGGED])
        return 1

"""Makes the same changes on a node with a search index and on one without, and compares searches.

Each search runs three times: without the index, with an index that lacks some of the messages or
is out of date, and with the complete index. The nodes run in this process, and the index is built
only on request, so a run is reproducible from its seed.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from copy import copy
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import grpc
from tests.system.search_index.searches import DAY_MS, DAYS, KEYWORDS, SearchGenerator

from mailraft.client import AsyncClient, Consistency, NewMessage
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import search_rows
from mailraft.node.search_index import chunks, ngrams
from mailraft.node.server import NodeServer
from mailraft.node.services.accounts import first_ids
from mailraft.v1 import mailbox_pb2, message_service_pb2_grpc
from mailraft.v1 import search_pb2 as pb
from site_builder import InProcessSite

ACCOUNT = "alice"
DEADLINE_S = 60.0
RESTART_EVERY_ACCOUNTS = 25
RANGE_UIDS = 24  # Most searches of the large account are limited to this many messages.
UNLIMITED_EVERY_SEARCHES = 100
_APPEND_MESSAGES_MAX = 32

Change = Callable[[AsyncClient], Awaitable[object]]


def _pause_index(server: NodeServer) -> None:
    server.search_index.paused = True


class ComparedNode:
    """A single-node cluster that can be restarted, together with its clients."""

    def __init__(self, directory: Path, *, search_index: bool) -> None:
        self._site = InProcessSite(
            directory, data_dir=directory, scrub_bytes_per_s=0, search_index=search_index
        )

    async def start(self) -> None:
        self.server = await self._site.start(prepare=_pause_index)
        self.registry = self._site.registries[1]
        self.client = self._site.connect(deadline_s=DEADLINE_S)
        self._channel = grpc.aio.insecure_channel(self._site.addresses["node"])
        self._stub = message_service_pb2_grpc.MessageServiceStub(self._channel)

    async def stop(self) -> None:
        if self._site.running:
            await self._channel.close()
        await self._site.aclose()

    async def count_stored_messages(self) -> int:
        """Return the number of messages in the store, including those that can be undeleted."""
        [status] = await self.server.search_index.read_status()
        return status.messages

    async def search(self, request: pb.SearchMessagesRequest) -> list[object]:
        """Return the results of all pages of a search, as UIDs or as message ids and snippets."""
        request, results = copy(request), []
        for each in request.filter.all_of.filters:
            if each.HasField("uid_set"):  # The UIDVALIDITY is the only value in which nodes differ.
                mailbox = await self.client.get_mailbox(ACCOUNT, each.uid_set.mailbox_id)
                each.uid_set.uid_validity = mailbox.uid_validity
        while True:
            page = await self._stub.SearchMessages(request, timeout=DEADLINE_S)
            for first, last in zip(page.uid_ranges[::2], page.uid_ranges[1::2], strict=True):
                results += range(first, last + 1)
            ids = [each.id for each in page.messages]
            results += zip(ids, page.snippets, strict=True) if request.include_snippets else ids
            request.page_token = page.next_page_token
            if not request.page_token:
                return results

    def count_index_lookups(self) -> float:
        """Return the number of search pages for which the index was used since the last start."""
        name = "mailraft_search_index_lookups_total"
        return self.registry.get_sample_value(name, {"outcome": "used"}) or 0


class IndexComparison:
    """Changes one account on both nodes. A search with different results raises AssertionError."""

    def __init__(self, plain: ComparedNode, indexed: ComparedNode, seed: str) -> None:
        self.counts: Counter[str] = Counter()
        self._plain, self._indexed, self._seed = plain, indexed, seed
        self._rng = random.Random(seed)
        self._mailbox_ids: list[str] = []

    async def compare_small_accounts(self, groups: Sequence[Sequence[bytes]], count: int) -> None:
        """Run `count` searches in total, on one incarnation of the account per group of messages.

        The units of the index are made so small that even these accounts have bitmaps.
        """
        # Low costs make a search list the candidates of the index instead of scanning the mailbox.
        costs = {"CHUNK_COST": search_rows.CHUNK_COST, "RECORD_COST": search_rows.RECORD_COST}
        with (
            patch.multiple(search_rows, **dict.fromkeys(costs, 1)),
            patch.object(chunks, "CHUNK_MESSAGES", 2),
            patch.multiple(ngrams, SEGMENT_CHUNKS=5, SEGMENT_CHUNKS_MIN=1),
        ):
            for number, raws in enumerate(groups):
                for name, cost in costs.items():
                    setattr(search_rows, name, cost if number % 2 else 1)
                share = len(range(number, count, len(groups)))
                generator = SearchGenerator(self._rng, ACCOUNT, raws)
                await self._create_account()
                requests = [generator.generate(self._mailbox_ids, (3, 10, 0)) for _ in range(share)]
                later = len(raws) // 4
                ids = await self._append(raws[later:])
                await self._compare(requests[: share // 2], self._rng.randrange(len(ids)))
                await self._reorganize(ids)
                await self._append(raws[:later])
                if number % RESTART_EVERY_ACCOUNTS == 0:
                    await self._restart()
                await self._compare(requests[share // 2 :], self._rng.randint(0, later))

    async def compare_large_account(self, raws: Sequence[bytes], count: int) -> None:
        """Run `count` searches on one account with all these messages, and an unmodified index.

        A search without the index reads every message, so most searches name a range of UIDs.
        """
        await self._create_account()
        requests = []
        for number in range(count):
            start = self._rng.randrange(len(raws))
            generator = SearchGenerator(self._rng, ACCOUNT, raws[start : start + RANGE_UIDS])
            inbox = self._mailbox_ids[0]
            if number % UNLIMITED_EVERY_SEARCHES:
                requests.append(generator.generate_in_range(inbox, start + 1, start + RANGE_UIDS))
            else:
                requests.append(generator.generate_rare(inbox))
        ids = await self._append(raws)
        await self._compare(requests[: count // 2], len(ids) // 2)
        await self._restart()
        await self._indexed.server.search_index.fill()  # A paused index does not open its files.
        await self._reorganize(self._rng.sample(ids, min(len(ids), 1000)))
        await self._compare(requests[count // 2 :], 0)

    async def _change(self, change: Change) -> None:
        await change(self._plain.client)
        await change(self._indexed.client)

    async def _create_account(self) -> None:
        """Create the account with two mailboxes, after deleting its previous incarnation."""
        if self._mailbox_ids:
            await self._change(lambda mail: mail.delete_account(ACCOUNT, force=True))
        await self._change(lambda mail: mail.create_account(ACCOUNT))
        await self._change(lambda mail: mail.create_mailbox(ACCOUNT, "Other"))
        self._mailbox_ids = [each.id for each in await self._plain.client.list_mailboxes(ACCOUNT)]
        self.counts["accounts"] += 1

    async def _append(self, raws: Sequence[bytes]) -> list[str]:
        """Append messages to the INBOX, and return their ids, which are the same on both nodes."""
        rng, ids = self._rng, []
        for start in range(0, len(raws), _APPEND_MESSAGES_MAX):
            messages = [
                NewMessage(
                    raw,
                    keywords=rng.sample(KEYWORDS, rng.randint(0, 2)),
                    internal_time=datetime.fromtimestamp(rng.randint(1, DAYS) * DAY_MS / 1000, UTC),
                )
                for raw in raws[start : start + _APPEND_MESSAGES_MAX]
            ]
            ids += [each.message_id for each in await self._plain.client.append(ACCOUNT, messages)]
            await self._indexed.client.append(ACCOUNT, messages)
        self.counts["messages"] += len(ids)
        return ids

    async def _reorganize(self, ids: Sequence[str]) -> None:
        """Move, link, duplicate and expunge some of the messages."""
        inbox, other = self._mailbox_ids
        shuffled = self._rng.sample(ids, len(ids))
        moved, linked, duplicated, expunged = (shuffled[start::6] for start in range(4))
        if not expunged:
            return
        await self._change(lambda mail: mail.move_messages(ACCOUNT, moved, other, source=inbox))
        await self._change(lambda mail: mail.copy_messages(ACCOUNT, linked, other))
        await self._change(
            lambda mail: mail.copy_messages(ACCOUNT, duplicated, other, duplicate=True)
        )
        if self.counts["accounts"] % 4:  # Otherwise expunged messages stay in the index.
            purge = mailbox_pb2.Retention(undelete_window_ms=0)
            await self._change(lambda mail: mail.update_mailbox(ACCOUNT, inbox, retention=purge))
        stored = await self._indexed.count_stored_messages()
        await self._change(lambda mail: mail.expunge_messages(ACCOUNT, [*expunged, duplicated[0]]))
        self.counts["purged messages"] += stored - await self._indexed.count_stored_messages()

    async def _restart(self) -> None:
        await self._indexed.stop()
        await self._indexed.start()
        await self._indexed.client.get_account(ACCOUNT, consistency=Consistency.LINEARIZABLE)
        self.counts["restarts"] += 1

    async def _compare(self, requests: Sequence[pb.SearchMessagesRequest], partial: int) -> None:
        """Compare the searches after indexing `partial` more messages, and after indexing all."""
        expected = [await self._plain.search(each) for each in requests]
        index = self._indexed.server.search_index
        if partial:  # Otherwise the index has not seen the deletions either.
            await index.fill(partial)
        await self._check("partial", requests, expected)
        await index.fill()
        lookups = self._indexed.count_index_lookups()
        await self._check("complete", requests, expected)
        self.counts["index lookups"] += int(self._indexed.count_index_lookups() - lookups)
        self.counts["searches"] += len(requests)
        self.counts["searches with results"] += sum(map(bool, expected))
        self.counts["results"] += sum(map(len, expected))

    async def _check(
        self, state: str, requests: Sequence[pb.SearchMessagesRequest], expected: list[list[object]]
    ) -> None:
        # A cached list would answer a sorted search without the search index.
        self._indexed.server.query_cache.discard(account_key_prefix(ACCOUNT))
        for request, wanted in zip(requests, expected, strict=True):
            found = await self._indexed.search(request)
            assert found == wanted, (
                f"seed {self._seed}: with a {state} index, {found} instead of {wanted}:\n{request}"
            )


@asynccontextmanager
async def start_comparison(directory: Path, seed: str) -> AsyncIterator[IndexComparison]:
    """Start both nodes with their data in a directory, and stop them afterwards."""
    plain = ComparedNode(directory / "plain", search_index=False)
    indexed = ComparedNode(directory / "indexed", search_index=True)
    choose = first_ids.set_first_numbers
    # Both nodes must assign the same IDs, which would otherwise depend on the time.
    same_ids = patch.object(first_ids, "set_first_numbers", lambda *args: choose(*args[:2], 0))
    async with AsyncExitStack() as resources:
        resources.enter_context(same_ids)
        for node in (plain, indexed):
            resources.push_async_callback(node.stop)
            await node.start()
        yield IndexComparison(plain, indexed, seed)

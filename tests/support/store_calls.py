"""Records the calls that the clients in this process send to nodes, and how they send them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from unittest import mock

from mailraft.client import AsyncClient, Consistency
from mailraft.router.aio.batching import BatchQueue
from mailraft.router.aio.pool import NodeConnection
from mailraft.router.core.methods import Route, get_batched_method
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.server.access import list_named_accounts

# The domains in WEB_ACCOUNT are read again at intervals, however many operations there are.
_IGNORED = {"", WEB_ACCOUNT}
_is_batched = ContextVar("is_batched", default=False)


@dataclass
class StoreCalls:
    """The number of calls of each method, by transport from the cheapest to the most expensive.

    A batched call can share a message of the tunnel with other calls. A tunneled call has a message
    of its own, and a separate call has a gRPC stream of its own.
    """

    batched: Counter[str] = field(default_factory=Counter)
    tunneled: Counter[str] = field(default_factory=Counter)
    separate: Counter[str] = field(default_factory=Counter)


@contextmanager
def record_store_calls() -> Iterator[StoreCalls]:
    """Count the calls that name an account, including each item of a batch."""
    calls = StoreCalls()
    send_batch = BatchQueue._send_batch
    unary = NodeConnection.unary
    stream = NodeConnection.stream

    def count(counter, method, request):
        if method.route is Route.BATCH:
            for item in request.items:
                name = item.WhichOneof("request")
                count(counter, get_batched_method(name), getattr(item, name))
        elif method.route is not Route.GATEWAY and set(list_named_accounts(request)) - _IGNORED:
            counter[method.name] += 1

    async def record_batch(queue, batch):
        _is_batched.set(True)  # Each batch has its own task, and therefore its own context.
        await send_batch(queue, batch)

    async def record_unary(connection, method, request, *arguments, frequent=False, **options):
        if _is_batched.get():
            count(calls.batched, method, request)
        else:
            count(calls.tunneled if frequent else calls.separate, method, request)
        return await unary(connection, method, request, *arguments, frequent=frequent, **options)

    def record_stream(connection, method, request, *arguments):
        count(calls.separate, method, request)
        return stream(connection, method, request, *arguments)

    with (
        mock.patch.object(BatchQueue, "_send_batch", record_batch),
        mock.patch.object(NodeConnection, "unary", record_unary),
        mock.patch.object(NodeConnection, "stream", record_stream),
    ):
        yield calls


async def read_log_index(client: AsyncClient, account_id: str) -> int:
    """Return the index of the last committed log entry of an account's shard."""
    page = await client.list_messages(account_id, page_size=1, consistency=Consistency.LINEARIZABLE)
    return page.served.index

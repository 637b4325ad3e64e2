"""Keeps a gateway connected to the relays, through which operators send it queries."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from typing import Any, Final

from mailraft.client import AsyncClient, MailraftError, errors
from mailraft.client.relays import Relay
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.v1 import session_pb2 as pb
from mailraft.wire.caches import BudgetedTtlCache

log = logging.getLogger(__name__)

# A stream is renewed after this time, which also detects a relay that has become silent.
STREAM_DURATION_S: Final = 60.0
# Longer attempts at a node that hangs would raise the client's adaptive timeout for other reads.
START_TIMEOUT_S: Final = 5.0
RELAY_REFRESH_S: Final = 30.0
RETRY_S: Final = 1.0
FEATURE_POLL_S: Final = 5.0
UNREGISTER_TIMEOUT_S: Final = 1.0
# A query that arrives again, from a retry or through another relay, gets its first result.
_RESULTS_MAX, _RESULT_TTL_S = 32, 60.0

QueryHandler = Callable[[pb.SessionQuery], Coroutine[Any, Any, pb.SessionQueryResult]]


class RelayChannel:
    """Holds one stream to every relay, and answers the queries that arrive on them."""

    def __init__(self, client: AsyncClient, gateway: pb.GatewayInstance, handle: QueryHandler):
        self._client, self._gateway, self._handle = client, gateway, handle
        self._registered: set[Relay] = set()
        self._results: BudgetedTtlCache[bytes, asyncio.Task[pb.SessionQueryResult]] = (
            BudgetedTtlCache(
                "session_cache",
                _RESULTS_MAX,
                _RESULT_TTL_S,
                entry_bytes=64 * 1024,
                entries_min=_RESULTS_MAX,
            )
        )
        self._has_warned = False

    @property
    def is_registered(self) -> bool:
        """Whether one of the current relays has accepted this gateway."""
        return bool(self._registered)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "session queries", self.run, interval_s=0, on_failure=OnFailure.RETRY, retry_s=RETRY_S
        )

    async def run(self) -> None:
        """Serve queries until cancelled, and follow the relays when their replicas move."""
        streams: dict[Relay, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    relays = await self._client.list_relays()
                except MailraftError as error:
                    is_upgrading = isinstance(error, errors.FeatureNotEnabledError)
                    await asyncio.sleep(FEATURE_POLL_S if is_upgrading else RETRY_S)
                    continue
                self._registered.intersection_update(relays)
                streams = {relay: task for relay, task in streams.items() if not task.done()}
                for relay in relays:
                    if relay not in streams:
                        streams[relay] = tasks.create_task(self._serve_relay(relay, tasks))
                await asyncio.wait(
                    streams.values(), timeout=RELAY_REFRESH_S, return_when=asyncio.FIRST_COMPLETED
                )

    async def unregister(self) -> None:
        """Inform the relays that this gateway has stopped. Call this after `run` has ended."""

        async def unregister_from(relay: Relay) -> None:
            with suppress(MailraftError):  # One relay that knows is enough.
                await self._client.unregister_gateway(
                    relay, self._gateway.id, deadline_s=UNREGISTER_TIMEOUT_S
                )

        await asyncio.gather(*map(unregister_from, self._registered))

    async def _serve_relay(self, relay: Relay, tasks: asyncio.TaskGroup) -> None:
        """Serve one stream, and pause afterwards unless it has ended normally."""
        stream = self._client.watch_session_queries(
            relay, self._gateway, deadline_s=STREAM_DURATION_S
        )
        try:
            async with aclosing(stream) as responses, asyncio.timeout(START_TIMEOUT_S) as start:
                async for response in responses:
                    start.reschedule(None)
                    self._registered.add(relay)
                    if response.HasField("query"):
                        tasks.create_task(self._answer(relay, response.query, tasks))
        except (errors.PermissionDeniedError, errors.LimitReachedError) as error:
            if not self._has_warned:
                log.warning(
                    "`mailraft who` and `mailraft kick` cannot reach this gateway: %s", error
                )
            self._has_warned = True
            await asyncio.sleep(STREAM_DURATION_S)
        except MailraftError, TimeoutError:  # The readiness probe reports an outage.
            await asyncio.sleep(RETRY_S)

    async def _answer(self, relay: Relay, query: pb.SessionQuery, tasks: asyncio.TaskGroup) -> None:
        result = self._results.get(query.id)
        if result is None:
            result = self._results[query.id] = tasks.create_task(self._execute(query))
        with suppress(MailraftError):  # The operator's command tries another relay.
            await self._client.answer_session_query(relay, self._gateway.id, query.id, await result)

    async def _execute(self, query: pb.SessionQuery) -> pb.SessionQueryResult:
        try:
            return await self._handle(query)
        except Exception:  # An exception must not close the channel.
            log.exception("a session query failed")
            return pb.SessionQueryResult(failure="internal error; see the gateway's log")

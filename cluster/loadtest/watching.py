"""The request `watch` of bench/locustfile.py, which delivers and waits for the notification."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Final

import grpc

from mailraft.client import AsyncClient
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.v1 import change_pb2
from mailraft.wire import tokens

WATCHED_ACCOUNTS: Final = 20
_NOTIFICATION_TIMEOUT_S: Final = 120.0
_RECONNECT_DELAY_S: Final = 0.5


class DeliveryWatcher:
    """Takes some accounts out of a workload, and watches them with the client or a stub."""

    def __init__(self, workload: MailWorkload, client: AsyncClient | None) -> None:
        self._workload = workload
        self._accounts = workload.accounts[:WATCHED_ACCOUNTS]
        del workload.accounts[:WATCHED_ACCOUNTS]
        self._states = {each.id: "" for each in self._accounts}
        self._changed = asyncio.Condition()
        self.listening = asyncio.create_task(self._listen(client))

    async def deliver_and_wait(self) -> int:
        """Return the size of a new message once the watch reports it, or raise TimeoutError."""
        account = random.choice(self._accounts)
        size_bytes, state = await self._workload.deliver_to(account)
        wanted = tokens.decode_state(state)

        def is_reported() -> bool:
            reported = self._states[account.id]
            return bool(reported) and tokens.decode_state(reported) >= wanted

        async with asyncio.timeout(_NOTIFICATION_TIMEOUT_S), self._changed:
            await self._changed.wait_for(is_reported)
        return size_bytes

    async def _listen(self, client: AsyncClient | None) -> None:
        responses = self._watch_with_stub() if client is None else client.watch(list(self._states))
        async for response in responses:
            if response.HasField("change"):
                self._states[response.account_id] = response.change.state
                async with self._changed:
                    self._changed.notify_all()

    async def _watch_with_stub(self) -> AsyncIterator[change_pb2.WatchResponse]:
        subscribe = change_pb2.WatchSubscribe()
        while True:
            # grpc-stubs lacks the form of this call that takes no iterator.
            stream = self._workload.connection.stubs.messages.Watch()  # type: ignore[call-arg]
            try:
                for each in self._states:
                    request = change_pb2.WatchRequest(account_id=each, subscribe=subscribe)
                    await stream.write(request)
                async for response in stream:
                    if response.HasField("end"):
                        break
                    yield response
            except grpc.RpcError, asyncio.InvalidStateError:  # The stream has ended.
                self._workload.retries["WATCH_ENDED"] += 1
            finally:
                stream.cancel()
            await asyncio.sleep(_RECONNECT_DELAY_S)

"""Follows outgoing mail from the cluster's queue to the kit's relay, so that no test must poll."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import now_ms
from mailraft.client import AsyncClient
from mailraft.cluster.kit.relay import CapturingRelay, list_queue
from mailraft.cluster.kit.smtp_sink import SinkMessage
from mailraft.cluster.kit.waiting import wait_for


class OutgoingFlow:
    """The queue of a cluster together with its relay."""

    def __init__(self, client: AsyncClient, relay: CapturingRelay) -> None:
        self._client = client
        self._relay = relay

    async def list_messages(self, count_min: int, deadline_s: float) -> list[SinkMessage]:
        """Return the relay's messages once it has enough, and no other mail is in transit."""

        async def is_in_transit(entry: admin.ListedEntry) -> bool:
            return entry.is_active or entry.due_ms <= now_ms()

        async def explain() -> str:
            self._relay.check_complete()
            if (count := len(self._relay.messages)) < count_min:
                return f"the relay has accepted {count} of {count_min} messages"
            return await self._explain_busy(is_in_transit)

        await wait_for(explain, deadline_s)
        self._relay.check_complete()
        return list(self._relay.messages)

    async def retry_deferred(self) -> None:
        """Let the relay accept the mail that it has deferred, and wait until it has done so."""

        async def flush(entry: admin.ListedEntry) -> bool:
            await admin.flush_entry(self._client, entry)
            return not entry.is_scheduled

        self._relay.is_deferring = False
        try:
            await wait_for(lambda: self._explain_busy(flush))
        finally:
            self._relay.is_deferring = True

    async def discard(self) -> None:
        """Delete all outgoing mail. Transfers are awaited, or they would end in the next test."""

        async def delete(entry: admin.ListedEntry) -> bool:
            await admin.delete_entry(self._client, entry)
            return True

        async def explain() -> str:
            self._relay.discard_pending()
            return await self._explain_busy(delete)

        await wait_for(explain)
        self._relay.clear()

    async def _explain_busy(self, visit: Callable[[admin.ListedEntry], Awaitable[bool]]) -> str:
        """Return what is still in transit. `visit` says whether an entry counts as such."""
        # A delivery can queue further mail, such as a redirect, so the relay must have been idle
        # during the whole listing.
        was_idle = self._relay.is_idle
        count = len(self._relay.messages)
        busy = [each for each in await list_queue(self._client) if await visit(each)]
        if busy:
            return f"mail of {busy[0].ref.account_id} is still queued ({busy[0].state})"
        if not was_idle or count != len(self._relay.messages):
            cause = f": {self._relay.last_error}" if self._relay.last_error else ""
            return f"the relay is still delivering mail{cause}"
        return ""

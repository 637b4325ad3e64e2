"""Assembles the spam learning of one gateway."""

from __future__ import annotations

from collections.abc import Callable

from mailraft.accounts.lessons import KIND
from mailraft.client import AsyncClient
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.learning.recorder import LessonRecorder
from mailraft.gateway.learning.rspamd import RspamdClient, RspamdEndpoint
from mailraft.gateway.learning.trainer import POLICY, SpamTrainer
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.gateway.queue.service import WorkQueue


class SpamLearning:
    """The recorder and the trainer of one gateway. Create it before the queue is started.

    `log_name` returns the name under which an account appears in the log.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: WorkQueue,
        endpoint: RspamdEndpoint,
        metrics: GatewayMetrics,
        log_name: Callable[[str], str],
        policy: QueuePolicy = POLICY,
    ) -> None:
        self._rspamd = RspamdClient(endpoint)
        self.recorder = LessonRecorder(client, queue, metrics, log_name)
        queue.register(KIND, SpamTrainer(self._rspamd, metrics, log_name), policy)

    async def close(self) -> None:
        """Close the connections to rspamd. Call this after the queue has stopped."""
        await self._rspamd.close()

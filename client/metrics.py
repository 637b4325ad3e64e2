"""Prometheus metrics about a client's batching and retries.

This module needs prometheus-client.

Example:
    from mailraft.client import metrics

    metrics.register(mail)
"""

from __future__ import annotations

from prometheus_client import REGISTRY, CollectorRegistry

from mailraft.client.aio.client import AsyncClient
from mailraft.router.aio.collector import DispatchCollector


def register(client: AsyncClient, registry: CollectorRegistry = REGISTRY) -> None:
    """Register the metrics of a client with a Prometheus registry.

    Raises ValueError if another client is already registered with that registry.
    """
    registry.register(DispatchCollector(lambda: client._transport.dispatcher, "mailraft_client"))

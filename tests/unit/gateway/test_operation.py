"""Tests of the gateway's readiness probe."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import imap_gateway
from mailraft.client import AsyncClient
from mailraft.gateway.readiness import ReadinessProbe


async def test_the_log_explains_why_the_gateway_is_not_ready(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """When the store stops responding, the reason that /readyz reports is also logged."""
    async with AsyncExitStack() as stack:
        async with imap_gateway.run_single_node(tmp_path) as node:
            readiness = ReadinessProbe(
                await stack.enter_async_context(AsyncClient(node, insecure=True))
            )
            assert readiness.failure
            await readiness.probe(20.0)
            assert not readiness.failure
        with caplog.at_level(logging.WARNING, "mailraft.gateway.readiness"):
            await readiness.probe(0.2)
    assert readiness.failure.startswith("the store does not respond: ")
    assert f"not ready: {readiness.failure}" in caplog.messages

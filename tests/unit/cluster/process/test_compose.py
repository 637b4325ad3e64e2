"""Tests that a process which cannot start reports the actual cause."""

from __future__ import annotations

import asyncio
import resource
from types import SimpleNamespace
from typing import cast

import pytest

from mailraft.cluster.errors import ClusterError, ExitCode, ListenError
from mailraft.cluster.process import compose
from mailraft.cluster.process.settings import NodeSettings
from mailraft.wire.credentials import CannotListenError

SETTINGS = cast(
    NodeSettings,
    SimpleNamespace(
        insecure=True,
        listen_address="127.0.0.1:7401",
        metrics_address=None,
        health_address=None,
        trace_address=None,
    ),
)


class _FailingServer:
    def __init__(self, error: Exception) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._error = error

    async def start(self) -> str:
        raise self._error


async def _start_failing_server(error: Exception) -> None:
    await compose._serve(lambda: cast(compose.ManagedServer, _FailingServer(error)), SETTINGS)


async def test_a_port_in_use_is_blamed_on_listen_address() -> None:
    """The error names the address, and its exit status lets systemd retry the start."""
    expected = r"listen_address: cannot listen on 127\.0\.0\.1:7401"
    with pytest.raises(ListenError, match=expected) as raised:
        await _start_failing_server(CannotListenError("cannot listen"))
    assert raised.value.exit_code == ExitCode.UNAVAILABLE


async def test_an_unreadable_file_is_not_blamed_on_listen_address() -> None:
    """A file error during startup names the file, not the listen address."""
    with pytest.raises(ClusterError, match=r"cannot start: .*audit\.jsonl") as raised:
        await _start_failing_server(PermissionError(13, "Permission denied", "audit.jsonl"))
    assert "listen_address" not in str(raised.value)


async def test_the_limit_on_open_files_is_raised_before_the_server_is_built() -> None:
    """A node with a few hundred replicas needs more files than a shell allows by default."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    hard_limit = before[1]

    def build() -> compose.ManagedServer:
        raise RuntimeError(resource.getrlimit(resource.RLIMIT_NOFILE)[0])

    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit - 1, hard_limit))
    try:
        with pytest.raises(RuntimeError, match=f"^{hard_limit}$"):
            await compose._serve(build, SETTINGS)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def test_a_bug_keeps_its_traceback() -> None:
    """An unexpected exception during startup propagates instead of becoming an error line."""
    with pytest.raises(RuntimeError, match="a bug"):
        await _start_failing_server(RuntimeError("a bug"))

"""Applies the cluster's election timeout to a node, and stores the bound on its promises.

See node/consensus/promise_length.py for the rules. The file exists only if the timeout was raised.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from mailraft.common import file_status, private_files
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.promise_length import PROMISE_S
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.runtime.loop import now_s
from mailraft.v1 import cluster_pb2
from mailraft.wire import election_timeout

log = logging.getLogger(__name__)

BOUND_FILE = "lease-bound"
BOUND_MAX_S = PROMISE_S * election_timeout.MAX_MS / election_timeout.MIN_MS
STORE_INTERVAL_S = 1.0


def read_promise_bound_s(directory: Path) -> float:
    """Return the stored bound, or the highest possible one if its file is damaged."""
    path = directory / BOUND_FILE
    try:
        bound_s, copy_s = map(float, path.read_bytes().split())
    except FileNotFoundError:
        return PROMISE_S
    except (OSError, ValueError) as error:
        log.warning("cannot read %s, so the longest lease is assumed: %s", path, error)
        return BOUND_MAX_S
    if bound_s != copy_s or not PROMISE_S <= bound_s <= BOUND_MAX_S:
        log.warning("%s is damaged, so the longest lease is assumed", path)
        return BOUND_MAX_S
    return bound_s


class TimeoutAdopter:
    """Keeps the timeouts of a Raft host in line with the cluster map."""

    def __init__(
        self, host: RaftHost, directory: Path, policy: Callable[[], cluster_pb2.LevelPolicy]
    ) -> None:
        self._host = host
        self._path = directory / BOUND_FILE
        self._policy = policy
        self._timeout_ms: int | None = None
        self._stored_s = read_promise_bound_s(directory)

    def adopt(self) -> None:
        """Pass the election timeout to the host if it has changed."""
        policy = self._policy()
        if policy.election_timeout_ms != self._timeout_ms:
            self._timeout_ms = policy.election_timeout_ms
            self._host.scale_timeouts(now_s(), election_timeout.get_factor(policy))

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "lease bound", self.store_bound, interval_s=STORE_INTERVAL_S, on_failure=OnFailure.RETRY
        )

    async def store_bound(self) -> None:
        """Store a new bound if one is due. Raises OSError, after which promises stay short."""
        length = self._host.promise_length
        bound_s = length.begin_store(now_s())
        if bound_s is not None:
            await self._write(bound_s)
            length.on_stored(bound_s)
        elif self._stored_s > PROMISE_S and not file_status.exists(self._path):
            # Without the file, the next start would assume the shortest lease.
            log.error("%s is missing, and will be rewritten", self._path)
            await self._write(self._stored_s)
            count_repair(self._path.parent, RepairKind.OTHER_FILE)

    async def _write(self, bound_s: float) -> None:
        content = f"{bound_s} {bound_s}\n".encode()  # The second copy reveals damage.
        await asyncio.to_thread(private_files.replace, self._path, content)
        self._stored_s = bound_s

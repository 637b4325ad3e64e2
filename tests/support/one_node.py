"""A complete storage node in the test process: store, single-voter Raft and gRPC services.

The test controls the node's wall clock and triggers its maintenance. The node runs only while the
test waits for a call.
"""

from __future__ import annotations

import tempfile
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from document_audit import audit_documents
from grpc_driver import GrpcDriver, OnDemandLoop
from mailbox_audit import audit
from mailbox_driver import START_MS
from mailraft.client import AsyncClient
from mailraft.node.engine import keys
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.runtime.housekeeper import Housekeeper
from site_builder import InProcessSite, ManualClockNode

SHARD = 1
DEADLINE_S = 20.0
MAINTENANCE_PASSES_MAX = (
    10_000  # more maintenance passes than this at one time indicate an endless loop
)
# The contract does not cover the cost of a flush, so the data is kept in memory.
MEMORY = Path("/dev/shm")


class _ContractNode(ManualClockNode):
    clock_ms = START_MS


class OneNode:
    """A `grpc_driver.DriverServer` that consists of a single in-process node."""

    def __init__(self) -> None:
        parent = MEMORY if MEMORY.is_dir() else None
        self._directory = tempfile.TemporaryDirectory(prefix="mailraft-node-", dir=parent)
        self._latest_ms = START_MS
        self._loop = OnDemandLoop()
        self._site = InProcessSite(Path(self._directory.name), node_class=_ContractNode)
        self.wait(self._start())

    @property
    def client(self) -> AsyncClient:
        return self._client

    def driver(self, kind: type[GrpcDriver] = GrpcDriver) -> GrpcDriver:
        """Return a new driver with its own accounts, starting at the latest time used so far."""
        self._node.clock_ms = self._latest_ms
        return kind(self)

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        return self._loop.wait(call)

    def now_ms(self) -> int:
        return self._node.clock_ms

    def set_clock(self, time_ms: int) -> None:
        self._node.clock_ms = time_ms
        self._latest_ms = max(self._latest_ms, time_ms)

    def run_maintenance(self) -> int:
        return self.wait(self._run_maintenance())

    def create_housekeeper(self) -> Housekeeper:
        """Return the maintenance of a new leader, which follows the node's `policy`."""
        node = self._node
        return Housekeeper(
            node.replicas,
            now_s=node.now_s,
            stamp_ms=node.wall_ms,
            settle=node.settle,
            policy=node.policy,
        )

    def audit(self, renamed: tuple[str, ...] = ()) -> None:
        """Audit all accounts that have ever existed on this node."""
        store = self._node._store
        view = store.view(SHARD)
        stored_bodies = set()
        for key, _ in view.scan(keys.blob(0, 0), keys.request_bucket(0)):
            position = keys.U64.unpack(key[3:11])[0], keys.U32.unpack(key[11:])[0]
            if store.body(SHARD, *position) is not None:
                stored_bodies.add(position)
        free = keys.free_body(0)[:3]
        stored_bodies |= {
            keys.parse_free_body(key)[1:] for key, _ in view.scan(free, keys.prefix_end(free))
        }
        audit(view, stored_bodies, renamed)

    def audit_documents(self) -> None:
        """Audit only the documents, which is much faster than a complete audit."""
        audit_documents(self._node._store.view(SHARD))

    def close(self) -> None:
        """Stop the node and remove its data directory."""
        self.wait(self._site.aclose())
        self._loop.close()
        self._directory.cleanup()

    async def _start(self) -> None:
        self._node = await self._site.start()
        self._client = self._site.connect(deadline_s=DEADLINE_S)

    async def run_maintenance_pass(self) -> None:
        """Run one maintenance pass over the node's replicas."""
        await self.create_housekeeper().run_round()

    async def _run_maintenance(self) -> int:
        node = self._node
        for passes in range(MAINTENANCE_PASSES_MAX):
            await self.run_maintenance_pass()
            views = [replica.view for replica in node.replicas()]
            if not any(task_queue.list_due_commands(view, node.wall_ms(), 1) for view in views):
                return passes
        raise AssertionError("the scheduled maintenance tasks never finish")

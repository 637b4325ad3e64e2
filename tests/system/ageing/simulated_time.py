"""A clock that one process moves for the product's code in all processes of a cluster.

Only the modules of mailraft see it. The libraries keep the real time, because gRPC derives its
deadlines from it, and TLS checks the certificates with it.
"""

from __future__ import annotations

import builtins
import mmap
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

DAY_S = 86_400
# A periodic task would otherwise rest for simulated months.
TASK_INTERVAL_MAX_S = 0.5
_OFFSET_BYTES = 8
_NEVER_MS = 100 * 365 * DAY_S * 1000
# This module compares the time with the deadlines of gRPC.
_USERS_OF_REAL_TIME = frozenset({"mailraft.wire.server.polled"})
# These modules measure long ages with the monotonic clock. All others keep the real one, so that a
# step causes neither an election nor a timeout.
_USERS_OF_MONOTONIC_AGES = frozenset(
    f"mailraft.{name}"
    for name in (
        "cluster.backup.cluster_clock",
        "cluster.backup.completion",
        "cluster.backup.repair",
        "cluster.backup.schedule",
        "cluster.backup.stream",
        "cluster.process.certificate_monitor",
        "gateway.auth.groups",
        "gateway.auth.logins",
        "gateway.auth.recipients",
        "gateway.jmap.logins",
        "gateway.queue.clock_jumps",
        "node.common.limited_accounts",
        "node.engine.disk_space",
        "node.query_index.saver",
        "node.search_index.runs",
        "wire.caches",
        "wire.fairness.usage",
    )
)


class SimulatedClock:
    """The number of skipped seconds, in a file that all processes map into their memory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if not path.exists():
            path.write_bytes(bytes(_OFFSET_BYTES))
        with path.open("r+b") as file:
            self._offset_s = memoryview(mmap.mmap(file.fileno(), _OFFSET_BYTES)).cast("q")

    @property
    def days(self) -> float:
        """The time that has been skipped."""
        return self._offset_s[0] / DAY_S

    def advance(self, duration_s: int) -> None:
        """Let time pass at once in all processes."""
        self._offset_s[0] += duration_s

    def time(self) -> float:
        return time.time() + self._offset_s[0]

    def time_ns(self) -> int:
        return time.time_ns() + self._offset_s[0] * 10**9

    def monotonic(self) -> float:
        return time.monotonic() + self._offset_s[0]

    def monotonic_ns(self) -> int:
        return time.monotonic_ns() + self._offset_s[0] * 10**9

    def install(self) -> None:
        """Give this clock to the modules that are loaded, and to those that are imported later."""
        for name, module in list(sys.modules.items()):
            if vars(module).get("time") is time:
                module.time = self._choose_module(name)
        import_module = builtins.__import__

        def import_with_clock(name, importer=None, *arguments, **keywords):
            if name == "time" and importer:
                return self._choose_module(importer.get("__name__", ""))
            return import_module(name, importer, *arguments, **keywords)

        builtins.__import__ = import_with_clock
        _count_steps_as_age()

    def _choose_module(self, importer: str) -> object:
        if not importer.startswith("mailraft.") or importer in _USERS_OF_REAL_TIME:
            return time
        functions = vars(time) | {"time": self.time, "time_ns": self.time_ns}
        if importer in _USERS_OF_MONOTONIC_AGES:
            functions |= {"monotonic": self.monotonic, "monotonic_ns": self.monotonic_ns}
        return SimpleNamespace(**functions)

    def adapt_server(self) -> None:
        """Let the periodic tasks keep up with this clock, and the nodes agree on it at once."""
        from mailraft.common.background import BackgroundRunner  # noqa: PLC0415
        from mailraft.node.peers.clocks import PeerClocks  # noqa: PLC0415

        run_task = BackgroundRunner.run

        async def run_often(runner, task) -> None:
            if not callable(task.interval_s) and TASK_INTERVAL_MAX_S < task.interval_s < _NEVER_MS:
                task = replace(task, interval_s=TASK_INTERVAL_MAX_S)
            await run_task(runner, task)

        def agree(clocks, own_ms: int) -> int:
            clocks._agreed = own_ms, clocks._now_s()
            return 0

        BackgroundRunner.run = run_often
        # A leader would take each step for skew until the heartbeats of its peers report it too.
        PeerClocks._skew_ms = agree


def _count_steps_as_age() -> None:
    """Keep the product from taking a step for a wrong clock, which it would not count as age."""
    from mailraft.cluster.backup.format import clock_runs  # noqa: PLC0415
    from mailraft.node.mailstore import rules  # noqa: PLC0415

    # This module derives the interval at which idle shards advance their clocks.
    from mailraft.node.mailstore.clock import adjust  # noqa: F401, PLC0415

    rules.CLOCK_JUMP_MS = _NEVER_MS
    clock_runs.JUMP_MS = _NEVER_MS

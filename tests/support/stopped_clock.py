"""The clock by which the caches, throttles and stored records in a test's own process age.

Raft, gRPC and the timers of the event loop keep the real time, so a jump causes neither an election
nor a timeout. So does the table of domains, whose writers wait until it has expired.
"""

from __future__ import annotations

import time
from typing import Any

import pytest

from mailraft.accounts.addresses import rename_guard
from mailraft.gateway.auth import groups
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.common import admission
from mailraft.gateway.outgoing import relay_health
from mailraft.gateway.sessions import revocation
from mailraft.node import server
from mailraft.node.engine import disk_space
from mailraft.node.query_index import saver
from mailraft.wire import callees
from mailraft.wire.caches import BudgetedTtlCache

# A module may be added unless it compares its monotonic times with those of an unlisted one.
_MODULES = (
    admission,
    callees,
    disk_space,
    groups,
    relay_health,
    rename_guard,
    revocation,
    saver,
    server,
)


class StoppedClock:
    """A substitute for the module `time`, whose monotonic clock moves only in `advance`.

    Its wall clock also runs by itself, because the order of stored records depends on it.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        # Sums of whole seconds have no rounding errors, which would decide whether an age is met.
        self._start_s = int(time.monotonic()) + 1
        self._offset_s = 0.0
        for module in _MODULES:
            monkeypatch.setattr(module, "time", self)
        # These classes have bound the real clock as the default value of an argument.
        monkeypatch.setitem(BudgetedTtlCache.__init__.__kwdefaults__, "now", self.monotonic)
        defaults = LoginManager.__init__.__defaults__
        replaced = tuple(self.monotonic if each is time.monotonic else each for each in defaults)
        monkeypatch.setattr(LoginManager.__init__, "__defaults__", replaced)

    def advance(self, duration_s: float) -> None:
        """Let time pass at once. This runs no task."""
        self._offset_s += duration_s

    def monotonic(self) -> float:
        return self._start_s + self._offset_s

    def time(self) -> float:
        return time.time() + self._offset_s

    def time_ns(self) -> int:
        return time.time_ns() + round(self._offset_s * 1e9)

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

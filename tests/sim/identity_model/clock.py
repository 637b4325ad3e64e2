"""The wall clock of the host on which the model's nodes, gateways and commands all run."""

from __future__ import annotations

import functools
import importlib
import pkgutil
import sys
import time
from types import ModuleType, SimpleNamespace

import pytest

from mailraft.wire.server import polled
from stopped_clock import StoppedClock

# The commands import parts of these packages only when they run.
_LAZY_PACKAGES = ("accounts", "cluster.backup", "cluster.cli", "migrate")


@functools.cache
def _import_commands() -> None:
    for name in _LAZY_PACKAGES:
        package = importlib.import_module(f"mailraft.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)


def _list_users_of_time() -> list[ModuleType]:
    _import_commands()
    modules = [each for name, each in sys.modules.items() if name.startswith("mailraft.")]
    # The module `polled` compares the time with the deadlines of gRPC.
    return [each for each in modules if vars(each).get("time") is time and each is not polled]


class HostClock(StoppedClock):
    """A StoppedClock whose wall time can be set in both directions, for all of the product.

    `advance` only ages the caches. The libraries keep the real time, because gRPC derives its
    deadlines from it.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(monkeypatch)
        self.elapsed_s = 0.0  # The time that the history has skipped.
        self.error_s = 0.0  # The amount by which the clock is ahead of the true time.
        substitute = SimpleNamespace(**vars(time) | {"time": self.time, "time_ns": self.time_ns})
        for module in _list_users_of_time():
            monkeypatch.setattr(module, "time", substitute)

    def time(self) -> float:
        return self.time_ns() / 1e9

    def time_ns(self) -> int:
        return time.time_ns() + round((self.elapsed_s + self.error_s) * 1e9)

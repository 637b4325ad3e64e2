"""Node processes whose wall clock can jump. libfaketime leaves the system clock unchanged."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tests.system.faults.preloaded import compile_library

from mailraft.cluster.local.child import ChildProcess

# A process sees a clock jump after at most this many seconds.
CLOCK_CACHE_S = 1


def faketime_library() -> Path | None:
    """Return the path of the thread-safe libfaketime, or None if it is not installed."""
    return next(iter(sorted(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1"))), None)


def prepare_faketime(directory: Path) -> dict[str, str]:
    """Return the environment with which libfaketime changes only the wall clock of a process."""
    sleep_library = compile_library(Path(__file__).with_name("monotonic_sleep.c"), directory)
    return {
        "LD_PRELOAD": f"{sleep_library} {faketime_library()}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # This workaround is meant for old C libraries, and it makes timed waits spin.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


class JumpingChild(ChildProcess):
    """A child process whose wall clock can be shifted with `jump`."""

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        self._offset = log_path.with_name(f"{name}.offset")
        self.jump(0)
        environment = prepare_faketime(log_path.parent)
        faked = (
            "env",
            *(f"{variable}={value}" for variable, value in environment.items()),
            f"FAKETIME_TIMESTAMP_FILE={self._offset}",
            f"FAKETIME_CACHE_DURATION={CLOCK_CACHE_S}",
        )
        self._command = (*faked, *self._command)

    def jump(self, offset_s: int) -> None:
        """Set the offset of the process's wall clock, in seconds."""
        fresh = self._offset.with_suffix(".new")
        fresh.write_text(f"{offset_s:+d}\n", "ascii")
        fresh.replace(self._offset)  # The process must never read a partial file.

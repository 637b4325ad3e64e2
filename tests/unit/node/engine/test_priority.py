"""RocksDB's background threads run at a lower priority than the event loop."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.rocks import RocksBackend

NICE_MAX = 19


def read_threads() -> dict[int, tuple[str, int]]:
    """Return the name and the nice value of each thread of this process, by its ID."""
    threads = {}
    for thread in Path("/proc/self/task").iterdir():
        # A thread of another test may have exited.
        with suppress(FileNotFoundError, ProcessLookupError):
            nice = os.getpriority(os.PRIO_PROCESS, int(thread.name))
            threads[int(thread.name)] = (thread / "comm").read_text().strip(), nice
    return threads


def test_only_rocksdb_threads_get_a_lower_priority(tmp_path: Path) -> None:
    """Only RocksDB's threads are reniced, by the same amount however many stores are opened."""
    own = os.nice(0)
    before = read_threads()
    for name in "ab":
        RocksBackend(tmp_path / name, StoreOptions()).close()
    nice_values: dict[str, set[int]] = defaultdict(set)
    for thread_id, (name, nice) in read_threads().items():
        # The worker threads of earlier tests have lowered their own priority.
        was_lowered = nice != own and before.get(thread_id) == (name, nice)
        if name.startswith("rocksdb:") or not was_lowered:
            nice_values[name].add(nice)
    assert nice_values.pop("rocksdb:high") == {min(own + 5, NICE_MAX)}
    assert nice_values.pop("rocksdb:low") == {min(own + 10, NICE_MAX)}
    assert set().union(*nice_values.values()) == {own}


def test_a_store_opens_if_setpriority_is_forbidden(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A store opens under a systemd unit that forbids setpriority, and logs what to allow."""

    def forbidden(*_: int) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "setpriority", forbidden)
    RocksBackend(tmp_path / "db", StoreOptions()).close()
    assert "Operation not permitted. Allow the setpriority system call" in caplog.text

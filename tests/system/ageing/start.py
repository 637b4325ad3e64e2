"""Starts a process of the cluster with the simulated clock.

python -m tests.system.ageing.start CLOCK_FILE REPORT_FILE node --config ...

On SIGUSR2, the process writes what its memory contains into REPORT_FILE.
"""

from __future__ import annotations

import ctypes
import gc
import json
import runpy
import signal
import sys
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from tests.system.ageing.simulated_time import SimulatedClock

CLI = "mailraft.cluster.cli"
_CONTAINERS = (dict, list, set, deque, bytearray)
_MALLOC_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _MallocInfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _MALLOC_FIELDS.split())


def _iter_attributes(owner: object) -> Iterator[tuple[str, object]]:
    yield from getattr(owner, "__dict__", {}).items()
    for base in type(owner).__mro__:
        for name in vars(base).get("__slots__", ()):
            if not name.startswith("__"):
                yield name, getattr(owner, name, None)


def _name_owner(owner: object) -> str:
    kind = type(owner)
    return owner.__name__ if kind is ModuleType else f"{kind.__module__}.{kind.__qualname__}"


def _measure_malloc() -> int:
    """Return the bytes that native code and large objects use, without those that are free."""
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = _MallocInfo
    usage = mallinfo2()
    return usage.uordblks + usage.hblkhd


def measure_heap() -> Counter[str]:
    """Count the items in the containers of each class and module of the product.

    A name consists of a unit, a space and a kind, which is empty for the totals.
    """
    gc.unfreeze()  # The objects of the start would be invisible.
    gc.collect()
    sizes = Counter({"blocks ": sys.getallocatedblocks(), "malloc bytes ": _measure_malloc()})
    for owner in gc.get_objects():
        name = _name_owner(owner)
        if not name.startswith("mailraft."):
            continue
        name = name.removeprefix("mailraft.")
        for attribute, value in _iter_attributes(owner):
            if isinstance(value, _CONTAINERS) and not attribute.startswith("__"):
                sizes[f"items {name}.{attribute}"] += len(value)
    return sizes


def _write_report(path: Path) -> None:
    partial = path.with_suffix(".new")
    partial.write_text(json.dumps(measure_heap()), "ascii")
    partial.replace(path)


def main() -> None:
    """Install the clock, and run the command."""
    clock_file, report_file, *arguments = sys.argv[1:]
    clock = SimulatedClock(Path(clock_file))
    clock.install()
    clock.adapt_server()
    signal.signal(signal.SIGUSR2, lambda *_: _write_report(Path(report_file)))
    from mailraft.cluster.local.child import stop_with_parent  # noqa: PLC0415

    stop_with_parent()
    sys.argv = [CLI, *arguments]
    runpy.run_module(CLI, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()

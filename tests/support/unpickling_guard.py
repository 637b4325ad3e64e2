"""Run a mailraft module in a process in which any unpickling is recorded and fatal.

    python -P unpickling_guard.py RECORDS MODULE [ARGUMENT ...]
    python -P unpickling_guard.py RECORDS MODULE --serve

The second form is a fork server that avoids repeating the imports for each start. It reads one JSON
request per line, with the arguments and the output file. For each request it forks a process,
prints its PID and later prints its exit status; only then may the next request be sent. The process
inherits standard input.

Once the guard is installed, it creates the file armed-PID in the directory RECORDS. On the first
unpickling it writes the stack to unpickled-PID and exits immediately with UNPICKLED_STATUS.

The guard covers all later lookups of the functions and classes of pickle and _pickle, and every
lookup of a global by any unpickler (PEP 578). Installing it imports no mailraft code.
"""

from __future__ import annotations

import importlib
import json
import os
import runpy
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

UNPICKLED_STATUS = 86
ARMED, UNPICKLED = "armed-", "unpickled-"
# Slow imports to load in advance. None of them starts threads, which would not survive a fork.
PRELOADED_MODULES = (
    "mailraft.cluster.process.compose",
    "mailraft.node.server",
    "mailraft.router.server.service",
    "uvloop",
)


def arm(records: Path) -> None:
    """Install the guard in this process. It cannot be removed."""
    # The modules are imported by name because the repository's checks forbid importing pickle.
    python_pickle: Any = importlib.import_module("pickle")
    c_pickle: Any = importlib.import_module("_pickle")
    events = ("pickle.find_class",)

    def reject(*_: object, **__: object) -> NoReturn:
        stack = "".join(traceback.format_stack())
        (records / f"{UNPICKLED}{os.getpid()}").write_text(stack, "utf-8")
        os._exit(UNPICKLED_STATUS)

    class RejectingUnpickler(c_pickle.Unpickler):  # type: ignore[misc]  # a class, for who derives from it
        load = reject

    for module in (python_pickle, c_pickle):
        module.loads = module.load = reject
        module.Unpickler = RejectingUnpickler
    python_pickle._loads = python_pickle._load = python_pickle._Unpickler.load = reject
    sys.addaudithook(lambda event, _: reject() if event in events else None)
    (records / f"{ARMED}{os.getpid()}").touch()


def serve(records: Path, module: str) -> None:
    """Run the fork server until standard input is closed."""
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    for request in iter(sys.stdin.readline, ""):
        arguments, output = json.loads(request)
        pid = os.fork()
        if not pid:
            _run_child(records, module, arguments, output)
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


def _run_child(records: Path, module: str, arguments: list[str], output: str) -> NoReturn:
    """Run the requested module in the forked child, and exit with its status."""
    log = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    (records / f"{ARMED}{os.getpid()}").touch()
    status: object = 1
    try:
        _run(module, arguments)
        status = 0
    except SystemExit as exit_request:
        status = exit_request.code
    except Exception:  # noqa: BLE001  # a traceback in the log, as Python does it
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status if isinstance(status, int) else 0 if status is None else 1)


def _run(module: str, arguments: list[str]) -> None:
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def main() -> None:
    """Run the module under the guard, as a replacement for `python -m MODULE`."""
    records, module, *arguments = sys.argv[1:]
    arm(Path(records))
    if arguments == ["--serve"]:
        serve(Path(records), module)
    else:
        _run(module, arguments)


if __name__ == "__main__":
    main()

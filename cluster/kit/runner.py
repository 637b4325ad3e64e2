"""Runs the test kit until it is stopped, or for the duration of a command."""

from __future__ import annotations

import asyncio
import gc
import importlib
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from mailraft.client.testing.kit import list_variables
from mailraft.cluster.errors import NotReadyError, SettingsError
from mailraft.cluster.local import child
from mailraft.cluster.local.fork_server import ForkServer

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
COMMAND_GRACE_S: Final = 10.0
_SIGNAL_STATUS_BASE: Final = 128  # A shell reports a fatal signal as this plus its number.
# The servers import these lazily. A module that is missing here only costs time.
_SHARED_MODULES: Final = (
    "mailraft.cluster.cli.operate.node",
    "mailraft.cluster.control.member",
    "mailraft.cluster.kit.control",
    "mailraft.cluster.process.certificate_monitor",
    "mailraft.cluster.process.compose",
    "mailraft.cluster.process.gateway",
    "mailraft.cluster.process.probes",
    "mailraft.cluster.process.process_metrics",
    "mailraft.gateway.jmap.server",
    "mailraft.router.server.service",
    "uvloop",
)


@dataclass(frozen=True, slots=True)
class KitOptions:
    """The options of `mailraft test-kit`."""

    nodes: int
    command: Sequence[str] = ()
    log_directory: Path | None = None
    with_parent: bool = False


def run_kit(
    options: KitOptions, main: Callable[[], None], announce: Callable[[Mapping[str, str]], None]
) -> int:
    """Run the kit, and return the exit status. Call this before the process starts any thread.

    `main` runs the command line of a server. `announce` receives the addresses of the ready kit.
    """
    if options.command and shutil.which(options.command[0]) is None:
        raise SettingsError(
            f"the command {options.command[0]!r} was not found or is not executable"
        )
    if options.log_directory is not None:
        options.log_directory.mkdir(parents=True, exist_ok=True)
    environment = dict(os.environ)
    # The settings of a real cluster, such as its relay, must not reach the forked servers.
    for name in environment:
        if not child.is_inherited(name.upper()):
            del os.environ[name]
    _import_shared_modules()
    directory = Path(tempfile.mkdtemp(prefix="mailraft-test-kit-"))
    remove_directory = partial(shutil.rmtree, directory, ignore_errors=True)
    with closing(ForkServer(main, remove_directory)) as fork_server:
        if options.with_parent:
            child.stop_with_parent()
        with _save_logs(directory / "logs", options.log_directory):
            return asyncio.run(_serve(options, directory, fork_server, environment, announce))


def _import_shared_modules() -> None:
    # A collection would scan all that is imported, and would copy the shared pages in each child.
    gc.disable()
    try:
        for name in _SHARED_MODULES:
            importlib.import_module(name)
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def _save_logs(logs: Path, target: Path | None) -> Iterator[None]:
    try:
        yield
    except NotReadyError as error:
        # The original hint names a directory that is about to be deleted.
        hint = f"see the logs in {target}" if target else "keep the logs with --log-dir"
        raise NotReadyError(error.message, hint) from error
    finally:
        if target is not None:
            for path in logs.glob("*.log"):
                path.copy_into(target)


async def _serve(
    options: KitOptions,
    directory: Path,
    fork_server: ForkServer,
    environment: Mapping[str, str],
    announce: Callable[[Mapping[str, str]], None],
) -> int:
    from mailraft.cluster.kit.cluster import run_cluster
    from mailraft.cluster.kit.control import KitControl

    task = asyncio.current_task()
    assert task is not None
    received: list[int] = []

    def stop(number: int) -> None:
        if not received:  # A second cancellation would interrupt the cleanup.
            task.cancel()
        received.append(number)

    for number in STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, stop, number)
    with suppress(asyncio.CancelledError):
        async with run_cluster(directory, options.nodes, fork_server) as cluster:
            control = KitControl(cluster)
            async with control.serve():
                announce(control.addresses)
                if options.command:
                    variables = {**environment, **list_variables(control.addresses)}
                    return await _run_command(options.command, variables, received, fork_server)
                await asyncio.Event().wait()
    # Interrupted tests have not passed.
    return _SIGNAL_STATUS_BASE + received[0] if options.command else 0


async def _run_command(
    command: Sequence[str],
    environment: Mapping[str, str],
    received_signals: Sequence[int],
    fork_server: ForkServer,
) -> int:
    process = await asyncio.create_subprocess_exec(*command, env=environment)
    fork_server.set_dependent(process.pid)
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        # Ctrl-C has reached the command too, which may want to print its results.
        if signal.SIGINT in received_signals:
            await _wait_for_exit(process)
        with suppress(ProcessLookupError):
            process.terminate()
            await _wait_for_exit(process)
            process.kill()
        await process.wait()
        raise
    finally:
        fork_server.set_dependent(None)
    return status if status >= 0 else _SIGNAL_STATUS_BASE - status


async def _wait_for_exit(process: asyncio.subprocess.Process) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), COMMAND_GRACE_S)

"""Runs this process as a worker, or starts workers as child processes."""

from __future__ import annotations

import logging
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

import gevent

from mailraft.cluster.errors import ClusterError, UnreachableError
from mailraft.cluster.loadtest.connection import LoadTarget
from mailraft.cluster.loadtest.runner import environment
from mailraft.cluster.loadtest.runner.agent import LoadAgent
from mailraft.cluster.loadtest.runner.bridge import AsyncBridge

log = logging.getLogger(__name__)


class WorkerProcesses:
    """Child processes that run `mailraft load-test --worker`. gRPC does not survive a fork."""

    def __init__(self) -> None:
        self._children: list[subprocess.Popen[bytes]] = []

    def start(self, count: int, host: str, port: int, arguments: Sequence[str]) -> None:
        command = [sys.executable, "-P", "-m", "mailraft.cluster.cli", "load-test", "--worker"]
        command += ["--master-host", host, "--master-port", str(port), *arguments]
        for _ in range(count):
            # Ctrl-C must reach only the parent, which then ends the test in order.
            child = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
            self._children.append(child)

    def list_exit_codes(self) -> list[int]:
        return [code for each in self._children if (code := each.poll()) is not None]

    def list_exited_pids(self) -> list[int]:
        return [each.pid for each in self._children if each.poll() is not None]

    def terminate(self) -> None:
        for each in self._children:
            each.terminate()

    def close(self) -> None:
        """Wait briefly for workers that have been told to quit, and kill the remaining ones."""
        end_s = time.monotonic() + 5
        for each in self._children:
            while each.poll() is None and time.monotonic() < end_s:
                gevent.sleep(environment.POLL_INTERVAL_S)
            each.kill()
            each.wait()


def run_workers(count: int, host: str, port: int, arguments: Sequence[str]) -> None:
    """Run several workers for a master. Raises ClusterError if one of them fails."""
    signals = environment.StopSignals()
    children = WorkerProcesses()
    children.start(count, host, port, arguments)
    forwarded = 0
    while len(children.list_exit_codes()) < count:
        if signals.count > forwarded:
            forwarded = signals.count
            children.terminate()
        gevent.sleep(environment.POLL_INTERVAL_S)
    if any(children.list_exit_codes()):
        raise ClusterError("a worker has failed")


def run_worker(host: str, port: int, find_target: Callable[[str], LoadTarget]) -> None:
    """Take part in one run of a master. Raises ClusterError if this part fails."""
    locust = environment.create_environment()
    notice = gevent.spawn_later(3, log.info, "Waiting for the master at %s:%d.", host, port)
    try:
        runner = locust.create_worker_runner(host, port)
    except OSError:
        raise UnreachableError(
            f"no master responds at {host}:{port}", "check its --master-bind-host"
        ) from None
    notice.kill()
    runner.last_heartbeat_timestamp = time.time()  # Locust would wait forever for the first one.
    signals = environment.StopSignals()
    agent = LoadAgent(runner, AsyncBridge(), find_target)
    agent.join()
    while len(runner.greenlet) and not signals.count:
        gevent.sleep(environment.POLL_INTERVAL_S)
    if agent.work is None or not agent.work.dead:
        if signals.count:
            agent.abort(f"the worker {runner.client_id} was interrupted")
        elif agent.work is None:
            agent.abort("the master has ended, or already has all the workers that it expects")
        else:
            agent.abort("the master has stopped responding")
    if agent.work is not None:
        agent.work.join()
    locust.events.quitting.fire(environment=locust, reverse=True)
    runner.quit()
    gevent.sleep(environment.POLL_INTERVAL_S)  # ZeroMQ sends the last messages in the background.
    runner.client.close(linger=0)
    if agent.errors:
        raise ClusterError("; ".join(agent.errors))

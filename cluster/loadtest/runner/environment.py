"""Sets up Locust and the signal handlers of a process, and names the messages between processes."""

from __future__ import annotations

import itertools
import logging
import math
import signal
import sys
import time
from typing import ClassVar, Final

from gevent.event import Event
from locust import User, runners, task
from locust.argument_parser import get_parser
from locust.env import Environment

from mailraft.cluster.errors import ClusterError
from mailraft.cluster.loadtest.connection import get_reason
from mailraft.cluster.loadtest.generator import LoadGenerator
from mailraft.cluster.loadtest.runner.bridge import AsyncBridge
from mailraft.cluster.loadtest.statistics import RequestSample
from mailraft.wire.errors import MailraftError

# The coordinator sends these messages.
PREPARE: Final = "mailraft_prepare"
FINISH: Final = "mailraft_finish"
# An agent sends these messages.
JOINED: Final = "mailraft_joined"
PREPARED: Final = "mailraft_prepared"
SAMPLES: Final = "mailraft_samples"
STOPPED: Final = "mailraft_stopped"
CHECKED: Final = "mailraft_checked"
FAILED: Final = "mailraft_failed"
DONE: Final = "mailraft_done"

POLL_INTERVAL_S: Final = 0.1
SILENCE_MAX_S: Final = 30  # A saturated machine delays the heartbeats of a healthy process.
JOIN_TIMEOUT_S: Final = 300


class SimulatedUser(User):
    """Keeps one user of the generator running, which saves two thread switches per request."""

    bridge: ClassVar[AsyncBridge]
    generator: ClassVar[LoadGenerator | None] = None
    _numbers = itertools.count()

    @task
    def use_mail(self) -> None:
        number = next(self._numbers)
        generator = self.generator  # A surplus worker has none, and is about to be dismissed.
        if generator is not None:
            self.bridge.loop.call_soon_threadsafe(generator.start_user, number)
        try:
            Event().wait()  # Locust stops a user by killing its greenlet.
        finally:
            if generator is not None:
                self.bridge.loop.call_soon_threadsafe(generator.stop_user, number)


class StopSignals:
    """Counts the signals that ask the process to stop. The third one ends it immediately."""

    def __init__(self) -> None:
        self.count = 0
        self._last_s = -math.inf
        signal.signal(signal.SIGINT, self._handle)
        signal.signal(signal.SIGTERM, self._handle)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup(1) ignores it.
            signal.signal(signal.SIGHUP, self._handle)

    def _handle(self, number: int, _frame: object) -> None:
        # timeout(1) sends its signal both to the process and to the process group.
        if time.monotonic() - self._last_s < 0.5:
            return
        self._last_s = time.monotonic()
        self.count += 1
        if self.count > 1:
            signal.signal(number, signal.SIG_DFL)


def create_environment() -> Environment:
    """Return a Locust environment without a runner, and send the log to standard error."""
    logging.basicConfig(format="%(message)s")
    logging.getLogger("mailraft.cluster.loadtest").setLevel(logging.INFO)
    logging.getLogger("locust").setLevel(logging.ERROR)
    runners.HEARTBEAT_LIVENESS = SILENCE_MAX_S
    runners.MASTER_HEARTBEAT_TIMEOUT = SILENCE_MAX_S
    del sys.argv[1:]  # Locust's web page would parse these arguments as its own.
    options = get_parser(default_config_files=[]).parse_args([], env_vars={})
    return Environment(
        user_classes=[SimulatedUser],
        parsed_options=options,
        locustfile="mailraft load-test",
        stop_timeout=0,
    )


def report_to_locust(environment: Environment, sample: RequestSample) -> None:
    environment.events.request.fire(
        request_type="grpc",
        name=sample.name,
        response_time=round(sample.latency_ms, 2),  # Some of Locust's tables print all digits.
        response_length=sample.size_bytes,
        exception=sample.failure_reason or None,
    )


def describe_error(error: Exception) -> str:
    """Return an error as one line, and log the traceback of an unexpected one."""
    if isinstance(error, ClusterError):
        return f"{error.message}; {error.hint}" if error.hint else error.message
    if isinstance(error, MailraftError):
        return f"{get_reason(error)}: {error.message}"
    if not isinstance(error, OSError):
        logging.getLogger(__name__).error("unexpected error", exc_info=error)
    return f"{type(error).__name__}: {error}"

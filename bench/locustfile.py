"""Runs the users of `mailraft load-test` under the `locust` command, with the mix of release 0.6.0.

    export MAILRAFT_SERVER=mail.example.org:7400 MAILRAFT_CERTS=/etc/mailraft/certs
    export LOCUST_SKIP_MONKEY_PATCH=1
    locust -f bench/locustfile.py --headless -u 64 -r 64 -t 30s

Unlike that command (docs/load-test.md), this file needs no gateway, can use the Python client, and
does not check the stored mail. Each process needs `mailraft[bench]`. It creates accounts named
load-RUN-N, and deletes them when Locust exits. Start a master without LOCUST_SKIP_MONKEY_PATCH, and
each worker separately with it.

    MAILRAFT_SERVER    workers  address of a router or node (default: --host, or 127.0.0.1:7400)
    MAILRAFT_CERTS     workers  certificate directory (default .mailraft/certs; empty disables TLS)
    MAILRAFT_STUBS     workers  1 uses plain gRPC stubs instead of the Python client
    MAILRAFT_KEEP      workers  1 keeps the accounts
    MAILRAFT_REQUESTS  master   stop after this many requests in total
    MAILRAFT_SECONDS   master   time limit, used together with MAILRAFT_REQUESTS
    MAILRAFT_OUTCOME   master   JSON output file for retries and failures
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

import gevent
from gevent.monkey import is_module_patched
from locust import User, constant, events, runners, task
from locust.env import Environment
from locust.exception import StopUser

from mailraft.cluster.loadtest.runner.environment import SILENCE_MAX_S
from mailraft.cluster.loadtest.runner.standalone import StandaloneLoad

REQUESTS = int(os.environ.get("MAILRAFT_REQUESTS", "0"))
SECONDS = float(os.environ.get("MAILRAFT_SECONDS", "inf"))

runners.HEARTBEAT_LIVENESS = SILENCE_MAX_S
_worker_retries: dict[str, Counter[str]] = {}
_load = StandaloneLoad(
    os.environ.get("MAILRAFT_SERVER"),
    os.environ.get("MAILRAFT_CERTS", ".mailraft/certs"),
    uses_stubs=os.environ.get("MAILRAFT_STUBS") == "1",
    keeps_accounts=os.environ.get("MAILRAFT_KEEP") == "1",
)


class MailUser(User):
    """A Locust user that sends the request mix, one request at a time."""

    wait_time = constant(0)

    def on_start(self) -> None:
        if not _load.prepare(self.environment):
            raise StopUser

    @task
    def make_request(self) -> None:
        _load.make_request(self.environment)


def _begin(environment: Environment, **_: Any) -> None:
    if is_module_patched("threading") and not isinstance(environment.runner, runners.MasterRunner):
        raise SystemExit("users need threads: set LOCUST_SKIP_MONKEY_PATCH=1")
    if REQUESTS and not isinstance(environment.runner, runners.WorkerRunner):
        gevent.spawn(_stop_at_limit, environment)


def _stop_at_limit(environment: Environment) -> None:
    end_s = time.monotonic() + SECONDS
    while environment.stats.total.num_requests < REQUESTS and time.monotonic() < end_s:
        gevent.sleep(0.5)
    assert environment.runner is not None
    environment.runner.stop()
    gevent.sleep(2 * runners.WORKER_REPORT_INTERVAL)  # The workers have yet to send their reports.
    environment.runner.quit()


def _send_retries(data: dict[str, Any], **_: Any) -> None:
    data["retries"] = dict(_load.count_retries())


def _receive_retries(client_id: str, data: dict[str, Any], **_: Any) -> None:
    _worker_retries[client_id] = Counter(data["retries"])


def _end(environment: Environment, **_: Any) -> None:
    if outcome := _load.close(environment):
        print(outcome)
    if isinstance(environment.runner, runners.WorkerRunner):
        return
    retries = sum(_worker_retries.values(), _load.count_retries())
    print("retries:", ", ".join(f"{count:,} {name}" for name, count in retries.items()) or "none")
    if path := os.environ.get("MAILRAFT_OUTCOME"):
        errors = environment.stats.errors.values()
        failed = {f"{each.name}: {each.error}": each.occurrences for each in errors}
        Path(path).write_text(json.dumps({"retries": retries, "failed": failed}), "utf-8")
    if not environment.stats.total.num_requests:
        print("no request was made")
        environment.process_exit_code = 1


for _hook, _listener in (
    (events.init, _begin),
    (events.report_to_master, _send_retries),
    (events.worker_report, _receive_retries),
    (events.quitting, _end),
):
    _hook.add_listener(_listener)  # type: ignore[no-untyped-call]

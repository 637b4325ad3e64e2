"""The load of one process that the `locust` command controls, through bench/locustfile.py."""

from __future__ import annotations

import logging
import time
from collections import Counter
from typing import Final

import gevent
from locust.env import Environment

from mailraft.client import AsyncClient
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.loadtest.accounts import delete_accounts
from mailraft.cluster.loadtest.client_workload import ClientWorkload
from mailraft.cluster.loadtest.connection import LoadTarget, StubConnection
from mailraft.cluster.loadtest.generator import LoadGenerator
from mailraft.cluster.loadtest.plan import LoadPlan, format_account_prefix
from mailraft.cluster.loadtest.preparation import AccountPreparation
from mailraft.cluster.loadtest.runner.bridge import AsyncBridge
from mailraft.cluster.loadtest.runner.environment import describe_error, report_to_locust
from mailraft.cluster.loadtest.watching import WATCHED_ACCOUNTS, DeliveryWatcher
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.v1 import search_pb2
from mailraft.wire.credentials import Credentials, Insecure

log = logging.getLogger(__name__)

_MIX: Final[dict[str, float]] = {
    "receive": 30,
    "list": 16,
    "read": 40,
    "flag": 8,
    "search": 2,
    "watch": 4,
}
_RELEASED_NAMES: Final = {"receive": "deliver", "read": "fetch"}
_ACCOUNTS: Final = 500 + WATCHED_ACCOUNTS


class StandaloneLoad:
    """Connects when the first user starts, because a master must not start a thread."""

    _bridge: AsyncBridge
    _generator: LoadGenerator

    def __init__(
        self, server: str | None, certs: str, *, uses_stubs: bool, keeps_accounts: bool
    ) -> None:
        self._server = server
        self._certs = certs
        self._uses_stubs = uses_stubs
        self._keeps_accounts = keeps_accounts
        self._preparing: gevent.Greenlet | None = None
        self._workload: MailWorkload | None = None
        self._preparation: AccountPreparation | None = None
        self._watcher: DeliveryWatcher | None = None

    def prepare(self, locust: Environment) -> bool:
        """Wait until the accounts exist. After an error, make Locust quit and return False."""
        if self._preparing is None:
            self._bridge = AsyncBridge()
            self._preparing = gevent.spawn(self._prepare_or_quit, locust)
        return bool(self._preparing.get())

    def make_request(self, locust: Environment) -> None:
        sample = self._bridge.run(self._generator.make_request(time.monotonic()))
        name = _RELEASED_NAMES.get(sample.name, sample.name)
        report_to_locust(locust, sample._replace(name=name))

    def count_retries(self) -> Counter[str]:
        """Return the numbers of retries by the client and by the users, for each reason."""
        layers = {}
        if isinstance(self._workload, ClientWorkload):
            layers["client"] = self._workload.count_client_retries()
        if self._workload is not None:
            layers["user"] = self._workload.retries.copy()
        retries: Counter[str] = Counter()
        for layer, counts in layers.items():
            retries.update({f"{layer} {reason}": count for reason, count in counts.items()})
        return retries

    def close(self, locust: Environment) -> str:
        """Stop the users, delete the accounts, and return a line that says what has happened."""
        if self._preparing is None or locust.runner is None:
            return ""
        locust.runner.stop()  # After Ctrl-C, the users are still running.
        if self._preparation is not None:
            self._preparation.stop()
        self._preparing.join()
        if self._watcher is not None:
            self._bridge.loop.call_soon_threadsafe(self._watcher.listening.cancel)
        if self._workload is None or self._preparation is None:
            return ""
        run_id = self._workload.plan.run_id
        accounts = f"the accounts {format_account_prefix(run_id)}*"
        if self._keeps_accounts:
            return f"kept {accounts}"
        try:
            attempted = self._preparation.attempted
            self._bridge.run(delete_accounts(self._workload.connection, run_id, attempted))
        except ClusterError as error:
            locust.process_exit_code = 1
            return describe_error(error)
        return f"deleted {accounts}"

    def _prepare_or_quit(self, locust: Environment) -> bool:
        try:
            self._bridge.run(self._create_accounts(self._server or locust.host or "127.0.0.1:7400"))
        except Exception as error:  # noqa: BLE001  # Locust would only log it, and keep running.
            log.critical("cannot start the load: %s", describe_error(error))
            locust.process_exit_code = 1
            assert locust.runner is not None
            gevent.spawn(locust.runner.quit)
            return False
        return True

    async def _create_accounts(self, server: str) -> None:
        credentials = Credentials(self._certs, "client") if self._certs else Insecure()
        is_grpc_list = server.startswith(("ipv4:", "ipv6:"))
        addresses = [server] if is_grpc_list else server.split(",")
        connection = StubConnection(LoadTarget(addresses, credentials))
        await connection.read_cluster_id()  # This fails quickly if the cluster is unreachable.
        plan = LoadPlan(mix=_MIX, accounts=_ACCOUNTS, domain="")
        client = None
        if self._uses_stubs:
            workload = MailWorkload(connection, plan)
        else:
            client = AsyncClient(
                server,
                certs=self._certs or None,
                insecure=not self._certs,
                deadline_s=plan.deadline_s,
            )
            workload = ClientWorkload(connection, plan, client)
        workload.search_filters = [search_pb2.MessageFilter(has_keyword="$flagged")]
        self._workload = workload
        self._preparation = AccountPreparation(workload, 0)
        await self._preparation.create_empty_accounts()
        self._watcher = DeliveryWatcher(workload, client)
        workload.requests["watch"] = self._watcher.deliver_and_wait
        self._generator = LoadGenerator(workload)

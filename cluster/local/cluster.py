"""Runs a cluster on this machine, with the files of all its processes in one directory.

    DIR/map.json            the cluster map as of the last start or the last added node
    DIR/certs/              the CA and the certificates, unless the cluster is insecure
    DIR/client-certs/       with `listen_all`, a copy of only those files that a client needs
    DIR/n1/, n2/, ...       node.toml and data/; a node without data/ is not started
    DIR/router/router.toml, DIR/gateway/gateway.toml, DIR/web/web.toml
    DIR/router-2/, ...      with `processes`, the further routers; likewise DIR/gateway-2/, ...
    DIR/cold.toml, cold.key the bucket and the key for cold storage, if it is used
    DIR/logs/*.log          one log per process
    DIR/run.json            process IDs and addresses; exists only while running
    DIR/lock                held while running, so that only one cluster uses DIR

The processes are the same `mailraft node`, `router`, `gateway` and `web` that run in production.
"""

from __future__ import annotations

import asyncio
import copy
import fcntl
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

from mailraft.client import AsyncClient
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.control.topology.maps import FILE_NAME
from mailraft.cluster.errors import (
    ClusterError,
    FolderInUseError,
    MapFileError,
    NotReadyError,
    SettingsError,
)
from mailraft.cluster.local import cold_storage, ports, runfile, web
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.fork_server import ForkServer
from mailraft.cluster.ops.certs import authority, web_key
from mailraft.cluster.ops.metrics import fetch_page
from mailraft.cluster.ops.nodes import ROUTER, NodePool, find_leaders
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.process import settings
from mailraft.cluster.process.log_level import LogLevel
from mailraft.cluster.process.operating_system import require_linux
from mailraft.common import file_status, private_files
from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH
from mailraft.router.core.ring import WEIGHT_SHARE_MILLI
from mailraft.v1 import cluster_pb2
from mailraft.web.endpoints import MailProtocol
from mailraft.wire import feature_levels
from mailraft.wire.credentials import AnyCredentials, Credentials, Insecure

DEFAULT_NODES = 3
NODES_MAX = 32
# Nodes with this host never hold two replicas of a shard.
LOCAL_HOST = "localhost"
READY_DEADLINE_S = 60.0
# The interval between readiness checks.
READY_POLL_S = 0.05
# Reconnect quickly to a process that has just started, instead of using a client's normal backoff.
FAST_RECONNECT = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 200),
)
# The grace period for running calls when a local cluster stops.
STOP_GRACE_S = 1.0
# A small reserve, because a developer's machine should accept mail even with little free disk
# space.
DISK_RESERVE_BYTES = 256 * 1024 * 1024
# How long a process may take to exit before it is killed.
STOP_DEADLINE_S = 10.0
# How long to wait for the children of a killed parent to exit by themselves.
ORPHANS_DEADLINE_S = 15.0
# How long to wait for the meta group to admit a new node.
GROW_DEADLINE_S = 10.0


@dataclass(frozen=True, slots=True)
class LocalOptions:
    """The options of a LocalCluster.

    Attributes:
        nodes: The number of full nodes. None uses the existing cluster's number, or the default.
        shards: The initial number of shards. None gives one per node, which split automatically.
        port: The router's port; the nodes use the following ones. 0 picks free ports. A port that
            is in use is replaced by a free one.
        port_needed: Fail if the router's port is in use, instead of replacing it.
        insecure: Run without TLS.
        log_level: The log level of all processes.
        imap_port: The gateway's IMAP port; 0 picks a free one.
        lmtp_port: The gateway's LMTP port; 0 picks a free one. If both ports are None, a gateway
            is started only with `grpc`.
        sieve_port: The gateway's ManageSieve port; 0 picks a free one, and None disables it.
        smtp_relay: The SMTP server to which the gateway submits outgoing mail, if any.
        pop3_port: The gateway's POP3 port; 0 picks a free one, and None disables it.
        witnesses: The number of witness nodes, which are numbered after the full nodes. None uses
            the existing cluster's number, or 0.
        cold_url: The bucket for cold storage. If empty, that of the previous run is used, if any.
        cold_key_file: The key file for cold storage. None uses that of the previous run, or
            creates one.
        web_port: The port of the web process; 0 picks a free one, and None starts no web process.
        smtp_relay_settings: The gateway's settings for the TLS and the login of the relay.
        grpc: Start a gateway for the gRPC API even if it serves neither IMAP nor LMTP.
        listen_all: Let the router listen on all IPv4 addresses. It requires TLS.
        jmap_port: The gateway's JMAP port; 0 picks a free one, and None disables it.
        processes: The number of routers and of gateways, which share their ports. Without `nodes`
            and `witnesses`, a new cluster gets as many nodes, which count as one host.
    """

    nodes: int | None = None
    shards: int | None = None
    port: int = 0
    port_needed: bool = False
    insecure: bool = False
    log_level: LogLevel = LogLevel.INFO
    imap_port: int | None = None
    lmtp_port: int | None = None
    sieve_port: int | None = None
    smtp_relay: str = ""
    pop3_port: int | None = None
    witnesses: int | None = None
    cold_url: str = ""
    cold_key_file: Path | None = None
    web_port: int | None = None
    smtp_relay_settings: Mapping[str, str | bool | Path] = field(default_factory=dict)
    grpc: bool = False
    listen_all: bool = False
    jmap_port: int | None = None
    processes: int | None = None

    @property
    def further_numbers(self) -> range:
        """The numbers of the routers and the gateways after the first one."""
        return range(2, (self.processes or 1) + 1)

    @property
    def has_mail_ports(self) -> bool:
        """Whether a gateway serves IMAP and LMTP."""
        return self.imap_port is not None or self.lmtp_port is not None


class LocalCluster:
    """Starts, stops, kills and restarts the processes of a cluster on this machine.

        async with LocalCluster(Path(".mailraft")) as cluster:
            await cluster.wait_ready()

    All processes stop when the block is left, or when this process exits for any reason. With
    `fork_server`, they are forked instead of executed.
    """

    def __init__(
        self,
        folder: Path,
        options: LocalOptions = LocalOptions(),
        *,
        fork_server: ForkServer | None = None,
    ) -> None:
        self.folder = folder.absolute()
        self.options = options
        self._fork_server = fork_server
        self.map = cluster_pb2.ClusterMap()
        self.feature_level = 0  # The nodes report it while `wait_ready` runs.
        self.router_address = ""
        self.imap_address = self.lmtp_address = ""  # Empty if there is no gateway.
        self.sieve_address = ""  # Empty if the gateway does not serve ManageSieve.
        self.pop3_address = ""  # Empty if the gateway does not serve POP3.
        self.jmap_address = ""  # Empty if the gateway does not serve JMAP.
        self.web_url = ""  # Empty if there is no web process.
        self._lock: int | None = None
        # The addresses that are not in the cluster map, by process name and setting.
        self._extra_addresses: dict[tuple[str, str], str] = {}
        self._nodes: dict[int, ChildProcess] = {}
        self.cold_settings: dict[str, str] = {}  # Empty if the nodes have no bucket.
        self._router: ChildProcess | None = None
        self._gateway: ChildProcess | None = None
        self._further_routers: list[ChildProcess] = []
        self._further_gateways: list[ChildProcess] = []
        self._web: ChildProcess | None = None
        self._node_pool: NodePool | None = None  # The channels to all processes.

    @property
    def certs_folder(self) -> Path | None:
        """The directory that a client passes as `certs`, or None if the cluster runs without
        TLS.
        """
        return None if self.options.insecure else self.folder / "certs"

    @property
    def client_certs_folder(self) -> Path:
        """The directory to copy to a client on another machine. `listen_all` creates it."""
        return self.folder / "client-certs"

    @property
    def jmap_session_url(self) -> str:
        """The URL that a JMAP client needs, or "" if the gateway does not serve JMAP."""
        return f"http://{self.jmap_address}{WELL_KNOWN_PATH}" if self.jmap_address else ""

    @property
    def logs_folder(self) -> Path:
        return self.folder / "logs"

    @property
    def nodes(self) -> list[int]:
        """The numbers of all nodes that have not been removed from the cluster."""
        return [node.id for node in self.map.nodes if node.state != _REMOVED]

    @property
    def witnesses(self) -> list[int]:
        """The numbers of those `nodes` that are witnesses."""
        return [node.id for node in self.map.nodes if node.state != _REMOVED and node.witness]

    @property
    def left_out(self) -> list[int]:
        """The numbers of the nodes that were not started because their data directory is
        missing.
        """
        return [node for node in self.nodes if node not in self._nodes]

    @property
    def routers(self) -> list[ChildProcess]:
        """The processes that listen on `router_address`."""
        return [] if self._router is None else [self._router, *self._further_routers]

    @property
    def gateways(self) -> list[ChildProcess]:
        """The processes that listen on the ports for mail."""
        return [] if self._gateway is None else [self._gateway, *self._further_gateways]

    def credentials(self, name: str = "admin") -> AnyCredentials:
        """Return the credentials of the certificate `name`, for connecting to any of the
        processes.
        """
        return Insecure() if self.certs_folder is None else Credentials(self.certs_folder, name)

    def client(self, *, deadline_s: float = 10.0) -> AsyncClient:
        """Create a client that connects directly to the shard leaders."""
        return AsyncClient(
            self.router_address,
            certs=self.certs_folder,
            insecure=self.certs_folder is None,
            deadline_s=deadline_s,
        )

    async def create_login_link(self) -> str:
        """Return a link that logs in an admin once. Raises ClusterError or MailraftError."""
        from mailraft.web.records.links import create_login_link

        key = web_key.read((self.certs_folder or self.folder / "web") / web_key.FILE_NAME)
        async with AsyncClient(
            self.router_address,
            certs=self.certs_folder,
            name="admin",
            insecure=self.options.insecure,
        ) as client:
            return await create_login_link(client, key, self.web_url)

    def address_of(self, node: int) -> str:
        return next(each.address for each in self.map.nodes if each.id == node)

    def pid_of(self, node: int) -> int:
        """Return the process ID of a node, or 0 if it was never started."""
        return self._nodes[node].pid

    def data_folder(self, node: int) -> Path:
        return self._get_node_directory(node) / "data"

    # ---- the whole cluster --------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        try:
            await self.launch()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.stop()

    async def launch(self) -> None:
        """Start all processes, without waiting for them to become ready.

        Raises:
            FolderInUseError: Another cluster is running in the directory.
            SettingsError, MapFileError, CertificateError: The directory's contents are invalid or
            do not match the options.
        """
        require_linux()
        if self.options.listen_all and self.options.insecure:
            raise SettingsError(
                "--listen-all cannot be combined with --insecure",
                "without client certificates, anyone on the network could read all mail",
            )
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._take_lock()
        await self._wait_for_orphans()
        private_files.make_directory(self.logs_folder)
        self.cold_settings = cold_storage.prepare_settings(
            self.folder, self.options.cold_url, self.options.cold_key_file
        )
        is_new = not file_status.exists(self.folder / "map.json")
        router_port = self._prepare_map()
        self.router_address = f"{ports.LOOPBACK}:{router_port}"
        if not self.options.insecure:
            authority.ensure(self.folder / "certs", authority.list_required_names(self.nodes))
        if self.options.listen_all:
            self._copy_client_certificate()
        self._node_pool = self._create_node_pool()
        for node in filter(self._has_data_directory, self.nodes):
            child = self._nodes[node] = self._make_node(node)
            # Only the very first start need not listen for the nodes of an existing cluster.
            child.settings["initial_cluster_state"] = "new" if is_new else "auto"
            child.start()
            del child.settings["initial_cluster_state"]
        self._start_routers_and_gateways()
        if self.options.web_port is not None:
            self._web = self._make_web()
            self._web.start()
        else:  # `mailraft doctor` would expect the process of an earlier run.
            (self.folder / "web/web.toml").unlink(missing_ok=True)
        self._write_run_file()

    def _start_routers_and_gateways(self) -> None:
        # `mailraft doctor` would expect the further processes of an earlier run.
        for kind in ("router", "gateway"):
            for path in self.folder.glob(f"{kind}-*/{kind}.toml"):
                if path.parent.name.removeprefix(f"{kind}-").isdecimal():
                    path.unlink()
        numbers = self.options.further_numbers
        self._router = self._make_router()
        self._further_routers = [self._make_router(f"router-{each}") for each in numbers]
        if self.options.has_mail_ports or self.options.grpc:
            self._gateway = self._make_gateway()
            self._further_gateways = [self._make_gateway(f"gateway-{each}") for each in numbers]
        for child in (*self.routers, *self.gateways):
            child.start()

    async def stop(self) -> None:
        """Stop all processes, the nodes last, and kill any that do not exit in time."""
        if self._node_pool is not None:
            await self._node_pool.close()
            self._node_pool = None
        web_processes = [] if self._web is None else [self._web]
        for group in (web_processes, self.gateways, self.routers, list(self._nodes.values())):
            for child in group:
                child.terminate()
            await asyncio.gather(*(child.wait_stopped(STOP_DEADLINE_S) for child in group))
        if self._lock is not None:
            runfile.remove(self.folder)
            os.close(self._lock)
            self._lock = None

    async def wait_ready(self, deadline_s: float = READY_DEADLINE_S) -> None:
        """Wait until the router is serving and every shard has a reachable leader.

        An unfinished restore needs only the router and the nodes.

        Raises NotReadyError if a process exits or the deadline passes.
        """
        deadline = time.monotonic() + deadline_s
        while True:
            for child in self.children():
                child.check_running()
            missing = await self._explain_not_ready()
            if not missing:
                return
            if time.monotonic() > deadline:
                raise NotReadyError(
                    f"the cluster is not ready after {deadline_s:.0f} s: {missing}",
                    f"see the logs in {self.logs_folder}",
                )
            await asyncio.sleep(READY_POLL_S)

    def ended(self) -> list[ChildProcess]:
        """Return the processes that were started and have exited unexpectedly."""
        return [child for child in self.children() if not child.running]

    # ---- one process --------------------------------------------------------------------------

    def kill(self, node: int) -> None:
        """Send SIGKILL to a node, simulating a crash, and wait for it to exit."""
        self._nodes[node].kill()

    def kill_soon(self, node: int) -> None:
        """Send SIGKILL to a node without waiting. Call `kill` before starting the node again."""
        self._nodes[node].kill_soon()

    def kill_all_nodes(self) -> None:
        """Send SIGKILL to all nodes at the same time, and wait for them to exit."""
        for child in self._nodes.values():
            child.kill_soon()
        for child in self._nodes.values():
            child.kill()

    def freeze(self, node: int) -> None:
        """Suspend a node with SIGSTOP, simulating a host that hangs."""
        self._nodes[node].freeze()

    def resume(self, node: int) -> None:
        """Continue a frozen node."""
        self._nodes[node].resume()

    def start(self, node: int) -> None:
        """Restart a node with its existing data and address."""
        self._nodes[node].start()
        self._write_run_file()

    def start_again(self, child: ChildProcess) -> None:
        """Restart a child process that the method `ended` reported as exited."""
        child.start()
        self._write_run_file()

    async def grow(
        self,
        *,
        zone: str = "",
        host: str = "",
        witness: bool = False,
        deadline_s: float = GROW_DEADLINE_S,
    ) -> int:
        """Add a node to the cluster, start it, and return its number.

        It holds no replicas until a rebalance.
        """
        number = max(node.id for node in self.map.nodes) + 1
        [port] = ports.choose(1, in_use=self._list_used_ports())
        new_node = _build_node(number, port, witness=witness)
        new_node.zone, new_node.host = zone, host
        self._create_node_directory(number)
        operator = AdminClient(self.router_address, self.credentials(), deadline_s=deadline_s)
        async with operator:
            admitted = (await operator.add_node(new_node)).id
            async with asyncio.timeout(deadline_s):
                while admitted not in self.nodes:
                    self.map = await operator.map()
                    await asyncio.sleep(READY_POLL_S)
        mapfile.save(self.folder / "map.json", self.map)
        if not self.options.insecure:
            authority.ensure(self.folder / "certs", authority.list_required_names([admitted]))
        assert self._node_pool is not None
        await self._node_pool.close()
        self._node_pool = self._create_node_pool()
        self._nodes[admitted] = self._make_node(admitted)
        self.start(admitted)
        return admitted

    def terminate(self, node: int) -> None:
        """Send SIGTERM to a node, as an operator would."""
        self._nodes[node].terminate()

    async def stopped(self, node: int, deadline_s: float = STOP_DEADLINE_S) -> bool:
        """Wait for a node to exit. If it has not after `deadline_s`, kill it and return False."""
        return await self._nodes[node].wait_stopped(deadline_s)

    def forget(self, node: int) -> None:
        """Stop tracking a node that was killed permanently, so that readiness checks ignore it."""
        del self._nodes[node]
        self._write_run_file()

    async def restart_router(self) -> None:
        """Stop the router gracefully and start it again at the same address."""
        assert self._router is not None
        self._router.terminate()
        await self._router.wait_stopped(STOP_DEADLINE_S)
        self.start_again(self._router)

    async def leader_of(self, shard: int) -> int | None:
        """Return the number of the node that leads the shard, or None if no running node knows
        one.
        """
        return (await self.leaders()).get(shard)

    async def leaders(self) -> dict[int, int]:
        """Return the leader's node number for each shard that has a leader."""
        return {shard: hint.node_id for shard, hint in (await self.hints()).items()}

    async def hints(self) -> dict[int, cluster_pb2.LeaderHint]:
        """Return the leader's node, replica and term for each shard that has a leader."""
        return find_leaders(await self.maps(self._running_nodes()))

    async def maps(self, nodes: Iterable[int]) -> Mapping[int, cluster_pb2.ClusterMap]:
        """Fetch the cluster map from each of these nodes, omitting those that do not respond."""
        assert self._node_pool is not None, "the cluster is not started"
        return await self._node_pool.fetch_maps(nodes)

    # ---- helpers ---------------------------------------------------------------------------------

    def children(self) -> list[ChildProcess]:
        """Return the processes that should be running, which excludes nodes that exited cleanly."""
        nodes = [child for child in self._nodes.values() if child.exit_status != 0]
        web_processes = [] if self._web is None else [self._web]
        return [*nodes, *self.routers, *self.gateways, *web_processes]

    def _running_nodes(self) -> list[int]:
        return [node for node, child in self._nodes.items() if child.running]

    async def _explain_not_ready(self) -> str:
        """Return the reason why the cluster is not ready, or "" if it is ready."""
        nodes = self._running_nodes()
        maps = dict(await self.maps([ROUTER, *nodes]))
        if (router_map := maps.pop(ROUTER, None)) is None:
            return "the router does not respond"
        if self.web_url and not ports.accepts(int(self.web_url.rpartition(":")[2])):
            return "the web process does not respond"
        unreachable = [str(node) for node in nodes if node not in maps]
        if unreachable:
            return f"no response from node {', '.join(unreachable)}"
        if router_map.restore.pending_shards:
            return ""  # These shards get a leader only when the restore is run again.
        led = find_leaders(maps)
        leaderless = [str(shard.id) for shard in self.map.shards if shard.id not in led]
        more = f" and {len(leaderless) - 16} more" if leaderless[16:] else ""
        if leaderless:
            return f"no leader in shard {', '.join(leaderless[:16])}{more}"
        self.feature_level = max(each.feature_level for each in maps.values())
        if router_map.epoch < self.map.epoch and router_map.feature_level < self.feature_level:
            return "the router has an outdated cluster map"
        # A connection to a shared port reaches only one process, so each is asked separately.
        shared_routers = self.routers if self._further_routers else ()
        for child in (*shared_routers, *self.gateways):
            if reason := await self._explain_not_serving(child.name):
                return reason
        return ""

    async def _explain_not_serving(self, name: str) -> str:
        """Return why a router or a gateway cannot receive calls yet, or "" if it can."""
        page = await fetch_page(self.metrics_address(name), "/readyz?verbose")
        if not page:
            return f"the {name} does not respond"
        for line in page.splitlines():
            check, _, result = line.partition(": ")
            if check in ("serving", "grpc") and result != "ok":
                return f"the {name} is not ready: {result}"
        return ""

    def _create_node_pool(self) -> NodePool:
        return NodePool(self.map, self.credentials(), FAST_RECONNECT, router=self.router_address)

    def _get_node_directory(self, node: int) -> Path:
        return self.folder / f"n{node}"

    def _create_node_directory(self, node: int) -> None:
        """Create a node's directory and empty data directory.

        This is done only once, before the node is added to the map.
        """
        self._get_node_directory(node).mkdir(mode=0o700, exist_ok=True)
        self.data_folder(node).mkdir(mode=0o700, exist_ok=True)

    def _has_data_directory(self, node: int) -> bool:
        """Return whether the node's data directory exists.

        Starting a node without it would create an empty store although its data may exist
        elsewhere.
        """
        return file_status.is_directory(self.data_folder(node))

    def _copy_client_certificate(self) -> None:
        private_files.make_directory(self.client_certs_folder)
        for name in ("ca.pem", "client.pem", "client.key"):
            content = (self.folder / "certs" / name).read_bytes()
            private_files.replace(self.client_certs_folder / name, content)

    def _take_lock(self) -> None:
        lock = os.open(self.folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            describe_process = runfile.read(self.folder)
            owner = f" (process {describe_process.pid})" if describe_process is not None else ""
            raise FolderInUseError(
                f"a cluster is already running in {self.folder}{owner}",
                "stop it with Ctrl-C in its terminal, or choose another directory with --dir",
            ) from None
        self._lock = lock

    async def _wait_for_orphans(self) -> None:
        """Wait for the children of a killed parent to exit, because they hold the data and the
        ports.
        """
        previous_run = runfile.read(self.folder)
        if previous_run is None:
            return
        deadline = time.monotonic() + ORPHANS_DEADLINE_S
        for process in previous_run.processes:
            while _is_cluster_process(process.pid, self.folder):
                if time.monotonic() > deadline:
                    raise ClusterError(
                        f"process {process.pid} ({process.name}) from an earlier run is "
                        "still running",
                        f"stop it: kill {process.pid}",
                    )
                await asyncio.sleep(READY_POLL_S)

    def _prepare_map(self) -> int:
        """Load or create the cluster map and return the router's port.

        A node whose port is in use is given a new address.
        """
        options, path = self.options, self.folder / "map.json"
        is_port_available = bool(options.port) and ports.is_free(options.port)
        if is_port_available and options.further_numbers:
            # The kernel would not keep a cluster that starts at the same time off a shared port.
            is_port_available = ports.claim(options.port)
        if options.port_needed and options.port and not is_port_available:
            raise SettingsError(
                f"port {options.port} is in use",
                "choose another port, or omit --port to use a free one",
            )
        if file_status.exists(path):
            self.map = self._load_newest_map(path)
            self._check_shape()
            if not any(map(self._has_data_directory, self.nodes)):
                raise ClusterError(
                    f"{self.folder} has a cluster map but no node data (n1/data, ...)",
                    "restore the data, or choose another directory with --dir",
                )
        else:
            first = options.port + 1 if options.port else 0
            witnesses = options.witnesses or 0
            full_count = options.nodes or DEFAULT_NODES - bool(witnesses)
            host = ""
            if options.processes and not options.nodes and not witnesses:
                full_count = options.processes
                host = LOCAL_HOST
            count = full_count + witnesses
            if not 1 <= count <= NODES_MAX:
                raise ClusterError(f"a local cluster can have 1 to {NODES_MAX} nodes, not {count}")
            fixed_ports = list(range(first, first + count)) if first else []
            fixed_ports = ports.choose(count, preferred=fixed_ports, in_use=[options.port])
            self.map = mapfile.make(
                [
                    _build_node(number, port, witness=number > full_count, host=host)
                    for number, port in enumerate(fixed_ports, 1)
                ],
                options.shards or None,
            )
            for number in self.nodes:
                self._create_node_directory(number)
            mapfile.save(path, self.map)
        members = [node for node in self.map.nodes if node.state != _REMOVED]
        fixed_ports = [split_address(node.address)[1] for node in members]
        moved = [
            node
            for node, port in zip(members, fixed_ports, strict=True)
            if self._has_data_directory(node.id) and not ports.is_free(port)
        ]
        if moved:
            fresh = ports.choose(len(moved), in_use=[*fixed_ports, options.port])
            for node, port in zip(moved, fresh, strict=True):
                node.address = f"{ports.LOOPBACK}:{port}"
            mapfile.save(path, self.map)
        used_ports = [split_address(node.address)[1] for node in members]
        preferred = [options.port] if is_port_available else []
        [router_port] = ports.choose(1, preferred=preferred, in_use=used_ports)
        return router_port

    def _load_newest_map(self, path: Path) -> cluster_pb2.ClusterMap:
        """Return the newest of the map file and the nodes' own copies, and update the file with
        it.
        """
        first = mapfile.load(path)
        copies = [self.data_folder(node.id) / FILE_NAME for node in first.nodes]
        newest = max((first, *map(_load_map_copy, copies)), key=lambda each: each.epoch)
        if newest.epoch > first.epoch:
            # A node's copy omits the level, and the router keeps this map until the next epoch.
            newest.feature_level = max(newest.feature_level, first.feature_level)
            mapfile.save(path, newest)
        return newest

    def _check_shape(self) -> None:
        # The command that created the cluster must still start it after a split.
        is_initial = self.options.shards == mapfile.count_initial_shards(self.map)
        requested = (
            ("nodes", self.options.nodes, len(self.nodes) - len(self.witnesses)),
            ("witnesses", self.options.witnesses, len(self.witnesses)),
            ("shards", None if is_initial else self.options.shards, len(self.map.shards)),
        )
        for option, number, actual in requested:
            if number is not None and number != actual:
                raise ClusterError(
                    f"the cluster in {self.folder} has {actual} {option}, not {number}",
                    f"omit --{option} to start the existing cluster, or choose another "
                    "directory with --dir",
                )

    def metrics_address(self, name: str) -> str:
        """Return the HOST:PORT of /metrics for the process n1, n2, ..., router, gateway or web."""
        return self._get_extra_address(name, "metrics_address")

    def peer_address(self, node: int) -> str:
        """Return the HOST:PORT on which a node accepts Raft messages from other nodes."""
        return self._get_extra_address(f"n{node}", "peer_address")

    def _get_extra_address(self, name: str, setting: str, wanted_port: int | None = None) -> str:
        if (name, setting) not in self._extra_addresses:
            # The port may belong to another server, or to a cluster that is starting as well.
            preferred = [wanted_port] if wanted_port and ports.claim(wanted_port) else []
            [port] = ports.choose(1, preferred=preferred, in_use=self._list_used_ports())
            self._extra_addresses[name, setting] = f"{ports.LOOPBACK}:{port}"
        return self._extra_addresses[name, setting]

    def _list_used_ports(self) -> list[int]:
        used = (self.router_address, *(each.address for each in self.map.nodes))
        return [split_address(each)[1] for each in (*used, *self._extra_addresses.values())]

    def _build_process_settings(
        self, name: str, address: str
    ) -> dict[str, str | int | float | bool | Path]:
        values: dict[str, str | int | float | bool | Path] = {
            "listen_address": address,
            "metrics_address": self.metrics_address(name),
            "map_file": Path("../map.json"),
            "audit_file": Path("audit.jsonl"),
            "log_level": self.options.log_level,
            "log_format": "json",
            "stop_grace_s": STOP_GRACE_S,
        }
        if self.options.insecure:
            return {**values, "insecure": True}
        return {**values, "certs_folder": Path("../certs")}

    def _make_child(self, name: str, arguments: Sequence[str]) -> ChildProcess:
        child = ChildProcess(name, arguments, self.logs_folder / f"{name}.log")
        child.fork_server = self._fork_server
        return child

    def _make_node(self, node: int) -> ChildProcess:
        directory = self._get_node_directory(node)
        values = self._build_process_settings(f"n{node}", self.address_of(node))
        values |= {"data_dir": Path("data"), "disk_reserve_bytes": DISK_RESERVE_BYTES}
        settings.dump(directory / "node.toml", {"node": node, **values, **self.cold_settings})
        arguments = ("node", "--config", str(directory / "node.toml"))
        child = self._make_child(f"n{node}", arguments)
        # Release 0.4.0 rejects an unknown setting in the file, but ignores it in the environment.
        child.settings["peer_address"] = self.peer_address(node)
        return child

    def _make_router(self, name: str = "router") -> ChildProcess:
        directory = self.folder / name
        directory.mkdir(mode=0o700, exist_ok=True)
        values = self._build_process_settings(name, self.router_address)
        if self.options.further_numbers:
            values["reuse_port"] = True
        if self.options.listen_all:
            _, port = split_address(self.router_address)
            values["listen_address"] = f"0.0.0.0:{port}"
        if self.map.feature_level < feature_levels.LEVEL and self.map.epoch > 1:
            # Only the nodes know whether the upgrade was finalized. With an older epoch, the router
            # and its clients fetch their map instead of keeping this level.
            outdated = copy.deepcopy(self.map)
            outdated.epoch -= 1
            mapfile.save(directory / "map.json", outdated)
            values["map_file"] = Path("map.json")
        settings.dump(directory / "router.toml", {**values, "drain_s": 0.0})
        arguments = ("router", "--config", str(directory / "router.toml"))
        return self._make_child(name, arguments)

    def _make_gateway(self, name: str = "gateway") -> ChildProcess:
        directory = self.folder / name
        directory.mkdir(mode=0o700, exist_ok=True)
        metrics_address = self.metrics_address(name)
        # All gateways have the mail ports of the first one.
        choose_address = partial(self._get_extra_address, "gateway")
        if self.options.has_mail_ports:
            self.imap_address = choose_address("imap_address", self.options.imap_port)
            self.lmtp_address = choose_address("lmtp_address", self.options.lmtp_port)
        values: dict[str, str | int | float | bool | Path] = {
            "server": self.router_address,
            "name": "localhost",
            "metrics_address": metrics_address,
            "audit_file": Path("audit.jsonl"),
            "imap_address": self.imap_address,
            "lmtp_address": self.lmtp_address,
            "smtp_relay": self.options.smtp_relay,
            **self.options.smtp_relay_settings,
            "log_addresses": True,
            "log_level": self.options.log_level,
            "log_format": "json",
            "stop_grace_s": 0.0,
        }
        if self.options.further_numbers:
            values["reuse_port"] = True
        if self.options.sieve_port is not None:
            self.sieve_address = choose_address("managesieve_address", self.options.sieve_port)
            values["managesieve_address"] = self.sieve_address
        if self.options.pop3_port is not None:
            self.pop3_address = values["pop3_address"] = choose_address(
                "pop3_address", self.options.pop3_port
            )
        if (jmap_port := self.options.jmap_port) is not None:
            # The default must not take a port that an earlier script has chosen for the pages.
            wanted_port = 0 if jmap_port == self.options.web_port else jmap_port
            self.jmap_address = choose_address("jmap_address", wanted_port)
            values["jmap_address"] = self.jmap_address
        if self.options.insecure:
            values["insecure"] = True
        else:
            certs = Path("../certs")
            names = {"tls_certificate": certs / "router.pem", "tls_key": certs / "router.key"}
            values |= {"certs_folder": certs, **names}
        settings.dump(directory / "gateway.toml", values)
        arguments = ("gateway", "--config", str(directory / "gateway.toml"))
        child = self._make_child(name, arguments)
        # Release 0.6.0 rejects an unknown setting in the file, but ignores it in the environment.
        child.settings["grpc_address"] = self._get_extra_address(name, "grpc_address")
        return child

    def _make_web(self) -> ChildProcess:
        directory = self.folder / "web"
        directory.mkdir(mode=0o700, exist_ok=True)
        address = self._get_extra_address("web", "listen_address", self.options.web_port)
        self.web_url = f"http://{address}"
        addresses = {
            MailProtocol.IMAP: self.imap_address,
            MailProtocol.POP3: self.pop3_address,
            MailProtocol.MANAGESIEVE: self.sieve_address,
            MailProtocol.JMAP: self.jmap_address,
        }
        values = web.prepare_keys(directory, self.certs_folder) | {
            "server": self.router_address,
            "listen_address": address,
            "mail_endpoints": web.list_endpoints(addresses),
            "metrics_address": self.metrics_address("web"),
            "audit_file": Path("audit.jsonl"),
            "log_addresses": True,
            "log_level": self.options.log_level,
            "log_format": "json",
            "stop_grace_s": STOP_GRACE_S,
        }
        settings.dump(directory / "web.toml", values)
        arguments = ("web", "--config", str(directory / "web.toml"))
        return self._make_child("web", arguments)

    def _write_run_file(self) -> None:
        assert self._router is not None

        def describe_process(
            child: ChildProcess, node: int, address: str
        ) -> runfile.RunningProcess:
            metrics = self.metrics_address(child.name)
            return runfile.RunningProcess(child.name, node, address, child.pid, metrics)

        router, *further = (describe_process(each, 0, self.router_address) for each in self.routers)
        nodes = (
            describe_process(child, node, self.address_of(node))
            for node, child in self._nodes.items()
        )
        certs_directory = "" if self.options.insecure else "certs"
        run = runfile.RunFile(
            self.map.cluster_id, os.getpid(), certs_directory, router, tuple(nodes), tuple(further)
        )
        runfile.write(self.folder, run)


_REMOVED = cluster_pb2.NODE_STATE_REMOVED


def _build_node(
    number: int, port: int, *, witness: bool = False, host: str = ""
) -> cluster_pb2.Node:
    return cluster_pb2.Node(
        id=number,
        name=f"n{number}",
        address=f"{ports.LOOPBACK}:{port}",
        state=cluster_pb2.NODE_STATE_ACTIVE,
        weight_milli=WEIGHT_SHARE_MILLI,
        witness=witness,
        host=host,
    )


def _load_map_copy(path: Path) -> cluster_pb2.ClusterMap:
    """Load a node's copy of the map, or return an empty map if the copy is missing or damaged.

    The node reports the damage itself.
    """
    try:
        return (
            mapfile.load(path, sealed=True)
            if file_status.exists(path)
            else cluster_pb2.ClusterMap()
        )
    except MapFileError:
        return cluster_pb2.ClusterMap()


def _is_cluster_process(pid: int, directory: Path) -> bool:
    """Return whether the process is running and belongs to this directory.

    The command line is checked because process IDs are reused.
    """
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return any(part.startswith(os.fsencode(directory) + b"/") for part in command)

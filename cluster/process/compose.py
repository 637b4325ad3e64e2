"""The composition root: builds a process from its settings and runs it.

On SIGTERM, SIGINT or SIGHUP, the process shuts down cleanly within a bounded time and exits with
status 0.
"""

from __future__ import annotations

import asyncio
import codecs
import gc
import importlib
import resource
import secrets
import signal
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Never, Protocol

import structlog

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import ClusterError, ExitCode, ListenError, SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import logs
from mailraft.cluster.process.listen_addresses import list_loopback_warnings
from mailraft.cluster.process.mail_directories import enforce_encryption
from mailraft.cluster.process.memory import apply_memory_budget, monitor_memory
from mailraft.cluster.process.port_sharing import share_port
from mailraft.cluster.process.settings import (
    GatewaySettings,
    NodeSettings,
    ProcessSettings,
    RouterSettings,
    ServerSettings,
    WebSettings,
)
from mailraft.cluster.process.settings.fields import find_missing_web_module, require_extra
from mailraft.common import file_status
from mailraft.common.extras import format_install_command
from mailraft.common.pins import list_pinned_packages
from mailraft.common.saturation import process_saturation
from mailraft.router.core.placeholder_map import make_placeholder_map
from mailraft.v1 import cluster_pb2
from mailraft.wire import tracing
from mailraft.wire.credentials import (
    SHARED_NODE_NAME,
    AnyCredentials,
    CannotListenError,
    Credentials,
    Insecure,
)
from mailraft.wire.fairness import usage
from mailraft.wire.fairness.executor import install_default_executor
from mailraft.wire.grpc_wakeups import wakeup_socket
from mailraft.wire.server import factory as server_factory
from mailraft.wire.server.access import Role
from mailraft.wire.server.call_stats import pseudonymize
from mailraft.wire.server.client_certificates import presented_certificates
from mailraft.wire.server.rate_limits import CallerLimits

if TYPE_CHECKING:
    from mailraft.gateway.common.tls import ServerCertificate
    from mailraft.node.cold.access import ColdOptions
    from mailraft.router.server.service import RouterServer
    from mailraft.v1.admin_pb2 import ReportedCertificate

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
# Time allowed for final work, such as the last flush, after the grace period for calls.
STOP_MARGIN_S = 5.0
LOG_KEY_BYTES_MIN, LOG_KEY_BYTES_NEW = 16, 32

log = structlog.get_logger(__name__)


class ManagedServer(Protocol):
    """The interface through which the composition root runs each kind of process."""

    @property
    def failed(self) -> asyncio.Future[None]:
        """A future that completes with an exception when the process cannot continue."""

    def checks(self) -> Mapping[str, str]:
        """Return the readiness checks by name: "" if a check passes, otherwise the reason."""

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        """Return the revoked certificates as far as the process knows. Raises MailraftError."""

    def list_servers(self) -> Sequence[str]:
        """Return the addresses of the cluster, or none if the process has not joined it yet."""

    def list_mail_certificates(self) -> Sequence[ServerCertificate]:
        """Return the loaded certificates for mail clients and browsers."""

    async def start(self) -> str:
        """Start serving and return the listen address. Raises OSError if the port is in use."""

    async def stop(self, grace_s: float) -> None:
        """Give running calls `grace_s` seconds to finish, then shut down all components in
        order.
        """


def run_node(settings: NodeSettings) -> int:
    """Run a storage node until it receives a stop signal, and return the exit status."""
    check_extras(settings)
    enforce_encryption(settings)
    key = _configure_logs(settings, process="node", node=settings.node or settings.resolve_name())
    settings = apply_memory_budget(settings)
    for warning in list_loopback_warnings(settings.listen_address):
        log.warning(warning)
    from mailraft.node.common.interfaces import LogCorruptError
    from mailraft.node.engine.errors import EngineError

    expected_errors = (OSError, EngineError, LogCorruptError)
    return _run(_serve(lambda: _build_node(settings, key), settings, expected_errors))


def run_router(settings: RouterSettings) -> int:
    """Run a router until it receives a stop signal, and return the exit status."""
    check_extras(settings)
    enforce_encryption(settings)
    key = _configure_logs(settings, process="router")
    settings = apply_memory_budget(settings)
    return _run(_serve(lambda: _RouterProcess(settings, key), settings))


def run_gateway(settings: GatewaySettings) -> int:
    """Run a gateway until it receives a stop signal, and return the exit status."""
    check_extras(settings)
    enforce_encryption(settings)
    key = _configure_logs(settings, process="gateway")
    settings = apply_memory_budget(settings)
    from mailraft.cluster.process.gateway import GatewayProcess

    certificate = choose_gateway_certificate(settings)
    load_credentials(settings)  # Fail early with the name of any missing file.
    return _run(_serve(lambda: GatewayProcess(settings, certificate, key), settings))


def run_web(settings: WebSettings) -> int:
    """Run a web process until it receives a stop signal, and return the exit status."""
    check_extras(settings)
    enforce_encryption(settings)
    key = _configure_logs(settings, process="web")
    settings = apply_memory_budget(settings)
    from mailraft.cluster.process.web import WebProcess

    credentials = load_credentials(settings)
    return _run(_serve(lambda: WebProcess(settings, credentials, key), settings))


def _configure_logs(settings: ProcessSettings, **context: str | int) -> bytes:
    """Configure logging and return the key with which account names are hashed in logs."""
    level, log_format = settings.log_level, settings.log_format
    file = settings.log_key_file
    key = secrets.token_bytes(LOG_KEY_BYTES_NEW) if file is None else read_log_key(file)
    logs.configure(level, log_format, levels=settings.log_levels, account_key=key, context=context)
    usage.name_account = partial(pseudonymize, key=key)
    return key


def read_log_key(path: Path) -> bytes:
    """Read the key with which account names are hashed in logs. Raises SettingsError."""
    try:
        key = path.read_bytes().removeprefix(codecs.BOM_UTF8).strip()
    except OSError as error:
        raise SettingsError(f"bad setting log_key_file: {path}: {error.strerror}") from error
    if len(key) < LOG_KEY_BYTES_MIN:
        raise SettingsError(
            f"bad setting log_key_file: {path} is shorter than {LOG_KEY_BYTES_MIN} bytes"
        )
    return key


def check_extras(settings: ProcessSettings) -> None:
    """Raise SettingsError if a package is missing that the process imports only later."""
    if isinstance(settings, NodeSettings):
        for module in ("rocksdict", "pysyncobj"):
            require_extra("node", module, "node", "a storage node")
        if settings.cold_url:
            require_extra("cold_url", "obstore", "s3", "cold storage")
    if isinstance(settings, WebSettings) and (missing := find_missing_web_module()):
        command = format_install_command("web")
        raise SettingsError(f"the web process needs {missing}", f"install it with: {command}")
    if settings.trace_address is not None:
        try:
            importlib.import_module("mailraft.cluster.process.traces")
        except ImportError as error:
            raise SettingsError(
                f"bad setting trace_address: tracing needs a package that is missing ({error})",
                f"install it with: {format_install_command('tracing')}",
            ) from None


def get_identity(settings: ProcessSettings) -> str:
    """Return node-NUMBER, node if the cluster assigns the number, router, gateway or web."""
    if isinstance(settings, WebSettings):
        return "web"
    if isinstance(settings, NodeSettings):
        return SHARED_NODE_NAME if settings.join else f"node-{settings.node}"
    return "gateway" if isinstance(settings, GatewaySettings) else "router"


def load_credentials(settings: ProcessSettings) -> AnyCredentials:
    """Load the TLS credentials of this process. Raises SettingsError or CertificateError."""
    if settings.insecure:
        return Insecure()
    directory = settings.certs_folder
    name = settings.certificate or get_identity(settings)
    if has_shared_certificate(settings):
        name = settings.certificate or SHARED_NODE_NAME
    if isinstance(settings, GatewaySettings):
        name = choose_gateway_certificate(settings)
    assert directory is not None  # Guaranteed by the validation of the settings.
    credentials = Credentials(directory, name)
    for path in credentials.paths():
        if not file_status.is_file(path):
            raise SettingsError(
                f"bad setting certs_folder: {path} does not exist",
                f"create it: mailraft certs init --dir {directory}",
            )
    authority.check(directory, name)
    # With a stronger role, whoever takes over a web process could read all mail.
    if isinstance(settings, WebSettings) and authority.read_role(directory, name) is not Role.WEB:
        raise SettingsError(
            f"bad setting certs_folder: {credentials.certificate_path} does not have the role web",
            "run `mailraft certs issue NAME --role web`, and set `certificate` to that name",
        )
    return credentials


def has_shared_certificate(settings: ProcessSettings) -> bool:
    """Return whether the process is a node that may share its certificate with the other nodes."""
    return isinstance(settings, NodeSettings) and settings.shared_node_certificate


def load_grpc_credentials(settings: GatewaySettings) -> AnyCredentials:
    """Load the credentials of a gateway's gRPC listener. Raises ClusterError."""
    directory = settings.certs_folder
    name = settings.grpc_certificate
    if directory is None:
        return Insecure()
    credentials = Credentials(directory, name)
    hint = "run `mailraft certs issue NAME --role router`, and set grpc_certificate to that name"
    for path in credentials.paths():
        if not file_status.is_file(path):
            raise SettingsError(f"bad setting grpc_certificate: {path} does not exist", hint)
    authority.check(directory, name)
    role = authority.read_role(directory, name)
    if role is None or not role.is_server:
        raise SettingsError(
            f"bad setting grpc_certificate: {credentials.certificate_path} needs the role router "
            "or node",
            hint,
        )
    return credentials


def choose_gateway_certificate(settings: GatewaySettings) -> str:
    """Return the name of the certificate that a gateway presents to the cluster.

    Installations that predate the gateway role have only the `client` certificate, and keep using
    it.
    """
    if settings.certificate or settings.insecure or settings.certs_folder is None:
        return settings.certificate or "gateway"
    directory = settings.certs_folder
    has_own = authority.read_role(directory, "gateway") is Role.GATEWAY
    return "client" if not has_own and file_status.exists(directory / "client.pem") else "gateway"


def build_caller_limits(settings: ServerSettings | GatewaySettings) -> CallerLimits:
    """Build the per-caller rate and concurrency limits from the settings."""
    return CallerLimits(
        calls_per_s=settings.caller_calls_per_s,
        recipients_per_s=settings.caller_recipients_per_s,
        bytes_per_s=settings.caller_bytes_per_s,
        calls_max=settings.caller_calls_max,
        streams_max=settings.caller_streams_max,
    )


def build_cold_options(settings: NodeSettings) -> ColdOptions:
    from mailraft.node.cold.access import ColdOptions

    return ColdOptions(
        url=settings.cold_url,
        key_file=settings.cold_key_file,
        credentials_file=settings.cold_credentials_file,
        endpoint=settings.cold_endpoint,
        region=settings.cold_region,
        cache_bytes=settings.cold_cache_bytes,
    )


def _build_node(settings: NodeSettings, account_key: bytes) -> ManagedServer:
    from mailraft.cluster.control.member import ClusterMember
    from mailraft.cluster.control.seeds.seeded_node import SeededNode
    from mailraft.node.engine.disk_space import DiskReserve
    from mailraft.node.engine.options import StoreOptions
    from mailraft.node.native.library import core
    from mailraft.node.server import NodeOptions

    if not settings.native_core:
        core.unavailable_reason = "native_core is off"
    if core.unavailable_reason:
        log.info("running without the native core", core=core.name, reason=core.unavailable_reason)
    else:
        log.info("running with the native core", core=core.name)
    options = NodeOptions(
        data_dir=settings.data_dir,
        listen_address=settings.listen_address,
        peer_address=settings.peer_address,
        credentials=load_credentials(settings),
        store=StoreOptions(
            block_cache_bytes=settings.block_cache_bytes, memtable_bytes=settings.memtable_bytes
        ),
        reserve=DiskReserve(settings.disk_reserve_bytes, settings.disk_reserve_ratio),
        page_cache_bytes=settings.page_cache_bytes,
        query_cache_bytes=settings.query_cache_bytes,
        slow_call_ms=settings.slow_call_ms,
        account_key=account_key,
        audit_file=settings.audit_file or settings.data_dir / "audit.jsonl",
        deletion_log_bytes=settings.deletion_log_bytes,
        deletion_log_days=settings.deletion_log_days,
        scrub_bytes_per_s=settings.scrub_bytes_per_s,
        search_index=settings.search_index,
        search_index_on_demand=settings.search_index_on_demand,
        auto_rebalance=settings.resolve_auto_rebalance(),
        connections_max=settings.connections_max,
        caller_limits=build_caller_limits(settings),
        cold=build_cold_options(settings),
    )
    if settings.map_file is None or settings.node is None:
        description = cluster_pb2.Node(
            name=settings.resolve_name(),
            address=settings.resolve_address(),
            zone=settings.zone,
            host=settings.resolve_host(),
        )
        return SeededNode(options, description, settings.join)
    maps = ClusterMaps.open(
        settings.map_file, settings.node, settings.data_dir, reach=settings.reach
    )
    maps.accepts_shared_certificate = settings.shared_node_certificate
    return ClusterMember(options, maps, settings.initial_cluster_state)


class _RouterProcess:
    """Adapts a router to the ManagedServer interface."""

    def __init__(self, settings: RouterSettings, account_key: bytes) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._settings, self._account_key = settings, account_key
        if settings.map_file is None:
            self._map = make_placeholder_map(settings.join)
        else:
            self._map = mapfile.load(settings.map_file)
        self._credentials = load_credentials(settings)
        self._running: RouterServer | None = None
        self._port_reservation = ExitStack()

    def checks(self) -> Mapping[str, str]:
        assert self._running is not None
        return self._running.checks()

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        if self._running is None:
            return self._map.revocations
        return self._running.dispatcher.table.topology.map.revocations

    def list_servers(self) -> Sequence[str]:
        current = self._running.dispatcher.table.topology.map if self._running else self._map
        removed = cluster_pb2.NODE_STATE_REMOVED
        return [each.address for each in current.nodes if each.state != removed]

    def list_mail_certificates(self) -> Sequence[Never]:
        return ()

    async def start(self) -> str:
        from prometheus_client import REGISTRY

        from mailraft.router.server import service

        address = self._settings.listen_address
        if self._settings.reuse_port:
            self._port_reservation.enter_context(share_port(address, self._identify_cluster()))
        self._running = await service.serve(
            self._map,
            self._credentials,
            address,
            registry=REGISTRY,
            slow_call_ms=self._settings.slow_call_ms,
            zone=self._settings.zone,
            seeds=self._settings.join,
            reuse_port=self._settings.reuse_port,
            calls_max=self._settings.calls_max,
            audit_file=self._settings.audit_file,
            account_key=self._account_key,
            connections_max=self._settings.connections_max,
            caller_limits=build_caller_limits(self._settings),
        )
        return f"{address.rpartition(':')[0]}:{self._running.port}"

    async def stop(self, grace_s: float) -> None:
        with self._port_reservation:
            if self._running is not None:
                await self._running.stop(drain_s=self._settings.drain_s, grace_s=grace_s)

    def _identify_cluster(self) -> str:
        """Return a text that the routers of one cluster have in common on this host."""
        if self._settings.map_file is not None:
            return self._map.cluster_id
        # The ID is not known yet, and the seeds and the CA change during a rolling restart.
        if self._settings.certs_folder is not None:
            return str(self._settings.certs_folder.resolve())
        return ",".join(sorted(self._settings.join))


async def _serve(
    build: Callable[[], ManagedServer],
    settings: ProcessSettings,
    expected_errors: tuple[type[Exception], ...] = (OSError,),
) -> int:
    """Build and run a server until a stop signal or a failure, and return the exit status.

    Exceptions of the types in `expected_errors` during startup are reported as one line, without a
    traceback.
    """
    _warn_of_untested_packages()
    _raise_open_file_limit()
    if isinstance(settings, ServerSettings | GatewaySettings):
        server_factory.is_polling_enabled = settings.polled_server
    server = build()
    credentials = _load_all_credentials(settings)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, stop.set)
    serving = False

    def checks() -> Mapping[str, str]:
        return server.checks() if serving else {"serving": "the process is starting or stopping"}

    async with (
        _serve_probes(settings, checks, server),
        _serve_health(settings, checks),
        _export_traces(settings),
        monitor_memory(),
    ):
        try:
            address = await server.start()
        except CannotListenError as error:
            raise _build_listen_error(error.setting, getattr(settings, error.setting)) from error
        except expected_errors as error:
            raise ClusterError(f"cannot start: {error} ({type(error).__name__})") from error
        _freeze_startup_objects()
        serving = True
        log.info("serving", address=address)
        async with _monitor_certificates(credentials, server), process_saturation.run():
            failure = await _wait_for_stop_or_failure(stop, server.failed)
        serving = False
        if failure is not None:
            expected = isinstance(failure, ClusterError)
            log.error("failed", exc_info=None if expected else failure, reason=str(failure))
        stopped = await _stop(server, settings)
    if isinstance(failure, ClusterError):
        raise failure
    return ExitCode.OK if stopped and failure is None else ExitCode.FAILED


def _warn_of_untested_packages() -> None:
    for package in list_pinned_packages():
        if not package.is_tested:
            log.warning(package.describe_mismatch(), fix=format_install_command(package.extra))


def _raise_open_file_limit() -> None:
    """Raise the soft limit on open files to the hard limit.

    A shell's default of 1,024 is too low for many connections, and for a node with many replicas,
    each of which keeps up to five files of its search index open.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft_limit < hard_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def _freeze_startup_objects() -> None:
    """Freeze the objects loaded at startup, so that garbage collections block the loop less.

    The collection thresholds stay unchanged. They count objects, and a rejected 4 MiB request
    consists of only a few, so rarer collections would hold a lot of memory.
    """
    wakeup_socket.find_before_freeze()
    gc.collect()
    gc.freeze()


@asynccontextmanager
async def _export_traces(settings: ProcessSettings) -> AsyncIterator[None]:
    """Export traces to the collector for the duration of the block, if one is configured."""
    if settings.trace_address is None:
        yield
        return
    from mailraft.cluster.process import traces

    service = f"mailraft-{get_identity(settings).removeprefix('node-')}"
    credentials = traces.load_collector_credentials(settings)
    provider = traces.create_provider(
        settings.trace_address, settings.trace_share, service, credentials
    )
    tracing.enable(provider)
    try:
        yield
    finally:
        tracing.disable()
        await asyncio.to_thread(provider.shutdown)


def _load_all_credentials(settings: ProcessSettings) -> list[AnyCredentials]:
    """Return the credentials of a process, followed by those of its gRPC listener if it has one."""
    credentials = [load_credentials(settings)]
    if isinstance(settings, GatewaySettings) and settings.grpc_address:
        credentials.append(load_grpc_credentials(settings))
    return credentials


@asynccontextmanager
async def _monitor_certificates(
    credentials: Sequence[AnyCredentials], server: ManagedServer
) -> AsyncIterator[None]:
    """Announce the expiry of the certificates that a process uses during the block."""
    from mailraft.cluster.ops.operator import AdminClient
    from mailraft.cluster.process.certificate_monitor import CertificateMonitor
    from mailraft.common.process_tasks import start_task

    async def send_report(reporter_id: str, certificates: Sequence[ReportedCertificate]) -> None:
        if not (addresses := server.list_servers()):
            return
        async with AdminClient(addresses[0], credentials[0], fallbacks=addresses[1:]) as client:
            await client.report_certificates(reporter_id, certificates)

    monitor = CertificateMonitor(
        credentials, server.list_mail_certificates, presented_certificates, send_report
    )
    task = start_task(monitor.declare_task())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@asynccontextmanager
async def _serve_probes(
    settings: ProcessSettings, checks: Callable[[], Mapping[str, str]], server: ManagedServer
) -> AsyncIterator[None]:
    """Serve metrics and health probes during the block, if `metrics_address` is set."""
    address = settings.metrics_address
    if address is None:
        yield
        return
    from prometheus_client import REGISTRY

    from mailraft.cluster.process.probes import ProbeServer
    from mailraft.cluster.process.process_metrics import ProcessCollector

    credentials, *others = _load_all_credentials(settings)
    probes = ProbeServer(checks, fetch_revocations=server.fetch_revocations)
    try:
        await probes.start(address, credentials)
    except OSError as error:
        raise _build_listen_error("metrics_address", address, error.strerror) from error
    collector = ProcessCollector(checks, credentials, *others)
    REGISTRY.register(collector)
    try:
        yield
    finally:
        REGISTRY.unregister(collector)
        await probes.stop()


@asynccontextmanager
async def _serve_health(
    settings: ProcessSettings, checks: Callable[[], Mapping[str, str]]
) -> AsyncIterator[None]:
    """Serve only the health probes, without TLS, during the block, if `health_address` is set."""
    address = settings.health_address
    if address is None:
        yield
        return
    from mailraft.cluster.process.probes import ProbeServer

    probes = ProbeServer(checks, serves_metrics=False)
    try:
        await probes.start(address, Insecure())
    except OSError as error:
        raise _build_listen_error("health_address", address, error.strerror) from error
    try:
        yield
    finally:
        await probes.stop()


async def _wait_for_stop_or_failure(
    stop: asyncio.Event, failed: asyncio.Future[None]
) -> BaseException | None:
    """Wait for a stop signal or a failure. Return the failure, or None after a signal."""
    waiting = asyncio.ensure_future(stop.wait())
    await asyncio.wait((waiting, failed), return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    return failed.exception() if failed.done() and not failed.cancelled() else None


async def _stop(server: ManagedServer, settings: ProcessSettings) -> bool:
    log.info("stopping")
    drain_s = settings.drain_s if isinstance(settings, RouterSettings) else 0.0
    try:
        async with asyncio.timeout(drain_s + settings.stop_grace_s + STOP_MARGIN_S):
            await server.stop(settings.stop_grace_s)
    except TimeoutError:
        log.warning("shutdown timed out")
        return False
    log.info("stopped")
    return True


def _build_listen_error(name: str, address: str, reason: str | None = None) -> ListenError:
    reason = reason or "the port is in use, or this host does not have the address"
    return ListenError(f"{name}: cannot listen on {address}: {reason}")


def _run(main: Coroutine[Any, Any, int]) -> int:
    async def run_with_fair_threads() -> int:
        install_default_executor()
        return await main

    try:
        import uvloop
    except ImportError:
        return asyncio.run(run_with_fair_threads())
    return uvloop.run(run_with_fair_threads())

"""Checks the files, certificates, directories and addresses of a process without starting it.

The checks change no file, do not bind the configured ports, and do not disturb a process that is
running with the same settings.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cryptography import x509

from mailraft.cluster.control.seeds.volume import NodeVolume
from mailraft.cluster.control.topology import mapfile, maps
from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import compose
from mailraft.cluster.process.listen_addresses import list_loopback_warnings
from mailraft.cluster.process.mail_directories import get_policy, list_mail_directories
from mailraft.cluster.process.preflight import certificates, files, listeners
from mailraft.cluster.process.settings import (
    ENV_PREFIX,
    FrontendSettings,
    GatewaySettings,
    NodeSettings,
    ProcessSettings,
    ServerSettings,
    WebSettings,
    list_environment_names,
)
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.common import file_status
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.credentials import AnyCredentials, Credentials
from mailraft.wire.server.access import Role

# MAILRAFT_* variables that configure the CLI rather than a server process.
CLI_VARIABLES = {"server", "certs", "cluster", "require_encryption", "trusted_volumes"}
# Every process reads this variable. It is not a setting, because a file would outlast the test.
_OPEN_LEVEL_NAME = feature_levels.OPEN_LEVEL_VARIABLE.removeprefix(ENV_PREFIX).lower()


def check(settings: ProcessSettings) -> None:
    """Raise SettingsError for the first setting that would make the process fail or be unusable.

    `settings.load` validates the values themselves. This function does not detect a port or a data
    directory that is in use. It must not be called from a running event loop.
    """
    compose.check_extras(settings)
    cluster_map = _load_current_map(settings) if isinstance(settings, ServerSettings) else None
    with _attribute_errors("certs_folder"):
        credentials = compose.load_credentials(settings)
        if isinstance(credentials, Credentials):
            certificates.check_certificate(
                credentials,
                compose.get_identity(settings),
                may_be_shared=compose.has_shared_certificate(settings),
            )
    if settings.trace_address is not None:
        from mailraft.cluster.process import traces

        traces.load_collector_credentials(settings)
    data_directory = None
    if isinstance(settings, NodeSettings):
        data_directory = settings.data_dir
        cluster_id = "" if cluster_map is None else cluster_map.cluster_id
        number = settings.node or _read_volume(settings).number
        files.check_data_directory(data_directory, cluster_id, number)
        if settings.cold_url:
            _check_cold_files(settings)
    if settings.log_key_file is not None:
        compose.read_log_key(settings.log_key_file)
    if isinstance(settings, GatewaySettings):
        asyncio.run(_check_gateway(settings))
    if isinstance(settings, WebSettings):
        asyncio.run(_check_web(settings, credentials))
    if settings.audit_file is not None:
        files.check_audit_file(settings.audit_file, data_directory)
    listeners.check_listeners(settings)


def check_encryption(settings: ProcessSettings) -> None:
    """Raise SettingsError if `require_encryption` would keep the process from starting."""
    with _attribute_errors("require_encryption"):
        get_policy(settings).check(list_mail_directories(settings, os.environ))


def _check_cold_files(settings: NodeSettings) -> None:
    """Load the key file and the credentials of cold storage, without sending a request."""
    from mailraft.node.cold.access import ColdAccess, ColdAccessError

    try:
        ColdAccess(compose.build_cold_options(settings)).open()
    except ColdAccessError as error:
        raise SettingsError(f"cannot use cold storage: {error}") from None


async def _check_gateway(settings: GatewaySettings) -> None:
    """Build the gateway as a start would, which loads every file and extra that it needs."""
    from prometheus_client import CollectorRegistry

    from mailraft.cluster.process.gateway import GatewayProcess

    _check_servers(settings)
    if settings.grpc_address:
        with _attribute_errors("grpc_certificate"):
            credentials = compose.load_grpc_credentials(settings)
            if isinstance(credentials, Credentials):
                certificates.check_certificate(credentials, "listener")
    certificate = compose.choose_gateway_certificate(settings)
    gateway = GatewayProcess(settings, certificate, b"", CollectorRegistry())
    await gateway.stop(0)
    _check_mail_certificates(settings)


async def _check_web(settings: WebSettings, credentials: AnyCredentials) -> None:
    from prometheus_client import CollectorRegistry

    from mailraft.cluster.process.web import WebProcess

    _check_servers(settings)
    await WebProcess(settings, credentials, b"", CollectorRegistry()).stop(0)
    _check_mail_certificates(settings)


def _check_servers(settings: FrontendSettings) -> None:
    for address in settings.servers:
        try:
            if not is_loopback(address) and settings.insecure:
                raise ValueError("must be a loopback address if insecure is set")
        except ValueError as error:
            raise SettingsError(f"bad setting server: {error}, not {address!r}") from None


def _check_mail_certificates(settings: TlsSettings) -> None:
    for path, _ in list_mail_certificates(settings):
        is_default = path == settings.tls_certificate
        with _attribute_errors("tls_certificate" if is_default else "tls_certificates"):
            leaf = x509.load_pem_x509_certificate(path.read_bytes())
            certificates.check_validity(leaf, path, certificates.MAIL_RENEWAL_HINT)


def list_mail_certificates(settings: TlsSettings) -> list[tuple[Path, Path]]:
    """Return the file and the key file of each certificate that mail clients may receive."""
    if settings.tls_certificate is None or settings.tls_key is None:
        return []
    others = [(each.certificate, each.key) for each in settings.tls_certificates]
    return [(settings.tls_certificate, settings.tls_key), *others]


def collect_warnings(settings: ProcessSettings) -> list[str]:
    """Return warnings about settings that allow the process to start but are probably mistakes."""
    known_names = {*type(settings).model_fields, *CLI_VARIABLES, _OPEN_LEVEL_NAME}
    warnings = [
        f"the environment variable {ENV_PREFIX}{name.upper()} is not a setting of this "
        "process and is ignored"
        for name in sorted(list_environment_names() - known_names)
    ]
    if isinstance(settings, GatewaySettings):
        warnings += settings.list_warnings()
    if isinstance(settings, GatewaySettings) and settings.certs_folder and not settings.insecure:
        name = compose.choose_gateway_certificate(settings)
        if authority.read_role(settings.certs_folder, name) is not Role.GATEWAY:
            path = Credentials(settings.certs_folder, name).certificate_path
            warnings.append(
                f"{path.name} does not have the gateway role (which, for safety, cannot set "
                "passwords or delete accounts): create a certificate with `mailraft certs "
                "issue gateway --role gateway`"
            )
    if isinstance(settings, NodeSettings):
        warnings += list_loopback_warnings(settings.listen_address)
    if isinstance(settings, NodeSettings) and not settings.join:
        warnings += [
            f"{name} is ignored, because map_file describes the node"
            for name in ("node_name", "advertise_address", "zone", "physical_host")
            if getattr(settings, name)
        ]
        _, port = split_address(settings.listen_address)
        cluster_map = _load_current_map(settings)
        assert cluster_map is not None
        nodes = cluster_map.nodes
        (known_address,) = (each.address for each in nodes if each.id == settings.node)
        if split_address(known_address)[1] != port:
            warnings.append(
                f"listen_address has port {port}, but the cluster map lists this node at "
                f"{known_address}"
            )
    return warnings


def _read_volume(settings: NodeSettings) -> NodeVolume:
    with _attribute_errors("data_dir"):
        return NodeVolume(settings.data_dir, settings.resolve_name())


def _load_current_map(settings: ServerSettings) -> cluster_pb2.ClusterMap | None:
    """Return the cluster map that the process would start with, or None if it must ask its seeds.

    A node prefers the copy in its data directory, if there is one.
    """
    if settings.map_file is None:
        return _read_volume(settings).map if isinstance(settings, NodeSettings) else None
    with _attribute_errors("map_file"):
        first = mapfile.load(settings.map_file)
    if not isinstance(settings, NodeSettings):
        return first
    assert settings.node is not None
    with _attribute_errors("data_dir"):
        has_stored_map = file_status.exists(settings.data_dir / maps.FILE_NAME)
    with _attribute_errors("data_dir" if has_stored_map else "node"):
        return maps.ClusterMaps.open(settings.map_file, settings.node, settings.data_dir).current()


@contextmanager
def _attribute_errors(name: str) -> Iterator[None]:
    """Report errors in the block as a SettingsError for the setting `name`."""
    try:
        yield
    except ClusterError as error:
        message = error.message.removeprefix(f"bad setting {name}: ")
        raise SettingsError(f"bad setting {name}: {message}", error.hint) from error
    except OSError as error:
        read_error = f"cannot read {error.filename}: {error.strerror}"
        raise SettingsError(f"bad setting {name}: {read_error}") from error

"""Checks the files, certificates, directories and addresses of a process without starting it.

The checks write nothing, do not bind the configured ports, and do not disturb a process that is
running with the same settings.
"""

from __future__ import annotations

import datetime as dt
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.x509.oid import NameOID

from mailraft.cluster.control.topology import mapfile, maps
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import compose
from mailraft.cluster.process.settings import (
    ENV_PREFIX,
    GatewaySettings,
    NodeSettings,
    ProcessSettings,
    ServerSettings,
    list_environment_names,
)
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import TARGET_NAME, Credentials
from mailraft.wire.server.access import Role

# MAILRAFT_* variables that configure the CLI rather than a server process.
CLI_VARIABLES = {"server", "certs", "cluster"}
# systemd creates this directory only while the gateway's unit runs (RuntimeDirectory).
RUNTIME_DIRECTORY = Path("/run/mailraft")
SOCKET_PATH_MAX_BYTES = 107  # sun_path without its terminating NUL


def check(settings: ProcessSettings) -> None:
    """Raise SettingsError for the first setting that would make the process fail or be unusable.

    `settings.load` validates the values themselves. This function does not detect a port that is in
    use, or a data directory that another process has open or that belongs to another node.
    """
    identity = "client"
    if isinstance(settings, ServerSettings):
        _load_current_map(settings)
        identity = f"node-{settings.node}" if isinstance(settings, NodeSettings) else "router"
    with _attribute_errors("certs_folder"):
        name = identity
        if isinstance(settings, GatewaySettings):
            name = compose.choose_gateway_certificate(settings)
        credentials = compose.load_credentials(settings, name)
        if isinstance(credentials, Credentials):
            _check_certificate(credentials, identity)
    if isinstance(settings, NodeSettings):
        _check_writable("data_dir", settings.data_dir)
    if settings.log_key_file is not None:
        compose.read_log_key(settings.log_key_file)
    if isinstance(settings, GatewaySettings):
        from mailraft.cluster.process.gateway import (
            load_filter_options,
            load_rspamd_endpoint,
            load_server_tls,
        )

        load_server_tls(settings)
        load_filter_options(settings)
        load_rspamd_endpoint(settings)
    if settings.audit_file is not None:
        _check_writable("audit_file", settings.audit_file.parent)
    _check_addresses(settings)


def collect_warnings(settings: ProcessSettings) -> list[str]:
    """Return warnings about settings that allow the process to start but are probably mistakes."""
    warnings = [
        f"the environment variable {ENV_PREFIX}{name.upper()} is not a setting of this "
        "process and is ignored"
        for name in sorted(
            list_environment_names() - type(settings).model_fields.keys() - CLI_VARIABLES
        )
    ]
    if isinstance(settings, GatewaySettings) and settings.certs_folder and not settings.insecure:
        name = compose.choose_gateway_certificate(settings)
        if authority.read_role(settings.certs_folder, name) is not Role.GATEWAY:
            warnings.append(
                f"{name}.pem does not have the gateway role (which, for safety, cannot set "
                "passwords or delete accounts): create a certificate with `mailraft certs "
                "issue gateway --role gateway`"
            )
    if isinstance(settings, NodeSettings):
        _, port = split_address(settings.listen_address)
        nodes = _load_current_map(settings).nodes
        (known_address,) = (each.address for each in nodes if each.id == settings.node)
        if split_address(known_address)[1] != port:
            warnings.append(
                f"listen_address has port {port}, but the cluster map lists this node at "
                f"{known_address}"
            )
    return warnings


def _load_current_map(settings: ServerSettings) -> cluster_pb2.ClusterMap:
    """Return the cluster map that the process would start with.

    A node prefers the copy in its data directory, if there is one.
    """
    with _attribute_errors("map_file"):
        first = mapfile.load(settings.map_file)
    if not isinstance(settings, NodeSettings):
        return first
    has_stored_map = (settings.data_dir / maps.FILE_NAME).exists()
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


def _check_certificate(credentials: Credentials, identity: str) -> None:
    """Check that a certificate is currently valid, is signed by ca.pem and has the right names.

    A node's certificate must have the node's identity as its common name, and every server
    certificate must include TARGET_NAME.
    """
    directory = Path(credentials.directory)
    path, authority_path = directory / f"{credentials.name}.pem", directory / "ca.pem"
    # The certificate file may include intermediates, and ca.pem may hold several authorities.
    chain, authorities = (
        x509.load_pem_x509_certificates(each.read_bytes()) for each in (path, authority_path)
    )
    for each in chain:
        _check_validity(each, path)
    links = [*((issued, [issuer]) for issued, issuer in pairwise(chain)), (chain[-1], authorities)]
    for issued, issuers in links:
        signers = [each for each in issuers if _is_signed(issued, each)]
        if not signers:
            raise SettingsError(f"{path} was not signed by {authority_path}")
        _check_validity(signers[0], authority_path)
    certificate = chain[0]
    names = [str(each.value) for each in certificate.subject if each.oid == NameOID.COMMON_NAME]
    if identity.startswith("node-") and names != [identity]:
        subject = ", ".join(names) or "nobody"
        raise SettingsError(f"{path} is the certificate of {subject}, but peers expect {identity}")
    if identity != "client" and TARGET_NAME not in _get_dns_names(certificate):
        raise SettingsError(
            f"{path} does not include the name {TARGET_NAME!r}, which clients verify"
        )


def _check_validity(certificate: x509.Certificate, path: Path) -> None:
    first, last = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if not first <= dt.datetime.now(dt.UTC) <= last:
        raise SettingsError(
            f"{path} is not currently valid: it is valid from {first:%Y-%m-%d} to {last:%Y-%m-%d}"
        )


def _is_signed(issued: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        issued.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _get_dns_names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return names.get_values_for_type(x509.DNSName)


def _check_writable(name: str, directory: Path) -> None:
    """Raise SettingsError unless the directory is writable or can be created."""
    existing = next(each for each in (directory, *directory.absolute().parents) if each.exists())
    if not existing.is_dir():
        raise SettingsError(f"bad setting {name}: {existing} is not a directory")
    if not os.access(existing, os.W_OK | os.X_OK):
        raise SettingsError(f"bad setting {name}: {existing} is not writable by this user")


def _check_socket_path(name: str, path: Path) -> None:
    """Raise SettingsError unless a Unix socket can be created at the path."""
    if len(os.fsencode(path)) > SOCKET_PATH_MAX_BYTES:
        raise SettingsError(
            f"bad setting {name}: a socket path is limited to {SOCKET_PATH_MAX_BYTES} bytes"
        )
    if not os.path.exists(path.parent):  # noqa: PTH110  # Path.exists raises PermissionError
        if path.parent == RUNTIME_DIRECTORY:
            return
        raise SettingsError(f"bad setting {name}: the directory {path.parent} does not exist")
    _check_writable(name, path.parent)
    if path.exists() and not path.is_socket():
        raise SettingsError(f"bad setting {name}: {path} exists and is not a socket")


def _check_addresses(settings: ProcessSettings) -> None:
    """Check that the listen addresses are distinct and belong to this machine."""
    names = {name for name in type(settings).model_fields if name.endswith("_address")}
    addresses: dict[str, str] = {}
    for name in sorted(names - {"trace_address"}):
        address = getattr(settings, name)
        if address in addresses.values():
            first = next(
                other for other, other_address in addresses.items() if other_address == address
            )
            raise SettingsError(f"bad setting {name}: the same as {first}")
        if address:
            addresses[name] = address
    for name, address in addresses.items():
        if address.startswith("/"):
            _check_socket_path(name, Path(address))
            continue
        host, _ = split_address(address)
        try:
            family, kind, protocol, _, socket_address = socket.getaddrinfo(
                host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            # Bind a free port, because the process that is being checked may be using the
            # configured one.
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(socket_address)
        except OSError as error:
            reason = f"{host} is not an address of this machine: {error.strerror}"
            raise SettingsError(f"bad setting {name}: {reason}") from error

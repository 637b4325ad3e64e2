"""TLS credentials, and the gRPC options that every channel and server uses.

TLS is on by default. A certificate directory has these files:
    ca.pem              the certificate authority that signs all others
    <name>.pem, .key    node-1, node-2, ..., router, gateway, client, admin

A directory without ca.pem may instead be a Kubernetes TLS Secret, as cert-manager writes it, with
ca.crt, tls.crt and tls.key. It may also have one such subdirectory for each name.

Certificates are issued for the names "mailraft", localhost and 127.0.0.1, so that a node can move
to another address. Trust depends on the signing authority, not on host names.
"""

from __future__ import annotations

import codecs
import ipaddress
import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from mailraft.wire import limits
from mailraft.wire.grpc_wakeups import wakeup_socket

log = logging.getLogger(__name__)

TARGET_NAME = "mailraft"
# This is the common name of a certificate that all nodes share (`shared_node_certificate`).
SHARED_NODE_NAME = "node"
SECRET_CERTIFICATE_FILE = "tls.crt"  # noqa: S105  # This is a file name.
# This margin above the largest message covers the framing and the trailers of an error.
MESSAGE_OVERHEAD_BYTES = 64 * 1024

# A host that fails silently is detected after KEEPALIVE_MS + KEEPALIVE_TIMEOUT_MS.
KEEPALIVE_MS = 10_000
KEEPALIVE_TIMEOUT_MS = 5_000
# A client reconnects to a restarted node within RECONNECT_MAX_MS, plus RESOLVE_MS if the node's
# host name now resolves to another address.
RECONNECT_FIRST_MS = 100
RECONNECT_MAX_MS = 500
RESOLVE_MS = 1_000
CONNECT_MAX_MS = 2_000
# Connections have a maximum age, so that new routers and nodes receive their share of the load.
# Streams may finish during the grace period, after which their clients must resume them.
CONNECTION_AGE_MS = 30 * 60 * 1000
CONNECTION_AGE_GRACE_MS = 10 * 60 * 1000
METADATA_MAX_BYTES = 16 * 1024
# A port closes connections beyond this number. Connections that are still in the TLS handshake
# count too, until the handshake times out.
CONNECTIONS_MAX = 4_096
HANDSHAKE_MAX_MS = 10_000
# This limit applies per connection, and is above that on the calls of a certificate, which refuses
# with a reason and a delay. A client that reaches it gets REFUSED_STREAM even if it waits for a
# free stream, because gRPC's defence against rapid resets also counts those that have just ended.
CONCURRENT_STREAMS_MAX = 4_096
# gRPC cancels the calls of any caller once this many wait for the event loop, so one connection
# must not be able to reach this number.
UNACCEPTED_CALLS_MAX = 2 * CONCURRENT_STREAMS_MAX
# gRPC also cancels a call that has waited this long, by default 30 s. Callers do not retry after
# CANCELLED, so their own deadlines must come first.
UNACCEPTED_CALL_MAX_S = 10 * 60
# A client that pings more often than allowed is disconnected after this many violations.
PING_STRIKES_MAX = 2

Options = Sequence[tuple[str, int | str]]

_MESSAGE_SIZES: Options = (
    ("grpc.max_receive_message_length", limits.RPC_MAX_BYTES + MESSAGE_OVERHEAD_BYTES),
    ("grpc.max_send_message_length", limits.RPC_MAX_BYTES + MESSAGE_OVERHEAD_BYTES),
    ("grpc.max_metadata_size", METADATA_MAX_BYTES),
    # By default, gRPC randomly rejects metadata between the soft limit and the absolute limit.
    ("grpc.absolute_max_metadata_size", METADATA_MAX_BYTES),
)
# These options fix the flow control window. By default, gRPC grows it to megabytes, so concurrent
# downloads would be buffered in memory. This window still allows 250 MiB/s at a round trip of 1 ms.
_WINDOWS: Options = (
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 256 * 1024),
)
_KEEPALIVE: Options = (
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    # The first timeout applies to unacknowledged TCP data, and the second to an unanswered ping.
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # By default, gRPC pings an idle connection, such as that of a watch, only once a minute.
    ("grpc.http2.max_pings_without_data", 0),
)
CHANNEL_OPTIONS: Options = (
    *_MESSAGE_SIZES,
    *_WINDOWS,
    *_KEEPALIVE,
    ("grpc.initial_reconnect_backoff_ms", RECONNECT_FIRST_MS),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MAX_MS),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MAX_MS),
    ("grpc.dns_min_time_between_resolutions_ms", RESOLVE_MS),
    # Nodes are always reached directly, regardless of the http_proxy environment variable.
    ("grpc.enable_http_proxy", 0),
)
# These options give a channel its own connection. By default, gRPC shares one connection among all
# channels of a process that have the same address and options.
OWN_CONNECTION: Options = (("grpc.use_local_subchannel_pool", 1),)
# Streams and large requests use a connection of their own, so that they do not delay small calls.
BULK_CONNECTION: Options = (*OWN_CONNECTION, ("grpc.max_send_message_length", -1))
SERVER_OPTIONS: Options = (
    *_MESSAGE_SIZES,
    *_WINDOWS,
    *_KEEPALIVE,
    # Without this option, a client that pings more often than every five minutes receives GOAWAY.
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
    ("grpc.http2.max_ping_strikes", PING_STRIKES_MAX),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.max_concurrent_streams", CONCURRENT_STREAMS_MAX),
    ("grpc.server.max_pending_requests", UNACCEPTED_CALLS_MAX),
    ("grpc.server.max_pending_requests_hard_limit", UNACCEPTED_CALLS_MAX),
    ("grpc.server_max_unrequested_time_in_server", UNACCEPTED_CALL_MAX_S),
    ("grpc.server_handshake_timeout_ms", HANDSHAKE_MAX_MS),
    ("grpc.max_connection_age_ms", CONNECTION_AGE_MS),
    ("grpc.max_connection_age_grace_ms", CONNECTION_AGE_GRACE_MS),
    # With SO_REUSEPORT, two processes on the same port would silently share its calls.
    ("grpc.so_reuseport", 0),
)


class InsecureAddressError(ValueError):
    """A plaintext connection was requested for an address that is not a loopback address."""


class CannotListenError(OSError):
    """A server cannot listen, because the port is in use or the address is not local."""

    setting = "listen_address"  # This is the name of the setting that holds the address.


class _LastRead:
    """Holds the contents of certificate files outside the fields of a dataclass.

    A field would put the private key into pickles and into the result of `asdict`.
    """

    __slots__ = ("_last_read",)
    _last_read: tuple[bytes, bytes, bytes]


@dataclass(frozen=True, slots=True)
class Credentials(_LastRead):
    """A TLS identity: the certificate and key called `name` in a certificate directory."""

    directory: Path | str
    name: str

    def to_channel_credentials(self) -> grpc.ChannelCredentials:
        """Return client credentials that present this certificate and trust only ca.pem.

        During a rotation, ca.pem may hold two certificate authorities. While a file is missing or
        unreadable, as it briefly is during a renewal, the previous certificates stay in use. Raises
        OSError if there are none.
        """
        try:
            authority, certificate, key = self._read()
        except (FileNotFoundError, PermissionError) as error:
            if not hasattr(self, "_last_read"):
                raise
            log.warning("connecting with the previous certificate %s: %s", self.name, error)
            authority, certificate, key = self._last_read
        return grpc.ssl_channel_credentials(authority, key, certificate)

    def to_server_credentials(self) -> grpc.ServerCredentials:
        """Return mutual TLS server credentials that require a client certificate signed by ca.pem.

        Changed certificate files take effect with the next connection. While the files are
        unreadable or are being changed, the previous certificates stay in use.
        """
        loaded_version = self.file_version()
        initial = self._load_configuration()

        # gRPC calls this on its own thread.
        def reload_if_changed() -> grpc.ServerCertificateConfiguration | None:
            nonlocal loaded_version
            current_version = self.file_version()
            if not current_version or current_version == loaded_version:
                return None
            try:
                configuration = self._load_configuration()
            except OSError:
                return None
            if self.file_version() != current_version:
                return None
            loaded_version = current_version
            return configuration

        return grpc.dynamic_ssl_server_credentials(
            initial,
            reload_if_changed,  # type: ignore[arg-type]  # None keeps the current certificates.
            require_client_authentication=True,
        )

    def file_version(self) -> tuple[tuple[int, ...], ...]:
        """Return a value that changes when a certificate file changes, or () if a file is
        missing.
        """
        try:
            stats = [path.stat() for path in self.paths()]
        except OSError:
            return ()
        # A renewed file may become readable only after a chmod or a chown.
        return tuple(
            (each.st_ino, each.st_mtime_ns, each.st_mode, each.st_uid, each.st_gid)
            for each in stats
        )

    def read_certificate(self) -> bytes:
        """Return the certificate in PEM format, followed by its chain. Raises OSError."""
        return self.certificate_path.read_bytes().removeprefix(codecs.BOM_UTF8)

    def _load_configuration(self) -> grpc.ServerCertificateConfiguration:
        authority, certificate, key = self._read()
        return grpc.ssl_server_certificate_configuration([(key, certificate)], authority)

    def _read(self) -> tuple[bytes, bytes, bytes]:
        # Unlike OpenSSL, the TLS library of gRPC does not skip a byte order mark.
        authority, certificate, key = (
            each.read_bytes().removeprefix(codecs.BOM_UTF8) for each in self.paths()
        )
        object.__setattr__(self, "_last_read", (authority, certificate, key))
        return authority, certificate, key

    @property
    def certificate_path(self) -> Path:
        return self.paths()[1]

    def paths(self) -> tuple[Path, Path, Path]:
        """Return the paths of the CA certificate, this identity's certificate and its private
        key.
        """
        directory = Path(self.directory)
        authority = directory / "ca.pem"
        # Unlike NAME.pem, ca.pem exists throughout a rotation, so the choice is stable.
        if not os.access(authority, os.F_OK):
            for secret in (directory / self.name, directory):
                certificate = secret / SECRET_CERTIFICATE_FILE
                if os.access(certificate, os.F_OK):
                    return secret / "ca.crt", certificate, secret / "tls.key"
        return authority, directory / f"{self.name}.pem", directory / f"{self.name}.key"


@dataclass(frozen=True, slots=True)
class Insecure:
    """Plaintext credentials, as selected by `--insecure`.

    They are limited to loopback addresses.
    """

    def file_version(self) -> tuple[()]:
        """Return a constant file version, because plaintext connections use no certificate
        files.
        """
        return ()


AnyCredentials = Credentials | Insecure


def open_channel(
    address: str, credentials: AnyCredentials, options: Options = ()
) -> grpc.aio.Channel:
    """Open an asyncio gRPC channel with mailraft's standard options.

    Raises InsecureAddressError for a plaintext connection to a non-loopback address.
    """
    channel: grpc.aio.Channel = _open(grpc.aio, address, credentials, options)
    wakeup_socket.find()
    return channel


def open_sync_channel(
    address: str, credentials: AnyCredentials, options: Options = ()
) -> grpc.Channel:
    """Open a blocking gRPC channel, for threads and gevent, with mailraft's standard options."""
    channel: grpc.Channel = _open(grpc, address, credentials, options)
    return channel


def _open(library: Any, address: str, credentials: AnyCredentials, options: Options) -> Any:
    if isinstance(credentials, Insecure):
        check_loopback(address)
        return library.insecure_channel(address, _merge(CHANNEL_OPTIONS, options))
    merged = _merge(_SECURE_CHANNEL_OPTIONS, options)
    return library.secure_channel(address, credentials.to_channel_credentials(), merged)


def build_server_options(
    connections_max: int, overrides: Options = ()
) -> list[tuple[str, int | str]]:
    """Return SERVER_OPTIONS with a connection limit and the given overrides applied.

    gRPC accepts the largest request of any method. The interceptor enforces the limit of each
    method, because gRPC's own rejection has no reason.
    """
    size_limit = ("grpc.max_receive_message_length", limits.LARGE_REQUEST_MAX_BYTES)
    connection_limit = ("grpc.max_allowed_incoming_connections", connections_max)
    return _merge(SERVER_OPTIONS, [connection_limit, *overrides, size_limit])


def add_port(
    server: grpc.aio.Server | grpc.Server, address: str, credentials: AnyCredentials
) -> int:
    """Make a server listen on host:port, and return the port.

    Port 0 selects a free port.

    The server should have been created with SERVER_OPTIONS. Raises InsecureAddressError for
    plaintext on a non-loopback address, and CannotListenError if the address cannot be bound.
    """
    server_credentials = None
    if isinstance(credentials, Insecure):
        check_loopback(address)
    else:
        server_credentials = credentials.to_server_credentials()
    try:
        port = (
            server.add_secure_port(address, server_credentials)
            if server_credentials
            else server.add_insecure_port(address)
        )
    except RuntimeError as error:  # gRPC raises RuntimeError if it cannot bind the address.
        raise CannotListenError(f"cannot listen on {address}") from error
    if not port:
        raise CannotListenError(f"cannot listen on {address}")
    return port


_SECURE_CHANNEL_OPTIONS: Options = (
    *CHANNEL_OPTIONS,
    ("grpc.ssl_target_name_override", TARGET_NAME),
)


def _merge(base: Options, overrides: Options) -> list[tuple[str, int | str]]:
    """Merge two lists of gRPC options. For the same name, the later value takes precedence."""
    return list(dict([*base, *overrides]).items())


def check_loopback(address: str) -> None:
    """Raise InsecureAddressError unless plaintext is allowed on the address."""
    host = address.rpartition(":")[0].strip("[]") or address
    try:
        loopback = ipaddress.ip_address(host).is_loopback
    except ValueError:
        loopback = host == "localhost" or address.startswith("unix:")
    if not loopback:
        raise InsecureAddressError(f"{address} is not a loopback address: use TLS")

"""Checks when the host's certificates expire, and whether mail clients will accept theirs."""

from __future__ import annotations

import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from mailraft.cluster.control.certificate_alarms import is_expiring
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.process.certificate_monitor import (
    read_cluster_certificates,
    summarize_mail_certificate,
)
from mailraft.cluster.process.compose import load_grpc_credentials
from mailraft.cluster.process.preflight import list_mail_certificates
from mailraft.cluster.process.preflight.certificates import MAIL_RENEWAL_HINT
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.common.tls_client import create_client_context
from mailraft.gateway.common.tls import ServerCertificate
from mailraft.v1.admin_pb2 import ReportedCertificate
from mailraft.wire.credentials import Credentials

DAY_S = 86_400
CLUSTER_RENEWAL_ADVICE = (
    "run `mailraft setup DIRECTORY --renew-certificates` on the administrator's machine, and "
    "install the new bundles (without bundles: docs/runbooks/certificates-expired.md)"
)
_AUTHORITY_ADVICE = "replace the CA (docs/certificates.md#replace-the-certificate-authority)"
_HANDSHAKE_ROUNDS_MAX = 4


def check_certificates(host: DiagnosedHost) -> Iterator[Finding]:
    """Yield one finding per file. The settings check reports files that cannot be loaded."""
    findings: list[Finding] = []
    for process in host.processes:
        if isinstance(credentials := process.load_credentials(), Credentials):
            findings += _check_cluster_certificate(credentials)
    for gateway in host.select(GatewaySettings):
        if gateway.settings.grpc_address:
            with suppress(ClusterError, OSError):
                if isinstance(credentials := load_grpc_credentials(gateway.settings), Credentials):
                    findings += _check_cluster_certificate(credentials)
    for settings in [
        each.settings
        for each in host.processes
        if isinstance(each.settings, GatewaySettings | WebSettings)
    ]:
        with suppress(OSError):
            findings += _check_mail_certificates(settings, host.is_local_cluster)
    yield from dict.fromkeys(findings)


def _check_cluster_certificate(credentials: Credentials) -> Iterator[Finding]:
    authority, path, _ = credentials.paths()
    certificate, issuer = read_cluster_certificates(credentials)
    yield _check_expiry(authority, issuer, _AUTHORITY_ADVICE)
    yield _check_expiry(path, certificate, CLUSTER_RENEWAL_ADVICE)


def _check_mail_certificates(
    settings: GatewaySettings | WebSettings, is_local: bool
) -> Iterator[Finding]:
    all_names: list[str] = []
    for path, key in list_mail_certificates(settings):
        certificate = ServerCertificate(path, key)
        names, expiry_s = certificate.names, certificate.expiry_time_s
        all_names += names
        detail = f" for {', '.join(names) or 'no host name'}"
        yield _check_expiry(
            path, summarize_mail_certificate(certificate), MAIL_RENEWAL_HINT, detail
        )
        # The clients of a local cluster are configured to trust its own CA.
        if not is_local and expiry_s > time.time() and (reason := _verify_chain(certificate)):
            yield Finding.warning(
                path.name,
                f"mail clients that trust the same CAs as this host reject {path}: {reason}",
                "use a certificate from a public CA, followed in the file by its intermediate "
                "certificates (fullchain.pem), or install your own CA on the clients",
            )
    name = _get_public_name(settings) if settings.tls_certificate is not None else ""
    if name and not any(_matches(each, name) for each in all_names):
        yield Finding.warning(
            name,
            f"no certificate covers this name, only {', '.join(all_names) or 'none at all'}",
            f"obtain a certificate for {name} if clients connect to that name",
        )


def is_name_covered(settings: TlsSettings, name: str) -> bool:
    """Return whether one of a process's certificates for clients is valid for a host name."""
    certificates = (ServerCertificate(*each) for each in list_mail_certificates(settings))
    return any(_matches(pattern, name) for each in certificates for pattern in each.names)


def _get_public_name(settings: GatewaySettings | WebSettings) -> str:
    if isinstance(settings, WebSettings):
        return urlsplit(settings.public_url).hostname or ""
    # The default of `name` is the name of the machine, which clients do not use.
    return settings.name if "name" in settings.model_fields_set else ""


def _matches(pattern: str, name: str) -> bool:
    name = name.lower().rstrip(".")
    return pattern in (name, "*." + name.partition(".")[2])


def _check_expiry(
    path: Path, certificate: ReportedCertificate, advice: str, detail: str = ""
) -> Finding:
    path = path.parent.resolve() / path.name  # Processes may name one file in different ways.
    expiry_s = certificate.expire_time_ms / 1000
    date, left_s = time.strftime("%Y-%m-%d", time.gmtime(expiry_s)), expiry_s - time.time()
    if left_s <= 0:
        return Finding.failed(path.name, f"{path}{detail} expired on {date}", advice)
    message = f"{path}{detail} expires in {int(left_s // DAY_S)} days, on {date}"
    if is_expiring(certificate, time.time_ns() // 1_000_000):
        return Finding.warning(path.name, message, advice)
    return Finding.ok(path.name, message)


def _verify_chain(certificate: ServerCertificate) -> str:
    """Return why a client with the system's CAs rejects a certificate, or "" if it does not.

    A handshake in memory applies the same rules as a client does, and needs no running gateway.
    """
    client_context = create_client_context()
    client_context.check_hostname = False
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = certificate.context.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (client, server) * _HANDSHAKE_ROUNDS_MAX:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    return ""

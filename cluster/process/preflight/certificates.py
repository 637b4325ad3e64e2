"""Checks the validity, names and role of the certificates that a process presents."""

from __future__ import annotations

import datetime as dt
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.certs.signatures import find_issuer
from mailraft.wire.credentials import SHARED_NODE_NAME, TARGET_NAME, Credentials
from mailraft.wire.server.access import Role

RENEWAL_HINT = "renew the certificates of the cluster (docs/runbooks/certificates-expired.md)"
MAIL_RENEWAL_HINT = "replace the file with a renewed certificate; the gateway needs no restart"
# The roles with which the nodes accept the calls of each kind of process.
_ROLES = {
    "node": {Role.NODE},
    "router": {Role.ROUTER},
    "gateway": {Role.GATEWAY, Role.SERVICE, Role.ROUTER, Role.OPERATOR},
    "listener": {Role.ROUTER, Role.NODE},
    "web": {Role.WEB},
}


def check_certificate(
    credentials: Credentials, identity: str, *, may_be_shared: bool = False
) -> None:
    """Check that a certificate is valid now, is signed by ca.pem, and has its names and role.

    `identity` is node-NUMBER, router, gateway, web, or listener for the gRPC listener of a gateway.
    A node's certificate must have it as its common name, or SHARED_NODE_NAME if `may_be_shared` is
    set. Every server certificate must include TARGET_NAME.
    """
    authority_path, path, _ = credentials.paths()
    # The certificate file may include intermediates, and ca.pem may hold several authorities.
    chain, authorities = (
        x509.load_pem_x509_certificates(each.read_bytes()) for each in (path, authority_path)
    )
    for each in chain:
        check_validity(each, path)
    links = [*((issued, [issuer]) for issued, issuer in pairwise(chain)), (chain[-1], authorities)]
    for issued, issuers in links:
        issuer = find_issuer(issued, issuers)
        if issuer is None:
            raise SettingsError(f"{path} was not signed by {authority_path}")
        check_validity(issuer, authority_path)
    certificate = chain[0]
    names = [str(each.value) for each in certificate.subject if each.oid == NameOID.COMMON_NAME]
    is_shared = may_be_shared and names == [SHARED_NODE_NAME]
    if identity.startswith("node") and names != [identity] and not is_shared:
        subject = ", ".join(names) or "nobody"
        raise SettingsError(
            f"{path} is the certificate of {subject}, but peers expect {identity}",
            f"a certificate for all nodes needs the name {SHARED_NODE_NAME} and the setting "
            "shared_node_certificate",
        )
    _check_role(credentials, identity.partition("-")[0])
    if identity not in ("gateway", "web") and TARGET_NAME not in _get_dns_names(certificate):
        raise SettingsError(
            f"{path} does not include the name {TARGET_NAME!r}, which clients verify"
        )


def _check_role(credentials: Credentials, kind: str) -> None:
    role = authority.read_role(Path(credentials.directory), credentials.name)
    if role not in _ROLES[kind]:
        _, path, _ = credentials.paths()
        raise SettingsError(
            f"{path} has the role {role or 'of no process'}, which a {kind} cannot use",
            f"issue the right one: mailraft certs issue {credentials.name} --role {kind}",
        )


def check_validity(certificate: x509.Certificate, path: Path, hint: str = RENEWAL_HINT) -> None:
    """Raise SettingsError if a certificate has expired or is not valid yet."""
    first, last = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    now = dt.datetime.now(dt.UTC)
    if not first <= now <= last:
        raise SettingsError(
            f"{path} is not currently valid: it is valid from {first:%Y-%m-%d} to {last:%Y-%m-%d}",
            hint if first <= now else "check the clock of this host",
        )


def _get_dns_names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return names.get_values_for_type(x509.DNSName)

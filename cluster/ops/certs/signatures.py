"""Verifies the signatures of a certificate chain, which detects damaged certificate files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from mailraft.cluster.errors import CertificateError


def check_chain(authority: Path, identity: Path) -> None:
    """Verify the chain in the file `identity` against the CA certificates in the file `authority`.

    Each certificate must be signed by a later one in its file or by a CA, and each self-signed CA
    must have a valid signature. Raises CertificateError otherwise.
    """
    authorities, chain = load_certificates(authority), load_certificates(identity)
    for each in authorities:
        if _is_root(each) and find_issuer(each, [each]) is None:
            raise CertificateError(f"{authority} is damaged: its self-signature is invalid", _HINT)
    for index, each in enumerate(chain):
        if find_issuer(each, [*chain[index + 1 :], *authorities]) is None:
            raise CertificateError(
                f"{identity} was not signed by {authority}: one of them is damaged or "
                "belongs to another cluster",
                _HINT,
            )


_HINT = "restore the files that mailraft certs init created, or create them again"


def load_certificates(path: Path) -> Sequence[x509.Certificate]:
    """Return the certificates in a PEM file. Raises CertificateError or OSError."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise CertificateError(f"{path} is not a certificate: {error}", _HINT) from error


def _is_root(certificate: x509.Certificate) -> bool:
    try:
        return certificate.issuer == certificate.subject
    except ValueError:  # The names are unreadable, so let the signature check report the damage.
        return True


def find_issuer(
    certificate: x509.Certificate, issuers: Sequence[x509.Certificate]
) -> x509.Certificate | None:
    """Return the first of `issuers` that has signed the certificate, or None."""
    for issuer in issuers:
        try:
            certificate.verify_directly_issued_by(issuer)
        except InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError:
            continue
        return issuer
    return None

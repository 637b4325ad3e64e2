"""Creates and renews the Secrets of a release: its CA, its certificates and its random keys.

Helm cannot do this, because its functions cannot set the OU, which grants the role. The Secrets do
not belong to Helm, so they outlive a rollback and an uninstallation, as the volumes do.
"""

from __future__ import annotations

import base64
import datetime as dt
import logging
import secrets
import tempfile
from collections.abc import Mapping
from pathlib import Path

from cryptography import x509

from mailraft.cluster.errors import CertificateError, ClusterError
from mailraft.cluster.kubernetes.api import ApiObject, KubernetesApi
from mailraft.cluster.kubernetes.release import HelmRelease, RequestedCertificate
from mailraft.cluster.ops.certs import authority, web_key
from mailraft.cluster.ops.certs.signatures import find_issuer

REQUEST_ANNOTATION = "mailraft/certificate-request"
CLOCK_SKEW_MAX = dt.timedelta(minutes=10)
_AUTHORITY_FILES = ("ca.pem", "ca.key")

_log = logging.getLogger(__name__)


def ensure_secrets(api: KubernetesApi, release: HelmRelease) -> None:
    """Create the missing Secrets, and renew each certificate in the last third of its lifetime.

    Every write is conditional, so the second of two concurrent runs fails instead of overwriting.
    """
    for name in release.key_secrets:
        if api.find("secrets", name) is None:
            key = secrets.token_hex(web_key.KEY_BYTES).encode()
            api.create("secrets", _build_secret(release, name, "Opaque", {"key": key}))
            _log.info("created the key %s", name)
    if not release.certificates:
        return
    _check_clock(api)
    stored = {name: api.find("secrets", name) for name in release.certificates}
    existing = {name: secret for name, secret in stored.items() if secret is not None}
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        _load_authority(api, release, existing, directory)
        _check_trust(release, existing, directory)
        for name, secret in stored.items():
            _ensure_certificate(api, release, name, secret, directory)


def _check_clock(api: KubernetesApi) -> None:
    """Refuse to issue with a wrong clock, which would replace all certificates by invalid ones."""
    skew = abs(api.fetch_time() - dt.datetime.now(dt.UTC))
    if skew > CLOCK_SKEW_MAX:
        raise ClusterError(
            f"the clocks of this pod and the API server differ by {skew.total_seconds():.0f} s",
            "correct the wrong clock",
        )


def _load_authority(
    api: KubernetesApi, release: HelmRelease, existing: Mapping[str, ApiObject], directory: Path
) -> None:
    """Write the files of the CA to a directory, and create the CA if the release has none."""
    name = release.authority_secret
    secret = api.find("secrets", name)
    if secret is not None:
        for file in _AUTHORITY_FILES:
            (directory / file).write_bytes(_read_file(secret, file))
        try:
            authority.ensure(directory, ())
        except CertificateError as error:
            problem = error.message.replace(f"{directory}/", "")
            raise CertificateError(f"bad Secret {name}: {problem}", "restore it") from None
        for warning in authority.list_expiry_warnings(directory, release.certificate_days):
            _log.warning("%s", warning)
        return
    if existing:
        raise CertificateError(
            f"the Secret {name} is missing, and a new CA would lock out all current certificates",
            f"restore it, or delete these Secrets to start again: {' '.join(existing)}",
        )
    authority.ensure(directory, ())
    files = {file: (directory / file).read_bytes() for file in _AUTHORITY_FILES}
    api.create("secrets", _build_secret(release, name, "Opaque", files))
    _log.info("created the certificate authority %s", name)


def _check_trust(release: HelmRelease, existing: Mapping[str, ApiObject], directory: Path) -> None:
    """Refuse a CA that pods do not trust yet, because they load new files at different times."""
    signer = x509.load_pem_x509_certificate((directory / "ca.pem").read_bytes())
    for name, secret in existing.items():
        trusted = _read_certificates(secret, "ca.crt")
        if trusted and signer not in trusted:
            raise CertificateError(
                f"the Secret {name} does not trust the CA in {release.authority_secret}",
                "replace the CA in three steps (docs/kubernetes.md)",
            )


def _ensure_certificate(
    api: KubernetesApi, release: HelmRelease, name: str, secret: ApiObject | None, directory: Path
) -> None:
    request = release.certificates[name]
    trusted = (directory / "ca.pem").read_bytes()
    if secret is not None and _is_current(secret, request, trusted):
        return
    authority.issue(
        directory,
        request.name,
        request.role,
        hosts=request.hosts,
        frontend_hosts=request.hosts,
        domains=request.domains,
        permissions=request.permissions,
        lasts=dt.timedelta(days=release.certificate_days),
    )
    files = {
        "ca.crt": trusted,
        "tls.crt": (directory / f"{request.name}.pem").read_bytes(),
        "tls.key": (directory / f"{request.name}.key").read_bytes(),
    }
    issued = _build_secret(release, name, "kubernetes.io/tls", files)
    if secret is not None:
        issued["metadata"] = secret["metadata"]
    annotations = issued["metadata"].setdefault("annotations", {})
    annotations[REQUEST_ANNOTATION] = request.model_dump_json()
    if secret is None:
        api.create("secrets", issued)
    else:
        api.replace("secrets", issued)
    _log.info("issued the certificate %s", name)


def _is_current(secret: ApiObject, request: RequestedCertificate, trusted: bytes) -> bool:
    annotations = secret["metadata"].get("annotations", {})
    if annotations.get(REQUEST_ANNOTATION) != request.model_dump_json():
        return False
    chain = _read_certificates(secret, "tls.crt")
    if not chain or _read_file(secret, "ca.crt") != trusted:
        return False
    if find_issuer(chain[0], [x509.load_pem_x509_certificate(trusted)]) is None:
        return False
    start = chain[0].not_valid_before_utc
    lifetime = chain[0].not_valid_after_utc - start
    return start <= dt.datetime.now(dt.UTC) < start + lifetime * 2 / 3


def _read_file(secret: ApiObject, file: str) -> bytes:
    return base64.b64decode(secret.get("data", {}).get(file, ""))


def _read_certificates(secret: ApiObject, file: str) -> list[x509.Certificate]:
    """Return the certificates in a file of a Secret, or none if the file is missing or damaged."""
    try:
        return x509.load_pem_x509_certificates(_read_file(secret, file))
    except ValueError:
        return []


def _build_secret(
    release: HelmRelease, name: str, kind: str, files: Mapping[str, bytes]
) -> ApiObject:
    return {
        "metadata": {"name": name, "labels": release.labels},
        "type": kind,
        "data": {file: base64.b64encode(content).decode() for file, content in files.items()},
    }

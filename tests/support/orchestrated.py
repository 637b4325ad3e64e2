"""Imitates an orchestrator, which mounts Secrets and hides the nodes from callers."""

from __future__ import annotations

import datetime as dt
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from mailraft.cluster.ops import server_choice
from mailraft.wire import credentials as wire_credentials


def mount_secret(directory: Path, certs: Path, name: str, role: str) -> Path:
    """Write or renew a Secret as cert-manager and the kubelet do, with the CA in `certs`."""
    authority = (certs / "ca.pem").read_bytes()
    signing_key: Any = serialization.load_pem_private_key((certs / "ca.key").read_bytes(), None)
    key = rsa.generate_private_key(65537, 2048)
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={name},OU={role}"))
        .issuer_name(x509.load_pem_x509_certificate(authority).subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(hours=1))
        .not_valid_after(now + dt.timedelta(days=90))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("mailraft")]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()),
            critical=False,
        )
        .sign(signing_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    pkcs1 = serialization.PrivateFormat.TraditionalOpenSSL
    files = {
        "ca.crt": authority,
        "tls.crt": certificate.public_bytes(pem),
        "tls.key": key.private_bytes(pem, pkcs1, serialization.NoEncryption()),
    }
    directory.mkdir(parents=True, exist_ok=True)
    earlier_versions = list(directory.glob("..version*"))
    version = Path(tempfile.mkdtemp(prefix="..version", dir=directory))
    for file, content in files.items():
        (version / file).write_bytes(content)
        if not earlier_versions:
            (directory / file).symlink_to(f"..data/{file}")
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(directory / "..data")
    for each in earlier_versions:
        shutil.rmtree(each)
    return directory


@contextmanager
def hide_nodes(*addresses: str) -> Iterator[None]:
    """Refuse this process's new connections to the addresses, except those of nodes and routers."""
    open_channel = wire_credentials._open
    accepts_connections = server_choice._accepts_connections
    with socket.socket() as closed, pytest.MonkeyPatch.context() as patch:
        closed.bind(("127.0.0.1", 0))

        def resolve(address: str) -> str:
            return f"127.0.0.1:{closed.getsockname()[1]}" if address in addresses else address

        def open_outside(library: Any, address: str, credentials: Any, options: Any) -> Any:
            if not credentials.name.startswith(("node", "router")):
                address = resolve(address)
            return open_channel(library, address, credentials, options)

        patch.setattr(wire_credentials, "_open", open_outside)
        patch.setattr(
            server_choice, "_accepts_connections", lambda each: accepts_connections(resolve(each))
        )
        yield

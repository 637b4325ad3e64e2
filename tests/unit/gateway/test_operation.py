"""Tests of the gateway's TLS certificate renewal and readiness probe."""

from __future__ import annotations

import datetime as dt
import logging
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

import imap_gateway
from mailraft.client import AsyncClient
from mailraft.gateway.common.tls import ServerTls
from mailraft.gateway.readiness import ReadinessProbe


def write_certificate(directory: Path, key_type: str) -> bytes:
    """Write a self-signed certificate and its key, and return the certificate as DER."""
    key = (
        rsa.generate_private_key(65537, 2048)
        if key_type == "RSA"
        else ec.generate_private_key(ec.SECP256R1())
    )
    name, now = x509.Name.from_rfc4514_string("CN=mx"), dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + dt.timedelta(1))
    certificate = builder.sign(key, hashes.SHA256())
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (directory / "cert.pem").write_bytes(certificate.public_bytes(pem))
    (directory / "key.pem").write_bytes(key.private_bytes(pem, pkcs8, serialization.NoEncryption()))
    return certificate.public_bytes(serialization.Encoding.DER)


def fetch_server_certificate(
    tls: ServerTls, host: str | None, version: ssl.TLSVersion
) -> bytes | None:
    """Perform a TLS handshake in memory, and return the certificate that the server sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = version
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server, server_hostname=host)
    server = tls.context.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.getpeercert(binary_form=True)


@pytest.mark.parametrize(("old", "new"), [("EC", "RSA"), ("RSA", "EC"), ("EC", "EC")])
def test_a_renewed_certificate_replaces_the_old_one(tmp_path: Path, old: str, new: str) -> None:
    """A renewed certificate is served for any key type, with and without SNI.

    If the new files cannot be loaded, the previous certificate remains in use.
    """
    write_certificate(tmp_path, old)
    tls = ServerTls(tmp_path / "cert.pem", tmp_path / "key.pem")
    renewed = write_certificate(tmp_path, new)
    tls.reload_if_changed()
    (tmp_path / "key.pem").write_text("half written")
    tls.reload_if_changed()
    for host in (None, "mx"):
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            assert fetch_server_certificate(tls, host, version) == renewed


async def test_the_log_explains_why_the_gateway_is_not_ready(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """When the store stops responding, the reason that /readyz reports is also logged."""
    async with AsyncExitStack() as stack:
        async with imap_gateway.run_single_node(tmp_path) as node:
            readiness = ReadinessProbe(
                await stack.enter_async_context(AsyncClient(node, insecure=True))
            )
            assert readiness.failure
            await readiness.probe(20.0)
            assert not readiness.failure
        with caplog.at_level(logging.WARNING, "mailraft.gateway.readiness"):
            await readiness.probe(0.2)
    assert readiness.failure.startswith("the store does not respond: ")
    assert f"not ready: {readiness.failure}" in caplog.messages

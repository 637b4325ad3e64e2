"""Tests of the selection and the renewal of the certificates that mail clients see."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from host_certificates import create_unverified_context, write_certificate
from mailraft.gateway.common.tls import CertificateLoadError, ServerTls


def read_der(files: tuple[Path, Path]) -> bytes:
    """Return the certificate of a pair of files as DER."""
    return ssl.PEM_cert_to_DER_cert(files[0].read_text())


def fetch_certificate(tls: ServerTls, host: str | None) -> bytes | None:
    """Return the certificate that the server sends, which must not depend on the TLS version."""
    received = set()
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        context = create_unverified_context()
        context.maximum_version = version
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = context.wrap_bio(to_client, to_server, server_hostname=host)
        server = tls.context.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        received.add(client.getpeercert(binary_form=True))
    [certificate] = received
    return certificate


@pytest.mark.parametrize(("old", "new"), [("EC", "RSA"), ("RSA", "EC"), ("EC", "EC")])
def test_a_renewed_certificate_replaces_the_old_one(tmp_path: Path, old: str, new: str) -> None:
    """A renewed certificate is served for any key type, with and without SNI.

    If the new files cannot be loaded, the previous certificate remains in use.
    """
    tls = ServerTls(*write_certificate(tmp_path, "mx", use_rsa=old == "RSA"))
    files = write_certificate(tmp_path, "mx", use_rsa=new == "RSA")
    tls.reload_if_changed()
    files[1].write_text("half written")
    tls.reload_if_changed()
    for host in (None, "mx"):
        assert fetch_certificate(tls, host) == read_der(files)


def test_the_host_name_selects_the_certificate(tmp_path: Path) -> None:
    """An exact name beats a wildcard, a wildcard covers one label, and the rest get the default."""
    default = write_certificate(tmp_path, "default", "mail.example.org")
    wildcard = write_certificate(tmp_path, "wildcard", "*.example.net", "mail.example.org")
    exact = write_certificate(tmp_path, "exact", "IMAP.example.net", "xn--bcher-kva.example")
    legacy = write_certificate(tmp_path, "old.example.com")
    tls = ServerTls(*default, [wildcard, exact, legacy])
    expected = {
        None: default,
        "mail.example.org": default,
        "example.net": default,
        "a.b.example.net": default,
        "exact": default,
        "pop.example.net": wildcard,
        "imap.EXAMPLE.net": exact,
        "imap.example.net.": exact,
        "bücher.example": exact,
        "old.example.com": legacy,
    }
    for host, files in expected.items():
        assert fetch_certificate(tls, host) == read_der(files), host


def test_each_certificate_is_reloaded_independently(tmp_path: Path) -> None:
    """A renewal can change the names, and a broken file does not hold back the other renewals."""
    default = write_certificate(tmp_path, "default")
    first, second = (write_certificate(tmp_path, each, f"{each}.example") for each in "ab")
    tls, previous = ServerTls(*default, [first, second]), read_der(first)
    first[0].unlink()
    write_certificate(tmp_path, "b", "c.example")
    tls.reload_if_changed()
    assert fetch_certificate(tls, "a.example") == previous
    assert fetch_certificate(tls, "b.example") == read_der(default)
    assert fetch_certificate(tls, "c.example") == read_der(second)
    with pytest.raises(CertificateLoadError, match=r"b\.pem with the key .*default\.key"):
        ServerTls(*default, [(second[0], default[1])])

"""Tests that a command which cannot reach its server explains why, promptly and in one line."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app, reachability
from mailraft.cluster.errors import CertificateError, ExitCode, UnreachableError
from mailraft.cluster.local import ports
from mailraft.cluster.ops import status
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire import credentials, errors
from mailraft.wire.credentials import AnyCredentials, Credentials, Insecure


@pytest.fixture(autouse=True)
def _shorten_connect_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reachability, "CONNECT_TIMEOUT_S", 0.5)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a certificate directory, with the certificates of another cluster in others/."""
    directory = tmp_path_factory.mktemp("certs")
    authority.ensure(directory, authority.names_of([1]))
    authority.ensure(directory / "others", authority.names_of([1]))
    return directory


def _serve(identity: AnyCredentials) -> Iterator[str]:
    server = grpc.server(ThreadPoolExecutor(1), options=credentials.SERVER_OPTIONS)
    port = credentials.add_port(server, "127.0.0.1:0", identity)
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.fixture(scope="module")
def secure(certs: Path) -> Iterator[str]:
    """Yield the address of a server that uses TLS."""
    yield from _serve(Credentials(certs, "node-1"))


@pytest.fixture(scope="module")
def plain() -> Iterator[str]:
    """Yield the address of a server that does not use TLS."""
    yield from _serve(Insecure())


def test_a_reachable_server(certs: Path, secure: str, plain: str) -> None:
    """The check passes for a reachable server, with or without TLS."""
    reachability.check(secure, Credentials(certs, "client"))
    reachability.check(plain, Insecure())


def test_certificates_of_another_cluster(certs: Path, secure: str) -> None:
    """Certificates of another cluster are reported as such, with exit status 3."""
    options = ("--server", secure, "--certs", str(certs / "others"))
    for command in (("cluster", "status"), ("account", "show", "alice")):
        result = CliRunner().invoke(app, [*command, *options])
        assert result.exit_code == ExitCode.UNAVAILABLE
        assert result.stderr.startswith(f"error: {secure} belongs to a different cluster than your")
        assert result.stderr.count("\n") == 1


def test_a_wrong_port(certs: Path) -> None:
    """The error for a closed port names the address."""
    address = f"127.0.0.1:{ports.choose(1)[0]}"
    for identity in (Insecure(), Credentials(certs, "client")):
        with pytest.raises(UnreachableError, match=f"connection to {address} refused"):
            reachability.check(address, identity)


def test_tls_and_plain_text(certs: Path, secure: str, plain: str) -> None:
    """Using plain text with a TLS server, or TLS with a plain text server, is reported as such."""
    with pytest.raises(UnreachableError, match="no mailraft server responds without TLS"):
        reachability.check(secure, Insecure())
    with pytest.raises(UnreachableError, match="no mailraft server responds with TLS"):
        reachability.check(plain, Credentials(certs, "client"))


def test_a_key_of_another_certificate(certs: Path, secure: str, tmp_path: Path) -> None:
    """A key that does not match its certificate is reported with the file names."""
    for name, source in (("ca.pem", "ca.pem"), ("x.pem", "client.pem"), ("x.key", "admin.key")):
        (tmp_path / name).write_bytes((certs / source).read_bytes())
    with pytest.raises(CertificateError, match=r"cannot load .*x\.pem, its key or "):
        reachability.check(secure, Credentials(tmp_path, "x"))


async def test_a_permission_error_is_not_reported_as_degraded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the caller may not read the status, that error is raised instead of reporting DEGRADED."""

    async def deny(_: AdminClient) -> None:
        raise errors.MethodNotAllowedError

    monkeypatch.setattr(AdminClient, "status", deny)
    with pytest.raises(errors.MethodNotAllowedError):
        await status.fetch_cluster_status("127.0.0.1:1", Insecure())

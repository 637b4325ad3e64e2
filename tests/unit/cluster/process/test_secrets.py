"""Tests of certificates in Kubernetes Secrets, and of one certificate for all nodes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli_runner import run_line
from doctor_host import InstalledHost
from mailraft.cluster.cli.connect import resolve_connection
from mailraft.cluster.errors import CertificateError
from mailraft.cluster.ops.certs import authority
from mailraft.internal.v1 import raft_pb2
from mailraft.node.peers.identity import check_certificate_name
from mailraft.wire.credentials import Credentials
from orchestrated import mount_secret


def test_the_choice_of_files(tmp_path: Path) -> None:
    """A subdirectory precedes the directory's own Secret, and ca.pem rules out both."""
    credentials = Credentials(tmp_path, "router")
    assert credentials.certificate_path == tmp_path / "router.pem"
    for secret in (tmp_path, tmp_path / "router"):
        secret.mkdir(exist_ok=True)
        (secret / "tls.crt").touch()
        assert credentials.paths() == (secret / "ca.crt", secret / "tls.crt", secret / "tls.key")
    (tmp_path / "ca.pem").touch()
    assert credentials.certificate_path == tmp_path / "router.pem"


def test_commands_accept_a_secret(tmp_path: Path) -> None:
    """--certs names a Secret or its certificate, and a missing file is named."""
    for file in ("tls.crt", "tls.key"):
        (tmp_path / file).touch()
    with pytest.raises(CertificateError, match=r"ca\.crt does not exist"):
        resolve_connection("127.0.0.1:7400", tmp_path, False, "admin")
    (tmp_path / "ca.crt").touch()
    for certs in (tmp_path, tmp_path / "tls.crt"):
        assert resolve_connection("127.0.0.1:7400", certs, False, "admin").certs == tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("process", "role", "changes", "expected"),
    [
        ("node-1", "node", {"shared_node_certificate": True}, "OK node"),
        ("node-1", "node", {}, "the setting shared_node_certificate"),
        ("gateway", "gateway", {}, "OK gateway"),
        ("gateway", "auditor", {}, "tls.crt has the role auditor"),
    ],
)
def test_a_secret_is_checked(
    tmp_path: Path, process: str, role: str, changes: dict[str, Any], expected: str
) -> None:
    """`config check` applies the rules for names and roles to a Secret."""
    host = InstalledHost(tmp_path)
    authority.ensure(tmp_path / "issuer", [])
    secret = mount_secret(tmp_path / "secret", tmp_path / "issuer", role, role)
    path = host.write_settings(process, certs_folder=str(secret), **changes)
    assert expected in run_line(f"config check {path}").output


@pytest.mark.parametrize("is_shared", [False, True])
def test_peers_accept_the_shared_name_only_on_request(is_shared: bool) -> None:
    """The option adds the name node, and never lets one node's certificate stand for another."""
    view: Any = SimpleNamespace(accepts_shared_certificate=is_shared)
    hello = raft_pb2.Hello(from_node=2)
    names = (b"node-2", b"node", b"node-3", b"router")
    accepted = [name for name in names if not check_certificate_name(view, hello, [name])]
    assert accepted == ([b"node-2", b"node"] if is_shared else [b"node-2"])

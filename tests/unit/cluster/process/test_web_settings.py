"""Tests the settings and the certificate of a web process."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli_runner import run_line
from mailraft.cluster.local import web
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import settings
from mailraft.cluster.process.login_backends import build_login_options
from mailraft.cluster.process.settings import WebSettings, fields
from mailraft.cluster.process.web import _build_sso
from mailraft.wire.server.access import Role

OAUTH = {
    "domains": ["example.org"],
    "login_backends": ["oauth"],
    "oauth": {"issuer": "https://id.example.org", "audiences": ["mail"]},
}
REQUIRED = {"server": "127.0.0.1:1", "certs_folder": "certs", "web_key_file": "certs/web.secret"}
TLS = {"tls_certificate": "certs/router.pem", "tls_key": "certs/router.key"}


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    """Return a directory that `mailraft certs init` has filled."""
    assert run_line(f"certs init --dir {tmp_path}/certs").exit_code == 0
    return tmp_path / "certs"


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "OK web listen 127.0.0.1:8400 url http://127.0.0.1:8400"),
        (TLS | {"public_url": "https://Mail.Example.org:443/"}, "url https://mail.example.org\n"),
        ({"listen_address": "[::]:80"}, "bad setting tls_certificate"),
        (TLS | {"listen_address": "[::]:443"}, "bad setting public_url"),
        ({"public_url": "http://mail.example.org"}, "must use https"),
        ({"public_url": "https://mail.example.org/mail"}, "without a path"),
        ({"public_url": "https://mail.example.org"}, "bad setting trusted_proxies"),
        ({"trusted_proxies": ["0.0.0.0/0"]}, "choose its own address"),
        ({"web_key_file": "certs/web.key"}, "is not a web key"),
        ({"web_key_file": "missing"}, "bad setting web_key_file"),
        ({"certificate": "admin"}, "does not have the role web"),
        ({"login_backends": ["ldap"]}, "bad setting ldap"),
        ({"sso": {"client_id": "pages"}}, "required if the table [sso] is set"),
        (OAUTH | {"sso": {"client_id": "a", "client_secret_file": "b"}}, "sso.client_secret_file"),
        ({"master_user_separator": "%"}, "unknown setting"),
    ],
)
def test_config_check(certs: Path, values: dict[str, object], expected: str) -> None:
    """The defaults are local, and plaintext elsewhere or a stronger certificate is refused."""
    settings.dump(certs.parent / "web.toml", REQUIRED | values)
    assert expected in run_line(f"config check {certs.parent}/web.toml").output


def test_the_missing_extra_is_named(certs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the extra, the error says what to install."""
    monkeypatch.setattr(fields, "find_spec", lambda _: None)
    settings.dump(certs.parent / "web.toml", REQUIRED)
    assert "mailraft[web]" in run_line(f"config check {certs.parent}/web.toml").output


def test_a_renewal_keeps_the_web_key(certs: Path) -> None:
    """The certificate is renewed, and never becomes valid for the name of a node."""
    key, certificate = ((certs / each).read_bytes() for each in ("web.secret", "web.pem"))
    for command in ("init --host mail1", "rotate"):
        assert run_line(f"certs {command} --dir {certs}").exit_code == 0
    assert (certs / "web.secret").read_bytes() == key
    assert (certs / "web.pem").read_bytes() != certificate
    assert [e.hosts for e in authority.inspect(certs) if e.role == "web"] == [("mailraft-web",)]


def test_an_application_keeps_its_certificate_named_web(certs: Path) -> None:
    """A local cluster gives its web process another certificate instead of replacing that one."""
    authority.issue(certs, "web", Role.SERVICE, accounts=["team-*"])
    assert authority.ensure(certs, authority.list_required_names([1])) == []
    name = web.prepare_keys(certs.parent, certs)["certificate"]
    assert [authority.read_role(certs, each) for each in ("web", name)] == [Role.SERVICE, Role.WEB]


def test_single_sign_on_gets_the_configured_credentials(tmp_path: Path) -> None:
    """The client ID and the secret arrive unchanged, including the spaces around the secret."""
    (tmp_path / "secret").write_text(" a b \n")
    sso = {"client_id": "pages", "client_secret_file": tmp_path / "secret"}
    values = WebSettings(**REQUIRED, **OAUTH, sso=sso)
    client = _build_sso(values, build_login_options(values))
    assert (client._client_id, client._client_secret) == ("pages", " a b ")

"""Tests of the gateway's settings for load balancers and for further certificates."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from host_certificates import write_certificate
from mailraft.cluster.cli import app
from mailraft.cluster.doctor.bundle import read_configuration
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import gateway, settings

DEFAULT = 'tls_certificate = "a.pem"\ntls_key = "a.key"\n'


def write_settings(directory: Path, text: str) -> Path:
    """Write the certificates a and b, and a gateway's settings that end with this text."""
    for name in "ab":
        write_certificate(directory, name)
    path = directory / "gateway.toml"
    path.write_text(
        f'server = "127.0.0.1:7400"\ninsecure = true\nimap_address = "127.0.0.1:0"\n{text}\n'
    )
    return path


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('proxy_protocol_networks = ["0.0.0.0/0"]', "let every client choose"),
        ('proxy_protocol_networks = ["10.0.0.1/8"]', "has host bits set"),
        ('proxy_protocol_networks = ["balancer"]', "IPv4 or IPv6 network"),
        ('proxy_protocol_listeners = ["postfix_sasl"]', "proxy_protocol_listeners"),
        ('tls_certificates = [{certificate = "b.pem", key = "b.key"}]', "required as the default"),
        (DEFAULT + 'tls_certificates = [{certificate = "b.pem"}]', "key"),
        (
            DEFAULT + 'tls_certificates = [{certificate = "b.pem", key = "a.key"}]',
            r"tls_certificates: .*b\.pem with the key .*a\.key",
        ),
    ],
)
def test_a_bad_setting_is_named(tmp_path: Path, text: str, message: str) -> None:
    """A gateway does not start with a network or a certificate that it cannot use safely."""
    path = write_settings(tmp_path, text)
    with pytest.raises(SettingsError, match=message):
        gateway.load_server_tls(settings.load(settings.GatewaySettings, path))


def test_further_certificates_can_be_shown(tmp_path: Path) -> None:
    """A list of tables is printed by `config check`, and included in a debug bundle."""
    path = write_settings(
        tmp_path, DEFAULT + 'tls_certificates = [{certificate = "b.pem", key = "b.key"}]'
    )
    for options in ([], ["--json"]):
        result = CliRunner().invoke(app, ["config", "check", str(path), "--show", *options])
        assert result.exit_code == 0, (result.output, result.exception)
        assert "tls_certificates" in result.stdout
    assert "b.pem" in json.dumps(read_configuration(path, redacted=False))

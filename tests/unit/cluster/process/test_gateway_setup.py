"""Tests of a gateway's certificate, its settings, and the layout of an installation."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import compose, gateway, preflight, settings
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.wire.server.access import Role
from tidy import ROOT

# This stands in for Python: `-m venv DIR` creates a directory whose programs do nothing.
FAKE_PYTHON = """#!/bin/sh
[ "$2" != -c ] || echo "$0"
[ "$2" = venv ] || exit 0
mkdir -p "$3/bin" && touch "$3/pyvenv.cfg"
ln -sf /bin/true "$3/bin/python" && ln -sf /bin/true "$3/bin/mailraft"
"""


def build_gateway_settings(**values: Any) -> GatewaySettings:
    """Return valid settings with these values."""
    return GatewaySettings(server="127.0.0.1:7400", name="mx", **values)


@pytest.mark.parametrize(("values", "expected"), [({}, True), ({"lease_reads": False}, False)])
async def test_lease_reads_can_be_disabled(values: dict[str, bool], expected: bool) -> None:
    """A gateway's client uses LEASE reads unless the setting `lease_reads` is false."""
    loaded = build_gateway_settings(insecure=True, **values)
    stubs = dict.fromkeys(("AsyncClient", "Gateway", "metrics"), mock.DEFAULT)
    with mock.patch.multiple(gateway, **stubs) as mocks:
        gateway.GatewayProcess(loaded, "gateway", b"")
    assert mocks["AsyncClient"].call_args.kwargs["lease_reads"] is expected


def test_jmap_settings_are_validated() -> None:
    """JMAP is off by default, needs TLS unless it is local, and allows only named origins."""
    for values, problem in (
        ({"jmap_address": "[::]:80"}, "must be a loopback address unless a proxy"),
        ({"jmaps_address": "127.0.0.1:8443"}, "required if jmaps_address is set"),
        ({"jmap_url": "https://jmap.example.org"}, "jmap_trusted_proxies: required"),
        ({"jmap_trusted_proxies": ["127.0.0.1"]}, "an https URL is required"),
        ({"jmap_allowed_origins": ["*"]}, "must be a URL without a path"),
        ({"jmap_push_services": ["https://*"]}, "must be an https URL without a path"),
        ({"jmap_push_services": ["https://push.test"]}, "has no effect without a listener"),
    ):
        with pytest.raises(ValueError, match=problem):
            build_gateway_settings(insecure=True, **values)
    options = build_gateway_settings(insecure=True).build_jmap_options()
    assert (options.address, options.tls_address, options.allowed_origins) == ("", "", [])
    assert not options.push_services


def test_pop3_settings_are_validated() -> None:
    """POP3 needs TLS unless it is local, and a UIDL format that cannot repeat a UIDL."""
    for values, problem in (
        ({"pop3_address": "[::]:110"}, "required unless pop3_address is a loopback"),
        ({"pop3s_address": "127.0.0.1:995"}, "required if pop3s_address is set"),
        ({"pop3_uidl_format": "%f"}, "mail import --pop3-uidl-format"),
    ):
        with pytest.raises(ValueError, match=problem):
            build_gateway_settings(insecure=True, **values)
    local = build_gateway_settings(insecure=True, pop3_address="127.0.0.1:110")
    assert local.build_pop3_options().plain_login


def test_managesieve_needs_tls_unless_it_is_local() -> None:
    """Whether ManageSieve accepts passwords without TLS depends on its own address, not IMAP's."""
    with pytest.raises(ValueError, match="required unless managesieve_address is a loopback"):
        build_gateway_settings(insecure=True, managesieve_address="[::]:4190")
    files = {"tls_certificate": Path("a.pem"), "tls_key": Path("a.key")}
    for imap, sieve in (("127.0.0.1:143", "[::]:4190"), ("[::]:143", "127.0.0.1:4190")):
        loaded = build_gateway_settings(
            insecure=True, imap_address=imap, managesieve_address=sieve, **files
        )
        assert loaded.managesieve_plain_login == sieve.startswith("127.") != loaded.plain_login


@pytest.mark.parametrize(
    ("address", "is_exposed"),
    [("[::]:2426", True), ("192.0.2.1:2426", True), ("[::1]:2426", False), ("/run/auth", False)],
)
async def test_an_exposed_sasl_listener_causes_a_warning(
    address: str, is_exposed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """A SASL listener that other hosts can reach is accepted, but only with a warning."""
    loaded = build_gateway_settings(insecure=True, postfix_sasl_address=address)
    assert ("postfix_sasl_address" in str(preflight.collect_warnings(loaded))) is is_exposed
    stubs = dict.fromkeys(("AsyncClient", "Gateway", "metrics"), mock.DEFAULT)
    with mock.patch.multiple(gateway, **stubs) as mocks:
        mocks["Gateway"].return_value.start = mock.AsyncMock(return_value={})
        await gateway.GatewayProcess(loaded, "gateway", b"").start()
    assert ("postfix_sasl_address" in caplog.text) is is_exposed


def test_a_gateway_prefers_its_own_certificate(tmp_path: Path) -> None:
    """A gateway uses `client`, with a note, until `certs init` creates a gateway certificate."""
    loaded = build_gateway_settings(certs_folder=tmp_path)
    authority.ensure(tmp_path, [("client", Role.SERVICE)])
    assert compose.choose_gateway_certificate(loaded) == "client"
    assert any("gateway role" in note for note in preflight.collect_warnings(loaded))
    authority.ensure(tmp_path, authority.names_of([]))
    assert compose.choose_gateway_certificate(loaded) == "gateway"
    assert not any("gateway role" in note for note in preflight.collect_warnings(loaded))
    preflight.check(loaded)
    named = build_gateway_settings(certs_folder=tmp_path, certificate="client")
    assert compose.choose_gateway_certificate(named) == "client"


def test_a_service_certificate_named_gateway_keeps_its_role(tmp_path: Path) -> None:
    """`certs init` does not take rights away from an existing certificate."""
    authority.ensure(tmp_path, [("gateway", Role.SERVICE)])
    assert "gateway" not in authority.ensure(tmp_path, authority.names_of([]))
    assert authority.read_role(tmp_path, "gateway") is Role.SERVICE


@pytest.mark.parametrize("domain", ["a.org, b.org", "a.org b.org", "@a.org", ".a.org", "*.org", ""])
def test_an_entry_of_domains_is_one_domain(tmp_path: Path, domain: str) -> None:
    """A `domains` entry that no address can match is rejected with the name of the setting."""
    path = tmp_path / "gateway.toml"
    path.write_text(f'server = "h:1"\ninsecure = true\ndomains = ["bücher.example", "{domain}"]')
    with pytest.raises(SettingsError, match=r"bad setting domains\.1 .*one domain"):
        settings.load(GatewaySettings, path)


def test_socket_paths_are_checked(tmp_path: Path) -> None:
    """`config check` rejects a path at which the gateway could not create its socket."""
    (tmp_path / "file").touch()
    for path, reason in (
        (f"{tmp_path}/missing/lmtp", "does not exist"),
        (f"{tmp_path}/file", "not a socket"),
        ("/" + "x" * 120, "limited to 107 bytes"),
    ):
        with pytest.raises(SettingsError, match=f"lmtp_address: .*{reason}"):
            preflight.check(build_gateway_settings(insecure=True, lmtp_address=path))
    path = f"{tmp_path}/s"
    preflight.check(build_gateway_settings(insecure=True, lmtp_address=path))
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(path)
    preflight.check(build_gateway_settings(insecure=True, lmtp_address=path))
    with pytest.raises(SettingsError, match="the same as imap_address"):
        preflight.check(build_gateway_settings(insecure=True, lmtp_address=path, imap_address=path))


def install(tmp_path: Path, name: str) -> subprocess.CompletedProcess[str]:
    """Run install.sh from a copy of the checkout, without installing any package."""
    script = tmp_path / "checkout/deploy/install.sh"
    for each in ("deploy/install.sh", "cluster/setup/installer/find_python.sh"):
        (tmp_path / "checkout" / each).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / each, tmp_path / "checkout" / each)
    (tmp_path / "checkout/pyproject.toml").write_text('version = "1.2.3"\n')
    python = tmp_path / "python"
    python.write_text(FAKE_PYTHON)
    python.chmod(0o700)
    environment = {**os.environ, "PYTHON": str(python)}
    command = [str(script), str(tmp_path / name)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def test_a_new_installation_is_reached_through_a_link(tmp_path: Path) -> None:
    """install.sh links to a versioned directory, and a later run cannot overwrite it through the
    link.
    """
    assert install(tmp_path, "mailraft").returncode == 0
    assert (tmp_path / "mailraft").readlink() == Path("mailraft-1.2.3")
    again = install(tmp_path, "mailraft")
    assert again.returncode == 2
    assert "mailraft-VERSION" in again.stderr


def test_an_installation_in_the_directory_itself_becomes_a_link(tmp_path: Path) -> None:
    """An installation without a link is converted to one, so that `ln -sfn` can switch releases."""
    (tmp_path / "mailraft").mkdir()
    (tmp_path / "mailraft/pyvenv.cfg").write_text("old")
    assert install(tmp_path, "mailraft-1.2.3").returncode == 0
    assert (tmp_path / "mailraft").is_symlink()
    assert (tmp_path / "mailraft/pyvenv.cfg").read_text() == "old"

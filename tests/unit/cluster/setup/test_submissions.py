"""Tests submission with implicit TLS on port 465, from the description to Postfix's master.cf."""

from __future__ import annotations

import itertools
import re
import sys
from pathlib import Path

import pytest

from mailraft.cluster.setup.installer import submissions
from mailraft.cluster.setup.installer.archive import Bundle
from mailraft.cluster.setup.installer.errors import InstallError
from setup_runs import Administrator, name_hosts
from simulated_host import POSTCONF, Interruption, SimulatedHost, install, make_bundle
from tidy import ROOT

needs_postconf = pytest.mark.skipif(not POSTCONF.exists(), reason="Postfix is not installed")
IMPLICIT_TLS = {"syslog_name": "postfix/submissions", "smtpd_tls_wrappermode": "yes"}


@pytest.fixture
def host(tmp_path: Path) -> SimulatedHost:
    """Return a host without Postfix."""
    return SimulatedHost(tmp_path / "host")


@pytest.fixture
def bundle(tmp_path: Path) -> Bundle:
    """Return a bundle with the service on port 465."""
    manifest = make_bundle(tmp_path).manifest
    master = manifest.postfix_master
    overrides = manifest.postfix_overrides
    submissions.add_service(master, overrides)
    return make_bundle(tmp_path, postfix_master=master, postfix_overrides=overrides)


def _read_overrides(host: SimulatedHost, service: str) -> dict[str, str]:
    lines = host.run("postconf", "-P", f"{service}/inet").splitlines()
    return dict(line.split("/", 2)[2].split(" = ") for line in lines)


def test_only_a_new_description_opens_the_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The port inherits the overrides of port 587, and a description without the key lacks it."""
    admin = Administrator(tmp_path, monkeypatch)
    admin.create(*name_hosts(1), "--set=postfix.submission/inet/smtpd_milters=inet:filter:1")
    overrides = admin.open_bundle("mail1").manifest.postfix_overrides
    assert overrides["submissions/inet/smtpd_milters"] == "inet:filter:1"
    assert " 465 " in admin.run("domain", "dns", "example.org").stdout

    admin.setup("--unset=submissions")
    assert "submissions/inet" not in admin.open_bundle("mail1").manifest.to_json()
    assert " 465 " not in admin.run("domain", "dns", "example.org").stdout


def test_the_guide_lists_the_overrides_of_a_bundle(bundle: Bundle) -> None:
    """An installation by hand gets the same restrictions on the port."""
    text = (ROOT / "docs/install-by-hand.md").read_text("utf-8")
    documented = dict(re.findall(r"(submissions?/inet/\w+)=(\S+)", text))
    assert documented == bundle.manifest.postfix_overrides


@needs_postconf
def test_the_port_gets_the_local_restrictions_of_port_587(
    host: SimulatedHost, bundle: Bundle
) -> None:
    """A user cannot avoid the administrator's restrictions and filters by using the new port."""
    host.install_postfix(
        "myhostname = mail.example.org\n",
        "submission inet n - n - 50 smtpd -o smtpd_milters=inet:filter:1\n"
        "  -o smtpd_sasl_path=private/auth\n"
        "  -o { smtpd_sender_restrictions = check_sasl_access hash:/blocked }\n",
    )
    install(host, bundle, on_conflict="replace")
    overrides = _read_overrides(host, "submissions")
    assert overrides == _read_overrides(host, "submission") | IMPLICIT_TLS
    assert overrides["smtpd_sender_restrictions"] == "check_sasl_access hash:/blocked"
    assert install(host, bundle).changes == []


@needs_postconf
@pytest.mark.parametrize("name", ["submissions", "smtps", "10.0.0.1:465"])
def test_an_own_service_is_kept(
    host: SimulatedHost, bundle: Bundle, tmp_path: Path, name: str
) -> None:
    """The administrator's service is neither changed, duplicated nor removed."""
    entry = f"{name} inet n - y - - smtpd -o smtpd_tls_wrappermode=yes\n"
    host.install_postfix("myhostname = mail.example.org\n", entry)
    for each in (bundle, make_bundle(tmp_path)):
        install(host, each)
        entries = [line.split() for line in host.run("postconf", "-M").splitlines()]
        assert [fields[0] for fields in entries] == ["smtp", name, "submission"]
        assert entries[1] == entry.split()


@needs_postconf
def test_an_occupied_port_is_left_alone(host: SimulatedHost, bundle: Bundle) -> None:
    """The service is added once the port is free, and stays when Postfix itself has the port."""
    host.used_addresses = {"[::]:465"}
    assert "another program listens" in "".join(install(host, bundle).notes)
    assert "submissions" not in host.run("postconf", "-M")
    host.used_addresses = set()
    install(host, bundle)
    host.used_addresses = {"[::]:465"}
    assert install(host, bundle).changes == []
    assert "submissions" in host.run("postconf", "-M")


@needs_postconf
def test_the_service_leaves_with_its_overrides(
    host: SimulatedHost, bundle: Bundle, tmp_path: Path
) -> None:
    """No plain SMTP service remains on the port, even if the entry was edited."""
    install(host, bundle)
    host.run("postconf", "-Pe", "submissions/inet/smtpd_helo_required=yes")
    install(host, make_bundle(tmp_path))
    assert "submissions" not in host.run("postconf", "-M")


@needs_postconf
def test_the_service_must_greet(host: SimulatedHost, bundle: Bundle) -> None:
    """The installation fails if the new port is silent."""
    host.silent_ports = {465}
    with pytest.raises(InstallError, match="no SMTP greeting on port 465"):
        install(host, bundle)


@needs_postconf
@pytest.mark.slow
def test_an_interrupted_run_is_completed(bundle: Bundle, tmp_path: Path) -> None:
    """A service that lacks its overrides is not mistaken for the administrator's."""
    previous = make_bundle(tmp_path)
    for operations in itertools.count():
        host = SimulatedHost(tmp_path / str(operations))
        install(host, previous)
        host.operations_left = operations
        try:
            install(host, bundle)
            break
        except Interruption:
            host.operations_left = sys.maxsize
        install(host, bundle)
        expected = _read_overrides(host, "submission") | IMPLICIT_TLS
        assert _read_overrides(host, "submissions") == expected

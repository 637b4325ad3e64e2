"""Tests that Postfix checks a bundle's settings before the installer changes anything."""

from __future__ import annotations

import socket
from functools import partial

import pytest

import postfix_instance
from mailraft.cluster.setup import host_files
from mailraft.cluster.setup.installer import host as installer_host
from mailraft.cluster.setup.installer.errors import RefusedError
from simulated_host import SimulatedHost, install, make_bundle

MAIN_CF = "compatibility_level = 3.6\nmydestination = localhost\nalias_maps =\n"
UNUSED = "127.0.0.1:1"


@pytest.fixture(autouse=True)
def _require_postfix():
    if reason := postfix_instance.find_missing_requirement():
        pytest.skip(reason)


def make_host(tmp_path, main_cf=""):
    """Return a host whose Postfix has these additional lines in main.cf."""
    host = SimulatedHost(tmp_path / "host")
    host.install_postfix(MAIN_CF + main_cf, postfix_instance.SERVICES)
    host.runs_postfix_check = True
    return host


def make_bundle_with(tmp_path, parameters):
    """Return a bundle with the standard settings and these parameters or overrides."""
    main, _, overrides = host_files.postfix_settings(
        "mail.example.org", ["example.org"], lmtp=UNUSED, maps=UNUSED, sasl=UNUSED, policy=UNUSED
    )
    for key, value in parameters.items():
        (overrides if "/" in key else main)[key] = value
    return make_bundle(tmp_path, postfix_main=main, postfix_overrides=overrides)


@pytest.mark.parametrize(
    ("parameters", "complaints"),
    [
        ({"message_size_limit": "25M"}, ["message_size_limit = 25M"]),
        ({"submissions/inet/syslog_name": "x"}, ["no service submissions/inet"]),
        (
            {"maximal_queue_lifetime": "1y", "submission/inet/smtpd_helo_required": "true"},
            ["maximal_queue_lifetime", "smtpd_helo_required = true", "no greeting"],
        ),
        (
            {
                "mesage_size_limit": "1",
                "smtp_tls_security_level": "yes",
                "header_checks": "regexp:/missing",
                "smtpd_sender_restrictions": "reject_non_fqdn_sender, reject_unkown",
            },
            ["mesage_size_limit", 'TLS level "yes"', "/missing", '"reject_unkown"'],
        ),
    ],
)
def test_a_rejected_value_changes_nothing(tmp_path, parameters, complaints):
    """Whichever daemon rejects a value, the bundle is refused with Postfix's own complaint."""
    host = make_host(tmp_path)
    before = host.list_files()
    with pytest.raises(RefusedError) as raised:
        install(host, make_bundle_with(tmp_path, parameters))
    assert [each for each in complaints if each not in raised.value.message] == []
    assert (host.list_files(), host.restarts) == (before, [])


def test_a_new_postfix_is_checked_before_any_service_starts(tmp_path):
    """On a host without Postfix, the check follows the installation of its package."""
    host = SimulatedHost(tmp_path / "host")
    host.install_postfix = partial(host.install_postfix, MAIN_CF, postfix_instance.SERVICES)
    host.runs_postfix_check = True
    with pytest.raises(RefusedError, match="message_size_limit"):
        install(host, make_bundle_with(tmp_path, {"message_size_limit": "25M"}))
    assert host.restarts == []


def test_the_standard_settings_pass_beside_an_old_mistake(tmp_path):
    """Postfix accepts what a bundle sets, and a harmless mistake of the host is only noted."""
    host = make_host(tmp_path, "forgotten = 1\nheader_checks = regexp:$config_directory/checks\n")
    host.path("/etc/postfix/checks").write_text("/^X-Unwanted:/ IGNORE\n")
    run = install(host, make_bundle_with(tmp_path, {}))
    assert [each.rpartition(": ")[2] for each in run.notes if "problem" in each] == ["forgotten"]
    assert "postfix" in host.restarts


async def test_an_open_port_is_not_a_greeting(monkeypatch):
    """The greeting of a working service is read, and a service whose daemon exits has none."""
    settings = {"myhostname": "mail.example.org"}
    async with postfix_instance.run_postfix(settings, {"smtpd_timeout": "never"}) as postfix:
        host = installer_host.Host()
        assert host.read_greeting("127.0.0.1", postfix.smtp_port).startswith("220 mail.example.org")
        socket.create_connection(("127.0.0.1", postfix.submission_port)).close()
        monkeypatch.setattr(installer_host, "SMTP_DEADLINE_S", 0.5)
        assert host.read_greeting("127.0.0.1", postfix.submission_port) == ""

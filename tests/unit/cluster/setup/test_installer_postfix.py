"""Tests how the installer changes the configuration of Postfix, with the real postconf."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from mailraft.cluster.setup import host_files
from mailraft.cluster.setup.installer.errors import InstallError, RefusedError
from simulated_host import POSTCONF, SimulatedHost, install, make_bundle
from tidy import ROOT

pytestmark = pytest.mark.skipif(not POSTCONF.exists(), reason="Postfix is not installed")

DOVECOT_MAIN_CF = """\
myhostname = mx.example.org
mydestination = localhost
message_size_limit = 20000000
virtual_transport = lmtp:unix:private/dovecot-lmtp
virtual_mailbox_domains = example.org.uk
virtual_alias_maps = hash:/etc/postfix/virtual
smtpd_recipient_restrictions = reject_rbl_client rbl.example permit
smtpd_tls_cert_file = /etc/ssl/mine.pem
"""
DOVECOT_MASTER_CF = """\
submission inet n - n - 50 smtpd
  -o smtpd_sasl_path=private/auth
  -o smtpd_sender_restrictions=$mine
"""


@pytest.fixture
def host(tmp_path: Path) -> SimulatedHost:
    """Return a host without Postfix."""
    return SimulatedHost(tmp_path / "host")


def _get(host: SimulatedHost, key: str) -> str:
    return host.run("postconf", ("-h", "-Mf", "-Ph")[key.count("/")], key).strip()


def test_a_new_postfix_gets_all_settings(host: SimulatedHost, tmp_path: Path) -> None:
    """The values that Debian's package generates are replaced, and a second run has no work."""
    bundle = make_bundle(tmp_path)
    install(host, bundle)
    for key, value in {**bundle.manifest.postfix_main, **bundle.manifest.postfix_overrides}.items():
        assert _get(host, key) == value
    assert _get(host, "mydestination") == "$myhostname, localhost"
    repeated = install(host, bundle)
    assert (repeated.changes, repeated.notes) == ([], [])


def test_an_existing_configuration_is_extended(host: SimulatedHost, tmp_path: Path) -> None:
    """Dovecot's parameters are conflicts, and all other settings are kept or added to."""
    host.install_postfix(DOVECOT_MAIN_CF, DOVECOT_MASTER_CF)
    before = host.list_files()
    with pytest.raises(RefusedError) as raised:
        install(host, make_bundle(tmp_path))
    conflicts = re.findall(r"Postfix has (\S+)", raised.value.message)
    assert conflicts == ["virtual_transport", "submission/inet/smtpd_sasl_path"]
    assert host.list_files() == before

    install(host, make_bundle(tmp_path), on_conflict="replace")
    expected = {
        "myhostname": "mx.example.org",
        "message_size_limit": "20000000",
        "smtpd_tls_cert_file": "/etc/ssl/mine.pem",
        "virtual_transport": "lmtp:inet:h:1",
        "virtual_mailbox_domains": "example.org.uk, example.org, socketmap:inet:h:2:domains",
        "virtual_alias_maps": "hash:/etc/postfix/virtual, socketmap:inet:h:2:aliases",
        "virtual_alias_domains": "hash:/etc/postfix/virtual",
        "smtpd_recipient_restrictions": (
            "check_policy_service inet:h:4, reject_rbl_client rbl.example permit"
        ),
        "submission/inet/smtpd_sasl_path": "inet:h:3",
        "submission/inet/smtpd_sender_restrictions": "$mine",
        "submission/inet/smtpd_sasl_auth_enable": "yes",
    }
    assert {key: _get(host, key) for key in expected} == expected
    assert _get(host, "submission/inet").split()[4:7] == ["n", "-", "50"]
    saved = [text for path, text in host.list_files().items() if "/replaced/" in path]
    assert DOVECOT_MAIN_CF.encode() in saved
    assert install(host, make_bundle(tmp_path)).changes == []


def test_a_certificate_and_its_key_stay_together(host: SimulatedHost, tmp_path: Path) -> None:
    """A certificate file that includes its key is not paired with mailraft's key."""
    host.install_postfix("myhostname = mx.example.org\nsmtpd_tls_cert_file = /etc/ssl/both.pem\n")
    for _ in range(2):
        install(host, make_bundle(tmp_path))
        assert _get(host, "smtpd_tls_key_file") == "$smtpd_tls_cert_file"


@pytest.mark.parametrize(
    ("main_cf", "key"),
    [
        ("mydestination = localhost EXAMPLE.org", "mydestination"),
        ("mydestination = $mydomain", "mydestination"),
        ("virtual_mailbox_maps = hash:/etc/postfix/vmailbox", "virtual_transport"),
        ("mailbox_size_limit = 20000000", "mailbox_size_limit"),
    ],
)
def test_settings_that_cannot_coexist_are_conflicts(
    host: SimulatedHost, tmp_path: Path, main_cf: str, key: str
) -> None:
    """The installer neither redirects existing mailboxes nor breaks local delivery unasked."""
    host.install_postfix(f"myhostname = mx.example.org\n{main_cf}\n")
    with pytest.raises(RefusedError, match=f"Postfix has {key} ="):
        install(host, make_bundle(tmp_path))


def test_later_edits_are_kept(host: SimulatedHost, tmp_path: Path) -> None:
    """A later bundle changes only its own entries, and reports the edits that it keeps."""
    install(host, make_bundle(tmp_path, domains=("example.org", "old.example")))
    edits = {
        "virtual_transport": "lmtp:inet:filter:24",
        "smtpd_recipient_restrictions": "permit",
        "virtual_mailbox_domains": (
            "example.org old.example mine.example socketmap:inet:h:2:domains"
        ),
    }
    host.run("postconf", "-e", *(f"{key}={value}" for key, value in edits.items()))
    run = install(host, make_bundle(tmp_path, domains=("example.org", "new.example")))
    edits["virtual_mailbox_domains"] = (
        "example.org mine.example socketmap:inet:h:2:domains, new.example"
    )
    assert {key: _get(host, key) for key in edits} == edits
    assert (len(run.notes), host.restarts) == (4, ["postfix"])  # Two notes name the saved files.


def test_a_parameter_that_leaves_the_bundle_is_unset(host: SimulatedHost, tmp_path: Path) -> None:
    """A parameter that only an earlier bundle has set returns to its default."""
    bundle = make_bundle(tmp_path)
    extended = {**bundle.manifest.postfix_main, "relayhost": "[relay.example]"}
    install(host, make_bundle(tmp_path, postfix_main=extended))
    assert _get(host, "relayhost") == "[relay.example]"
    install(host, bundle)
    assert _get(host, "relayhost") == ""


def _install_with(host: SimulatedHost, directory: Path, **parameters: str) -> None:
    main = make_bundle(directory).manifest.postfix_main
    install(host, make_bundle(directory, postfix_main=main | parameters))


def test_the_values_of_the_package_are_not_edits(host: SimulatedHost, tmp_path: Path) -> None:
    """A later bundle replaces a value that Debian has generated, and restores it afterwards."""
    _install_with(host, tmp_path)
    _install_with(host, tmp_path, relayhost="[relay.example]", smtpd_banner="mine")
    assert (_get(host, "relayhost"), _get(host, "smtpd_banner")) == ("[relay.example]", "mine")
    _install_with(host, tmp_path)
    assert (_get(host, "relayhost"), _get(host, "smtpd_banner")) == ("", "Debian")


@pytest.mark.parametrize(
    ("edit", "level"),
    [
        ("biff=no", "may"),
        ("smtp_tls_security_level=", "may"),
        ("smtp_tls_security_level=dane", "dane"),
        ("smtp_tls_security_level=none", "none"),
        ("smtp_enforce_tls=yes", ""),
    ],
)
def test_an_upgrade_turns_on_outgoing_tls(
    host: SimulatedHost, tmp_path: Path, edit: str, level: str
) -> None:
    """A host of an earlier release gets opportunistic TLS, unless its administrator has chosen."""
    key = "smtp_tls_security_level"
    earlier = make_bundle(tmp_path).manifest.postfix_main
    del earlier[key]
    install(host, make_bundle(tmp_path, postfix_main=earlier))
    host.run("postconf", "-e", edit)
    install(host, make_bundle(tmp_path))
    assert _get(host, key) == level


def test_the_defaults_of_an_administrator_stay(host: SimulatedHost, tmp_path: Path) -> None:
    """An existing Postfix keeps its clients and local aliases, unless the description has some."""
    host.install_postfix("myhostname = mx.example.org\n")
    _install_with(host, tmp_path)
    assert host.run("postconf", "-n", "mynetworks", "alias_maps", "smtpd_relay_restrictions") == ""
    assert _get(host, "smtp_tls_security_level") == "may"
    _install_with(host, tmp_path, mynetworks="10.0.0.0/8")
    assert _get(host, "mynetworks") == "10.0.0.0/8"


def test_restrictions_keep_their_order(host: SimulatedHost, tmp_path: Path) -> None:
    """A final `permit` never moves to the front, and two edited lists are not interleaved."""
    key, first = "smtpd_recipient_restrictions", "check_policy_service inet:h:4"
    for value in (
        f"{first}, reject_unauth_destination",
        f"{first}, reject_unauth_destination, permit",
    ):
        _install_with(host, tmp_path, **{key: value})
        assert _get(host, key) == value
    host.run("postconf", "-e", f"{key}=permit_mynetworks, {value}")
    _install_with(host, tmp_path, **{key: value})
    assert _get(host, key) == f"permit_mynetworks, {value}"
    with pytest.raises(RefusedError, match=f"Postfix has {key} ="):
        _install_with(host, tmp_path, **{key: f"{first}, reject_unauth_destination, reject"})


@pytest.mark.parametrize("port", [25, 587])
def test_a_greeting_is_required(host: SimulatedHost, tmp_path: Path, port: int) -> None:
    """A Postfix that runs but does not greet fails each run, until it is behind a load balancer."""
    host.silent_ports = {port}
    for _ in range(2):
        with pytest.raises(InstallError, match=f"no SMTP greeting on port {port}"):
            install(host, make_bundle(tmp_path))
    _install_with(host, tmp_path, smtpd_upstream_proxy_protocol="haproxy")


def test_the_guide_lists_the_settings_of_a_bundle() -> None:
    """The commands for a setup by hand, which tests/compat/postfix runs, equal a bundle."""
    text = (ROOT / "docs/install-by-hand.md").read_text("utf-8").replace("\\\n", " ")
    words = shlex.split(" ".join(re.findall(r"^    postconf (.*)", text, re.MULTILINE)))
    documented = dict(each.split("=", 1) for each in words if "=" in each)
    ports = {"lmtp": 2424, "maps": 2425, "sasl": 2426, "policy": 2427}
    main, master, overrides = host_files.postfix_settings(
        "mail.example.org", ["example.org"], **{n: f"127.0.0.1:{p}" for n, p in ports.items()}
    )
    assert documented == main | master | overrides

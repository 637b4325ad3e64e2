"""Tests `mailraft doctor` on a running host with a real Postfix, and breaks one thing at a time."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import pytest_asyncio

import postfix_instance
from doctor_host import DOMAIN, HOST_NAME, InstalledHost, Report
from mailraft.accounts.domains import cache, records
from mailraft.client import PutDocument, errors
from mailraft.cluster.doctor.postfix_instance import Postfix
from mailraft.cluster.ops.metrics import Scrape, parse
from mailraft.cluster.setup.host_files import postfix_settings
from mailraft.wire.server.access import Role

pytestmark = pytest.mark.timeout(300)


class MailHost:
    """A running host and its Postfix."""

    def __init__(self, host: InstalledHost, postfix: postfix_instance.Postfix) -> None:
        self.host, self.postfix, self.etc = host, postfix, postfix.directory / "etc"

    def run_doctor(self, *checks: str) -> Report:
        """Run these checks, or all of them."""
        return self.host.run_doctor(*checks, options=["--postfix-dir", self.etc])

    @contextmanager
    def change_postfix(self, *arguments: str, reload: bool = False) -> Iterator[None]:
        """Apply a postconf command for the duration of the block."""
        originals = {path: path.read_bytes() for path in self.etc.glob("*.cf")}
        subprocess.run([postfix_instance.SBIN / "postconf", "-c", self.etc, *arguments], check=True)
        try:
            self._activate(reload)
            yield
        finally:
            for path, content in originals.items():
                path.write_bytes(content)
            self._activate(reload)

    def _activate(self, reload: bool) -> None:
        for path in self.etc.iterdir():
            os.utime(path, (0, 0))  # Postfix pauses while a file is less than a second old.
        # A reload would return before the old daemons have exited.
        for command in ("stop", "start") if reload else ():
            subprocess.run([postfix_instance.SBIN / "postfix", "-c", self.etc, command], check=True)

    def assert_nothing_is_left(self) -> None:
        """Assert that there is no account, no queued message, and no message to another host."""
        with self.host.connect_as_admin() as client:
            assert list(client.list_accounts()) == []
        queued = Postfix(self.etc).list_queue()
        # Postfix removes a delivered message from the active queue a moment after the delivery.
        assert [each for each in queued if each["queue_name"] != "active"] == []
        assert self.postfix.relayed == []


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mail(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MailHost]:
    """Yield a host whose Postfix has the settings that a bundle installs."""
    if reason := postfix_instance.find_missing_requirement():
        pytest.skip(reason)
    host = InstalledHost(tmp_path_factory.mktemp("host"))
    addresses = {name: host.get_address(f"postfix_{name}") for name in ("maps", "sasl", "policy")}
    main, _, overrides = postfix_settings(
        HOST_NAME, [DOMAIN], lmtp=host.get_address("lmtp"), **addresses
    )
    main["smtpd_tls_cert_file"] = str(host.directory / "mail.pem")
    main["smtpd_tls_key_file"] = str(host.directory / "mail.key")
    main["mydestination"] = "localhost"
    submission = {name.rpartition("/")[2]: value for name, value in overrides.items()}
    with host.running():
        async with postfix_instance.run_postfix(main, submission) as postfix:
            yield MailHost(host, postfix)


def test_a_working_host(mail: MailHost) -> None:
    """Without an admin key, a message passes from SMTP to IMAP and leaves nothing behind."""
    checks = ("settings", "certificates", "ports", "cluster", "processes", "postfix", "delivery")
    report = mail.run_doctor(*checks)
    assert report.describe("failed") == report.describe("skipped") == []
    assert not [line for line in report.describe("warning") if line.startswith("postfix")]
    steps = [each["subject"] for each in report.findings if each["check"] == "delivery"]
    assert steps == ["SMTP", "IMAP", "submission", "cleanup"]
    report.expect("ok", "returned the message from INBOX")
    mail.assert_nothing_is_left()


def test_stored_domains(mail: MailHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The doctor finds what keeps a stored domain or the address policy from taking effect."""
    monkeypatch.setattr("mailraft.cluster.doctor.domains.DKIM_DIRECTORY", tmp_path)
    stored = {
        f"{records.NAMES_PREFIX}new.test": records.DomainRecord("new.test"),
        records.POLICY_DOCUMENT: records.AddressPolicy(recipient_delimiter="-"),
    }
    with mail.host.connect_as_admin() as client:
        with suppress(errors.AccountExistsError):
            client.create_account(records.ACCOUNT)
        changes = [PutDocument(name, records.encode_record(each)) for name, each in stored.items()]
        client.write_documents(records.ACCOUNT, changes)
        time.sleep(cache.MAX_AGE_S)
        environment = mail.host.directory / "gateway.env"
        try:
            report = mail.run_doctor("postfix", "domains", "dns")
            report.expect("ok", "new.test", "virtual_mailbox_domains")
            report.expect("warning", "recipient_delimiter=-")
            report.expect("warning", "has no key", "new.test")
            report.expect("skipped", "new.test", "reserved")
            (tmp_path / "new.test.mail.key").touch()
            assert mail.run_doctor("domains").describe("warning") == []
            with mail.change_postfix(f"virtual_mailbox_domains={DOMAIN}"):
                mail.run_doctor("domains").expect("failed", "does not look up", ":domains")
            with mail.change_postfix("mydestination=new.test"):
                mail.run_doctor("domains").expect("failed", "new.test", "mydestination")
            environment.write_text("MAILRAFT_RECIPIENT_DELIMITER=+\n")
            mail.run_doctor("domains").expect("warning", "overrides '-'")
        finally:
            environment.unlink(missing_ok=True)
            client.delete_account(records.ACCOUNT)


def test_a_domain_that_is_being_migrated(mail: MailHost) -> None:
    """Postfix needs the table of transports, and the test message stays on this server."""
    record = records.DomainRecord(DOMAIN, old_server="127.0.0.1:1")
    document = PutDocument(records.NAMES_PREFIX + DOMAIN, records.encode_record(record))
    with mail.host.connect_as_admin() as client:
        with suppress(errors.AccountExistsError):
            client.create_account(records.ACCOUNT)
        client.write_documents(records.ACCOUNT, [document])
        time.sleep(cache.MAX_AGE_S)
        try:
            report = mail.run_doctor("domains", "delivery")
            report.expect("failed", "transport_maps=socketmap:inet:", ":transports")
            assert len(report.describe("failed")) == 1
            table = Postfix(mail.etc).parameters["virtual_alias_maps"]
            with mail.change_postfix(f"transport_maps={table.replace(':aliases', ':transports')}"):
                mail.run_doctor("domains").expect("ok", ":transports answers lookups")
        finally:
            client.delete_account(records.ACCOUNT)


def test_processes_export_readiness_and_expiry_times(mail: MailHost) -> None:
    """Real processes export the expiry of their certificates, the CA and the mail certificate."""
    for name in ("node-1", "gateway"):
        scrape = Scrape(0, parse(mail.host.fetch(name, "/metrics")))
        assert scrape.total("mailraft_ready") == 1
        times_s = scrape.sum_by("mailraft_certificate_expiry_timestamp_seconds", "kind")
        assert round((times_s["authority"] - times_s["process"]) / 86_400) == 3_650 - 397
    [(file, time_s)] = scrape.sum_by(
        "mailraft_gateway_certificate_expiry_timestamp_seconds", "file"
    ).items()
    assert (Path(file).name, round((times_s["process"] - time_s) / 86_400)) == ("mail.pem", 307)


@pytest.mark.parametrize(
    ("change", "status", "parts"),
    [
        ("virtual_transport=virtual", "failed", ["virtual_transport=lmtp:inet:127.0.0.1:"]),
        ("virtual_mailbox_domains=a.example", "failed", ["domains=a.example,example.org"]),
        ("mydestination=inline:{example.org=x}", "failed", ["mydestination=localhost"]),
        ("mydestination=a.example,example.org", "failed", ["mydestination=a.example`"]),
        ("virtual_alias_maps=static:x", "failed", ["maps=static:x,socketmap:inet:", ":aliases"]),
        ("smtpd_sasl_type=cyrus", "failed", ["-P", "/inet/smtpd_sasl_type=dovecot"]),
        ("smtpd_tls_key_file=/missing.pem", "failed", ["does not exist", "mail.key"]),
        ("smtpd_recipient_restrictions=", "warning", ["add `check_policy_service inet:"]),
        ("smtpd_end_of_data_restrictions=", "warning", ["policy_context=sending_limit }"]),
        ("recipient_delimiter=", "warning", ["recipient_delimiter=+"]),
        ("smtpd_forbid_bare_newline=no", "warning", ["smuggling", "bare_newline=normalize"]),
        ("line_length_limit=2048", "warning", ["tokens", "line_length_limit="]),
        ("virtual_alias_expansion_limit=1000", "warning", ["aliases", "expansion_limit="]),
        ("virtual_transprot=x", "warning", ["unused parameter: virtual_transprot"]),
        ("smtp_tls_security_level=", "warning", ["outgoing mail without TLS", "level=may"]),
        ("smtp_tls_security_level=none", "warning", ["outgoing mail without TLS"]),
        ("smtpd_tls_security_level=none", "warning", ["incoming mail without TLS"]),
        ("service_throttle_time=1m", "warning", ["silent for 60 s", "throttle_time=2s"]),
        ("default_transport=error", "warning", ["default_transport=smtp"]),
        ("smtpd_reject_unlisted_recipient=no", "warning", ["unlisted_recipient=yes"]),
        ("smtputf8_enable=no", "warning", ["smtputf8_enable=yes"]),
    ],
)
def test_wrong_parameters(mail: MailHost, change: str, status: str, parts: list[str]) -> None:
    """A wrong parameter is the only problem that is reported, with the command that corrects it."""
    with mail.change_postfix(change):
        report = mail.run_doctor("postfix")
    report.expect(status, *parts)
    assert len(report.describe("failed") + report.describe("warning")) == 1


def test_a_postfix_that_excludes_the_gateway_or_other_hosts(mail: MailHost) -> None:
    """The gateway must be among the clients that may relay, and port 25 must not be local."""
    environment = mail.host.directory / "gateway.env"
    environment.write_text(f"MAILRAFT_SMTP_RELAY=127.0.0.1:{mail.postfix.smtp_port}\n")
    try:
        with mail.change_postfix("mynetworks=192.0.2.0/24"):
            mail.run_doctor("postfix").expect("warning", "mynetworks=192.0.2.0/24,127.0.0.0/8")
        for networks in ("[::1]/128 127.0.0.0/8", "inline:{127.0.0.1=x}"):
            with mail.change_postfix(f"mynetworks={networks}"):
                assert mail.run_doctor("postfix").describe("warning") == []
    finally:
        environment.unlink()
    with mail.change_postfix("-M", "smtp/inet=smtp inet n - n - - smtpd"):
        mail.run_doctor("postfix").expect("warning", "no mail from other hosts")


def test_role_addresses(mail: MailHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing postmaster is reported, and so is mail that stays in a local user's mailbox."""
    forward_file = mail.host.root / "forward"
    monkeypatch.setattr("mailraft.cluster.doctor.postmaster._ROOT_FORWARD_FILE", forward_file)
    mail.run_doctor("postmaster").expect("warning", f"alias set postmaster@{DOMAIN} ACCOUNT")
    main, _, _ = postfix_settings(HOST_NAME, [DOMAIN], lmtp="", maps="", sasl="", policy="")
    with mail.host.connect_as_admin() as client, mail.change_postfix("mydestination=$myhostname"):
        client.create_account("postmaster")
        try:
            mail.run_doctor("postmaster").expect("warning", f"root@{HOST_NAME}", "/etc/aliases")
            with mail.change_postfix(f"alias_maps={main['alias_maps']}"):
                assert len(mail.run_doctor("postmaster").describe("ok")) == 3
            forward_file.write_text("ops@example.net\n")
            mail.run_doctor("postmaster").expect("ok", f"root@{HOST_NAME}", "forwards the mail")
        finally:
            client.delete_account("postmaster")


def test_restrictions_that_skip_the_sending_limit(mail: MailHost) -> None:
    """An earlier permit, an override and a missing policy context each let mail pass uncounted."""
    name = "smtpd_end_of_data_restrictions"
    correct = Postfix(mail.etc).parameters[name]
    changes = (
        [f"{name}=permit_sasl_authenticated, {correct}"],
        [f"{name}={correct.replace('policy_context=sending_limit', '')}"],
        ["-P", f"127.0.0.1:{mail.postfix.submission_port}/inet/{name}="],
    )
    for change in changes:
        with mail.change_postfix(*change):
            mail.run_doctor("postfix").expect("warning", "sending limits do not apply")


def test_a_sending_limit_is_recommended(mail: MailHost) -> None:
    """A new cluster has no limit for SMTP, and the advice is the command that sets one."""
    mail.run_doctor("cluster").expect("warning", "stolen password", "send_recipients_per_hour=")


def test_a_misconfigured_postfix_gets_no_test_message(mail: MailHost) -> None:
    """A Postfix that would relay the message is bypassed, and the gateway is still tested."""
    with mail.change_postfix("virtual_mailbox_domains="):
        report = mail.run_doctor("delivery")
    report.expect("skipped", "LMTP is used directly")
    report.expect("ok", "returned the message")
    mail.assert_nothing_is_left()


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            "defer_transports=lmtp",
            "Postfix deferred the message: deferred transport",
        ),
        ("smtpd_data_restrictions=check_client_access static:HOLD", "remove the HOLD action"),
    ],
)
def test_a_stuck_message_is_explained_and_removed(mail: MailHost, change: str, text: str) -> None:
    """The reason why Postfix keeps the message is reported, and the queue is empty afterwards."""
    with mail.change_postfix(change, reload=True):
        mail.run_doctor("delivery").expect("failed", text)
        mail.assert_nothing_is_left()


def test_a_gateway_without_domains(mail: MailHost) -> None:
    """The test address is in a domain that Postfix delivers locally, never one that it relays."""
    path = mail.host.directory / "gateway.toml"
    changes = dict.fromkeys(("domains", "postfix_maps_address", "postfix_policy_address"))
    times = path.stat().st_atime, path.stat().st_mtime
    mail.host.write_settings("gateway", **changes)
    try:
        mail.run_doctor("delivery").expect("ok", "delivery SMTP", f"@{DOMAIN}: 2.0.0 Ok: queued")
        with mail.change_postfix("virtual_mailbox_domains=static:all"):
            mail.run_doctor("delivery").expect("skipped", "LMTP is used directly")
    finally:
        os.utime(mail.host.write_settings("gateway"), times)
    mail.assert_nothing_is_left()


def test_a_socket_outside_the_chroot(mail: MailHost, tmp_path: Path) -> None:
    """A Unix socket that is correct without a chroot is reported once the service runs in one."""
    host = InstalledHost(tmp_path)
    host.write_settings("gateway", lmtp_address="/run/mailraft/lmtp")
    options = ["--postfix-dir", mail.etc]
    with mail.change_postfix("virtual_transport=lmtp:unix:/run/mailraft/lmtp"):
        host.run_doctor("postfix", options=options).expect("ok", "virtual_transport")
        with mail.change_postfix("-F", "lmtp/unix/chroot=y"):
            report = host.run_doctor("postfix", options=options)
    report.expect("failed", "virtual_transport", "in a chroot")


def test_a_certificate_for_other_accounts(mail: MailHost) -> None:
    """A `doctor` certificate that may not create the account is reported with its fix."""
    mail.host.issue("doctor", Role.SERVICE, accounts=["other-*"])
    try:
        mail.run_doctor("delivery").expect("failed", "cannot create", "certs issue doctor")
    finally:
        mail.host.issue("doctor", Role.SERVICE, accounts=["mailraft-doctor-*"])


def test_changed_settings_need_a_restart(mail: MailHost) -> None:
    """A settings file that is newer than its process is a warning."""
    path = mail.host.directory / "gateway.toml"
    times = path.stat().st_atime, path.stat().st_mtime
    os.utime(path, (times[0], times[1] + 3_600))
    report = mail.run_doctor("processes")
    os.utime(path, times)
    report.expect("warning", "has changed since", "systemctl restart mailraft-gateway")


def test_a_stopped_gateway_and_postfix(mail: MailHost) -> None:
    """Postfix's lookups fail without a gateway. This test must be the last."""
    mail.host.children["gateway"].kill()
    subprocess.run([postfix_instance.SBIN / "postfix", "-c", mail.etc, "stop"], check=True)
    report = mail.run_doctor("ports", "postfix")
    report.expect("failed", "Postfix is not running", "systemctl restart postfix")
    report.expect("failed", "nothing listens", "systemctl start mailraft-gateway")
    report.expect("failed", "virtual_mailbox_maps: a lookup with postmap failed", "refused")

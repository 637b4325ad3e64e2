"""Tests of the monitor that logs and reports the certificates of a process."""

from __future__ import annotations

import datetime as dt
import time
from pathlib import Path

import pytest

from host_certificates import write_certificate
from mailraft.cluster.control import certificate_alarms as rules
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process.certificate_monitor import CertificateMonitor
from mailraft.gateway.common.tls import ServerCertificate
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials
from mailraft.wire.server import client_certificates
from mailraft.wire.server.access import Role
from mailraft.wire.server.client_certificates import PresentedCertificates
from mailraft.wire.server.revocation import CertificateId


async def test_an_expiry_is_logged_once_even_without_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A damaged file does not end the warning, but a renewal does."""
    authority.ensure(tmp_path, ())
    with monkeypatch.context() as patch:
        patch.setattr(authority, "BACKDATE", dt.timedelta(days=390))
        authority.issue(tmp_path, "gateway", Role.GATEWAY, lasts=dt.timedelta(days=7))
    mail = ServerCertificate(*write_certificate(tmp_path, "mail"))
    expiring = []

    async def send_report(_, certificates) -> None:
        assert [each.use for each in certificates] == [rules.CLUSTER, rules.AUTHORITY, rules.MAIL]
        expiring.append(len(rules.select_expiring(certificates, int(time.time() * 1000))))
        raise errors.NoLeaderError("no leader")

    credentials = [Credentials(tmp_path, "gateway")]
    monitor = CertificateMonitor(credentials, lambda: [mail], PresentedCertificates(), send_report)
    await monitor.run_round()
    (tmp_path / "gateway.pem").write_text("damaged")
    await monitor.run_round()
    authority.issue(tmp_path, "gateway", Role.GATEWAY)
    await monitor.run_round()
    assert expiring == [1, 1, 0]
    warning, damage = (each.message for each in caplog.records if each.levelname == "WARNING")
    assert warning.startswith("the cluster certificate gateway on ")
    assert damage.startswith("cannot read the certificate gateway")


async def test_many_clients_do_not_hide_an_expiring_one() -> None:
    """The table and the report are bounded, and the report begins with what needs a warning."""
    clients = PresentedCertificates()
    now_ms = int(time.time() * 1000)
    for number in range(2_000):
        left_ms = (1 if number == 1_000 else 300) * rules.DAY_MS
        clients.record(CertificateId(f"app-{number}", f"{number:x}", 0, "", now_ms + left_ms))
    assert len(clients.measure_unused_s()) == client_certificates.CERTIFICATES_MAX
    reported = []

    async def send_report(_, certificates) -> None:
        reported.extend(each.name for each in certificates)

    await CertificateMonitor([], tuple, clients, send_report).run_round()
    assert len(reported) == rules.CERTIFICATES_PER_REPORT_MAX
    assert reported[0] == "app-1000"

"""Tests of the alarms about certificates that are about to expire."""

from __future__ import annotations

import pytest

from mailraft.cluster.control import certificate_alarms as rules
from mailraft.cluster.control.certificate_alarms import AUTHORITY, CLIENT, CLUSTER, DAY_MS, MAIL
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors

NOW_MS = 1_800_000_000_000


def build(use, left_days: float, lifetime_days: float = 397, **values):
    """Return a certificate that has this many days left."""
    expiry_ms = NOW_MS + round(left_days * DAY_MS)
    start_ms = expiry_ms - round(lifetime_days * DAY_MS) - 3_600_000
    return admin_pb2.ReportedCertificate(
        **{"name": "app", **values}, use=use, start_time_ms=start_ms, expire_time_ms=expiry_ms
    )


def list_alarms(*certificates, revocations=()):
    """Return the alarms if each certificate is reported by another process."""
    reports = rules.CertificateReports()
    for number, each in enumerate(certificates):
        reports.record(str(number), [each])
    return list(reports.iter_alarms(revocations, NOW_MS))


@pytest.mark.parametrize(
    ("use", "suffix", "lifetime_days", "warning_days", "imminent_days"),
    [
        (AUTHORITY, "authority", 3_650, 180, 3),
        (CLUSTER, "cluster", 397, 30, 3),
        (CLUSTER, "cluster", 90, 22.5, 3),
        (MAIL, "mail", 90, 14, 3),
        (MAIL, "mail", 6, 1.5, 0.75),
        (CLIENT, "client", 397, 30, 3),
        (CLIENT, "client", 0.04, 0.01, 0.005),
    ],
)
def test_thresholds(use, suffix, lifetime_days, warning_days, imminent_days) -> None:
    """Each alarm begins at its fixed time, or at a fraction of a short lifetime."""
    early = f"certificate-expiring/{suffix}"
    both = [early, f"certificate-expiry-imminent/{suffix}"]
    for left_days, expected in (
        (warning_days * 1.01, []),
        (warning_days * 0.99, [early]),
        (imminent_days * 1.01, [early]),
        (imminent_days * 0.99, both),
        (-1, both),
    ):
        assert [each.id for each in list_alarms(build(use, left_days, lifetime_days))] == expected


@pytest.mark.parametrize(
    ("use", "left_days", "health"), [(CLUSTER, 20, "OK"), (MAIL, 1, "DEGRADED"), (CLIENT, 1, "OK")]
)
def test_only_an_imminent_outage_degrades_the_cluster(use, left_days, health) -> None:
    """A script that waits for a healthy cluster is not blocked for weeks."""
    alarms = list_alarms(build(use, left_days))
    assert alarms
    assert ClusterStatus(admin_pb2.GetClusterStatusResponse(alarms=alarms)).health == health


def test_a_client_certificate_matters_while_it_is_used() -> None:
    """A renewal at another server, a revocation and a long silence each end the alarm."""
    weekly = build(CLIENT, 20, serial="a1", unused_ms=7 * DAY_MS)
    renewed = build(CLIENT, 397)
    assert list_alarms(weekly)
    assert list_alarms(weekly, build(CLIENT, 397, name="other"))
    assert not list_alarms(weekly, renewed)
    assert list_alarms(build(CLIENT, 20), renewed), "one instance still has the old certificate"
    assert not list_alarms(weekly, revocations=[cluster_pb2.Revocation(serial="a1")])
    assert not list_alarms(build(CLIENT, 20, unused_ms=9 * DAY_MS))


def test_the_message_names_the_most_urgent_certificates_once() -> None:
    """The length of the alarm does not depend on the size of the cluster."""
    certificates = [build(CLUSTER, 28 - number, name=f"node-{number}") for number in range(12)]
    [alarm] = list_alarms(*certificates, *certificates)
    assert alarm.message.startswith(
        "the cluster certificate node-11 expires on 2027-02-01 at 08:00 UTC; "
    )
    assert alarm.message.endswith("node-2 expires on 2027-02-10 at 08:00 UTC; 2 more follow")


def test_a_report_is_replaced_or_expires() -> None:
    """Neither a renewed certificate nor a removed process keeps its alarm."""
    times_s = [0.0]
    reports = rules.CertificateReports(lambda: times_s[-1])
    reports.record("renewed", [build(MAIL, 10)])
    reports.record("removed", [build(CLUSTER, 10), build(99, 1)])
    times_s.append(rules.REPORT_INTERVAL_S * 2)
    reports.record("renewed", [build(MAIL, 90)])
    assert [each.id for each in reports.iter_alarms((), NOW_MS)] == ["certificate-expiring/cluster"]
    times_s.append(rules.REPORT_LIFETIME_S)
    assert not list(reports.iter_alarms((), NOW_MS))


@pytest.mark.parametrize(
    "certificates",
    [
        [build(MAIL, 1, name="a\x1b[2J")],
        [build(MAIL, 1, name="a" * 256)],
        [build(MAIL, -1e9)],
        [build(MAIL, 1)] * 129,
    ],
)
def test_bad_reports_are_refused(certificates) -> None:
    """No report can make the status of the cluster unreadable."""
    with pytest.raises(errors.BadFieldError):
        rules.CertificateReports().record("gateway", certificates)

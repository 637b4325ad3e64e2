"""Decides when a certificate is about to expire, and raises the alarms for the reported ones.

Only a process knows which certificates it has loaded and which its callers present. Each process
therefore repeats its report to the leader of the meta group, which keeps the reports in memory.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.v1.admin_pb2 import ReportedCertificate
from mailraft.wire import errors
from mailraft.wire.caches import BudgetedTtlCache
from mailraft.wire.server.revocation import CertificateId, RevocationList

EXPIRING_ALARM: Final = "certificate-expiring"
IMMINENT_ALARM: Final = "certificate-expiry-imminent"
DAY_MS: Final = 86_400_000
REPORT_INTERVAL_S: Final = 30.0
REPORT_LIFETIME_S: Final = 100.0
REPORTERS_MAX: Final = 1_024
CERTIFICATES_PER_REPORT_MAX: Final = 128
NAME_MAX_CHARS: Final = 255
_IMMINENT_MS: Final = 3 * DAY_MS
# mailraft and Let's Encrypt date a certificate back by this much, which is no part of its lifetime.
_BACKDATE_MS: Final = 3_600_000
# Automatic renewals happen when a third of the lifetime is left, so they come before the warning.
_WARNING_DIVISOR: Final = 4
_CLIENT_UNUSED_MAX_MS: Final = 8 * DAY_MS  # A weekly job keeps its alarm between its runs.
_REPLACED_UNUSED_MAX_MS: Final = 300_000
_NAMED_MAX: Final = 10
_REPORT_BYTES: Final = 4_096
_LATEST_MS: Final = 253_402_300_799_000  # X.509 has no time after the year 9999.

AUTHORITY: Final = admin_pb2.CERTIFICATE_USE_AUTHORITY
CLUSTER: Final = admin_pb2.CERTIFICATE_USE_CLUSTER
MAIL: Final = admin_pb2.CERTIFICATE_USE_MAIL
CLIENT: Final = admin_pb2.CERTIFICATE_USE_CLIENT


class _UseRule(NamedTuple):
    """The suffix of the alarm IDs, the noun in messages, and the longest warning period."""

    suffix: str
    noun: str
    warning_days: int


_RULES: Final = {
    AUTHORITY: _UseRule("authority", "the CA certificate", 180),
    CLUSTER: _UseRule("cluster", "the cluster certificate", 30),
    MAIL: _UseRule("mail", "the public certificate", 14),
    CLIENT: _UseRule("client", "the client certificate", 30),
}


def compute_warning_ms(certificate: ReportedCertificate) -> int:
    """Return how long before its expiry a certificate causes a warning."""
    lifetime_ms = certificate.expire_time_ms - certificate.start_time_ms
    if lifetime_ms > _BACKDATE_MS:
        lifetime_ms -= _BACKDATE_MS
    return min(_RULES[certificate.use].warning_days * DAY_MS, lifetime_ms // _WARNING_DIVISOR)


def is_expiring(certificate: ReportedCertificate, now_ms: int) -> bool:
    """Return whether a certificate has expired or is within its warning period."""
    return certificate.expire_time_ms - now_ms < compute_warning_ms(certificate)


def is_early_warning(alarm_id: str) -> bool:
    """Return whether an alarm concerns a certificate that does not yet endanger the cluster."""
    kind, _, suffix = alarm_id.partition("/")
    return kind == EXPIRING_ALARM or (kind == IMMINENT_ALARM and suffix == _RULES[CLIENT].suffix)


def describe_expiry(certificate: ReportedCertificate, now_ms: int) -> str:
    """Return a sentence that names a certificate and its expiry time."""
    verb = "expires" if certificate.expire_time_ms > now_ms else "has expired"
    moment = time.strftime("%Y-%m-%d at %H:%M UTC", time.gmtime(certificate.expire_time_ms // 1000))
    return f"{_RULES[certificate.use].noun} {certificate.name} {verb} on {moment}"


def select_expiring(
    certificates: Sequence[ReportedCertificate], now_ms: int
) -> list[ReportedCertificate]:
    """Return the certificates that need a warning, each once and the most urgent first."""
    latest_ms: dict[str, int] = {}
    for each in certificates:
        latest_ms[each.name] = max(latest_ms.get(each.name, 0), each.expire_time_ms)
    selected = {}
    for each in certificates:
        is_replaced = each.expire_time_ms < latest_ms[each.name]
        if is_expiring(each, now_ms) and _is_in_use(each, is_replaced=is_replaced):
            selected[each.expire_time_ms, each.use, each.name] = each
    return [selected[key] for key in sorted(selected)]


def _is_in_use(certificate: ReportedCertificate, *, is_replaced: bool) -> bool:
    # One instance of a service may still use the old certificate after another has the new one.
    limit_ms = _REPLACED_UNUSED_MAX_MS if is_replaced else _CLIENT_UNUSED_MAX_MS
    return certificate.unused_ms <= max(0, min(limit_ms, compute_warning_ms(certificate)))


class CertificateReports:
    """The latest report of each process."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._reports: BudgetedTtlCache[str, list[ReportedCertificate]] = BudgetedTtlCache(
            "certificate_reports",
            REPORTERS_MAX,
            REPORT_LIFETIME_S,
            _REPORT_BYTES,
            entries_min=REPORTERS_MAX,
            now=now_s,
        )

    def record(self, reporter: str, certificates: Sequence[ReportedCertificate]) -> None:
        """Replace the report of a process. Raises BadFieldError."""
        if len(certificates) > CERTIFICATES_PER_REPORT_MAX:
            raise errors.BadFieldError(
                f"certificates must have at most {CERTIFICATES_PER_REPORT_MAX} entries"
            )
        # A later release may report other uses.
        self._reports[reporter] = [_copy(each) for each in certificates if each.use in _RULES]

    def iter_alarms(
        self, revocations: Iterable[cluster_pb2.Revocation], now_ms: int
    ) -> Iterator[admin_pb2.Alarm]:
        """Yield the alarms for each use of certificates."""
        reported = [each for report in list(self._reports.values()) for each in report]
        revoked = RevocationList(revocations)
        expiring = [
            each for each in select_expiring(reported, now_ms) if not _is_revoked(each, revoked)
        ]
        for use, rule in _RULES.items():
            of_use = [each for each in expiring if each.use == use]
            imminent = [each for each in of_use if _is_imminent(each, now_ms)]
            # The first alarm stays, because its end would suggest a renewal.
            for kind, certificates in ((EXPIRING_ALARM, of_use), (IMMINENT_ALARM, imminent)):
                if certificates:
                    yield _build_alarm(f"{kind}/{rule.suffix}", certificates, now_ms)


def _copy(certificate: ReportedCertificate) -> ReportedCertificate:
    """Return a validated copy, which does not keep the whole request in memory."""
    for text in (certificate.name, certificate.serial):
        # The alarm is printed on terminals.
        if len(text) > NAME_MAX_CHARS or not text.isprintable():
            raise errors.BadFieldError(
                f"a name or a serial must have at most {NAME_MAX_CHARS} printable characters"
            )
    if not 0 <= certificate.expire_time_ms <= _LATEST_MS:
        raise errors.BadFieldError("expire_time_ms must be in the years from 1970 to 9999")
    certificate.DiscardUnknownFields()
    return ReportedCertificate.FromString(certificate.SerializeToString())


def _is_revoked(certificate: ReportedCertificate, revoked: RevocationList) -> bool:
    if certificate.use != CLIENT:
        return False
    return revoked.is_revoked(
        CertificateId(certificate.name, certificate.serial, certificate.start_time_ms)
    )


def _is_imminent(certificate: ReportedCertificate, now_ms: int) -> bool:
    limit_ms = min(_IMMINENT_MS, compute_warning_ms(certificate) // 2)
    return certificate.expire_time_ms - now_ms < limit_ms


def _build_alarm(
    alarm_id: str, certificates: Sequence[ReportedCertificate], now_ms: int
) -> admin_pb2.Alarm:
    message = "; ".join(describe_expiry(each, now_ms) for each in certificates[:_NAMED_MAX])
    if others := certificates[_NAMED_MAX:]:
        message += f"; {len(others)} more follow"
    return admin_pb2.Alarm(id=alarm_id, severity=admin_pb2.ALARM_SEVERITY_WARNING, message=message)

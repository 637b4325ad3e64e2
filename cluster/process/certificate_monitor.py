"""Logs the certificates of a process that are about to expire, and reports them for the alarms."""

from __future__ import annotations

import logging
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from cryptography import x509

from mailraft.cluster.control import certificate_alarms as rules
from mailraft.cluster.ops.certs.signatures import find_issuer
from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.v1.admin_pb2 import CertificateUse, ReportedCertificate
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, Credentials
from mailraft.wire.server.client_certificates import PresentedCertificates

if TYPE_CHECKING:
    from mailraft.gateway.common.tls import ServerCertificate

log = logging.getLogger(__name__)

LOG_INTERVAL_S: Final = 86_400.0
_FIRST_DELAY_S: Final = 5.0
_AUTHORITY_NAME: Final = "ca.pem"

SendReport = Callable[[str, Sequence[ReportedCertificate]], Awaitable[None]]


def read_cluster_certificates(credentials: Credentials) -> list[ReportedCertificate]:
    """Return the certificate of a process and its CA, in that order.

    Raises OSError, or ValueError if a file is damaged or the CA did not sign the certificate.
    """
    authorities, chain = (
        x509.load_pem_x509_certificates(path.read_bytes()) for path in credentials.paths()[:2]
    )
    # While the CA is being replaced, ca.pem also holds one that this process does not depend on.
    issuer = find_issuer(chain[-1], authorities)
    if issuer is None:
        raise ValueError(f"the certificate {credentials.name} was not signed by ca.pem")
    return [
        _summarize(rules.CLUSTER, f"{credentials.name} on {socket.gethostname()}", chain),
        _summarize(rules.AUTHORITY, _AUTHORITY_NAME, [issuer]),
    ]


def summarize_mail_certificate(certificate: ServerCertificate) -> ReportedCertificate:
    """Return the summary of a certificate for mail clients or browsers, as it was loaded."""
    name = f"{certificate.path} on {socket.gethostname()}"
    return _summarize(rules.MAIL, name, [certificate.leaf])


def _summarize(
    use: CertificateUse.ValueType, name: str, chain: Sequence[x509.Certificate]
) -> ReportedCertificate:
    first = min(chain, key=lambda each: each.not_valid_after_utc)
    return ReportedCertificate(
        use=use,
        name=_to_printable(name),
        start_time_ms=int(first.not_valid_before_utc.timestamp()) * 1000,
        expire_time_ms=int(first.not_valid_after_utc.timestamp()) * 1000,
    )


def _to_printable(name: str) -> str:
    return (name if name.isprintable() else ascii(name))[-rules.NAME_MAX_CHARS :]


class CertificateMonitor:
    """Watches the certificates that one process presents, and those that its clients present."""

    def __init__(
        self,
        credentials: Sequence[AnyCredentials],
        list_mail_certificates: Callable[[], Sequence[ServerCertificate]],
        clients: PresentedCertificates,
        send_report: SendReport,
    ) -> None:
        self._credentials = [each for each in credentials if isinstance(each, Credentials)]
        self._list_mail_certificates = list_mail_certificates
        self._clients = clients
        self._send_report = send_report
        self._reporter_id = secrets.token_hex(8)
        self._own: dict[Credentials, list[ReportedCertificate]] = {}
        self._logged_s: dict[str, float] = {}

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "certificate expiry",
            self.run_round,
            interval_s=rules.REPORT_INTERVAL_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=_FIRST_DELAY_S,
        )

    async def run_round(self) -> None:
        """Log and report the certificates."""
        problems = await run_in_thread(self._read_files)
        certificates = self._list_certificates()
        now_ms = time.time_ns() // 1_000_000
        expiring = rules.select_expiring(certificates, now_ms)
        self._log_daily([*problems, *(rules.describe_expiry(each, now_ms) for each in expiring)])
        if not certificates:
            return
        try:
            await self._send_report(self._reporter_id, certificates)
        except errors.MailraftError as error:
            # An outage has its own alarms, and a leader of an earlier release takes no reports.
            log.debug("cannot report the certificates: %s", error)

    def _read_files(self) -> list[str]:
        """Read the files of the cluster certificates, and return the problems with them."""
        problems = []
        for each in self._credentials:
            try:
                self._own[each] = read_cluster_certificates(each)
            except (OSError, ValueError) as error:  # The previous files are still in use.
                problems.append(f"cannot read the certificate {each.name}: {error}")
        return problems

    def _list_certificates(self) -> list[ReportedCertificate]:
        own = [each for certificates in self._own.values() for each in certificates]
        own += map(summarize_mail_certificate, self._list_mail_certificates())
        clients = [
            ReportedCertificate(
                use=rules.CLIENT,
                name=_to_printable(certificate.name),
                serial=certificate.serial,
                start_time_ms=certificate.not_before_ms,
                expire_time_ms=certificate.not_after_ms,
                unused_ms=int(unused_s * 1000),
            )
            for certificate, unused_s in self._clients.measure_unused_s().items()
        ]
        # If they do not all fit, those that need a warning come first, and then the latest used.
        now_ms = time.time_ns() // 1_000_000
        certificates = [*own, *sorted(clients, key=lambda each: each.unused_ms)]
        urgent = {id(each) for each in rules.select_expiring(certificates, now_ms)}
        certificates.sort(key=lambda each: id(each) not in urgent)
        return certificates[: rules.CERTIFICATES_PER_REPORT_MAX]

    def _log_daily(self, warnings: Sequence[str]) -> None:
        now_s = time.monotonic()
        self._logged_s = {
            text: logged_s
            for text, logged_s in self._logged_s.items()
            if now_s - logged_s < LOG_INTERVAL_S
        }
        for text in warnings:
            if text not in self._logged_s:
                log.warning("%s", text)
                self._logged_s[text] = now_s

"""Remembers the certificates that clients have presented, so that their expiry can be announced."""

from __future__ import annotations

import time
from typing import Final

from mailraft.wire.server.revocation import CertificateId

CERTIFICATES_MAX: Final = 1_024


class PresentedCertificates:
    """The time at which each certificate was last used. Every call updates it, so that is cheap."""

    def __init__(self) -> None:
        self._used_s: dict[CertificateId, float] = {}

    def record(self, certificate: CertificateId) -> None:
        """Note a call. If the table is full, the certificate that was unused for longest goes."""
        used_s = self._used_s
        is_known = used_s.pop(certificate, None) is not None
        if not is_known and len(used_s) >= CERTIFICATES_MAX:
            del used_s[next(iter(used_s))]
        used_s[certificate] = time.monotonic()

    def measure_unused_s(self) -> dict[CertificateId, float]:
        """Return the time since the last call of each certificate."""
        now_s = time.monotonic()
        return {certificate: now_s - used_s for certificate, used_s in self._used_s.items()}


presented_certificates: Final = PresentedCertificates()

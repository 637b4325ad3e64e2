"""The gateway's settings for the certificates that mail clients see."""

from __future__ import annotations

from pathlib import Path
from typing import Self

from pydantic import model_validator

from mailraft.cluster.process.settings.process import ProcessSettings


class TlsSettings(ProcessSettings):
    """The settings for the certificates that mail clients see."""

    tls_certificate: Path | None = None
    """File with the certificate chain that is presented to mail clients.

    It is reloaded when the file changes.
    """
    tls_key: Path | None = None
    """File with the private key for `tls_certificate`."""

    @model_validator(mode="after")
    def _certificate_needs_key(self) -> Self:
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_key: must be set together with tls_certificate")
        return self

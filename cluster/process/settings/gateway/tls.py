"""The gateway's settings for the certificates that mail clients see."""

from __future__ import annotations

from pathlib import Path
from typing import Self

from pydantic import Field, model_validator

from mailraft.cluster.process.settings.fields import SettingsTable
from mailraft.cluster.process.settings.process import ProcessSettings


class CertificateFiles(SettingsTable):
    """A certificate for mail clients that ask for one of its host names."""

    certificate: Path
    """File with the certificate chain."""
    key: Path
    """File with the private key."""


class TlsSettings(ProcessSettings):
    """The settings for the certificates that mail clients see."""

    tls_certificate: Path | None = None
    """File with the certificate chain that is presented to mail clients or browsers.

    It is reloaded when the file changes.
    """
    tls_key: Path | None = None
    """File with the private key for `tls_certificate`."""
    tls_certificates: list[CertificateFiles] = Field(default_factory=list)
    """Further certificates, as `{ certificate = "FILE", key = "FILE" }`.

    A client receives the one that covers the host name it asks for (SNI), or else
    `tls_certificate`. They are reloaded when their files change.
    """

    @model_validator(mode="after")
    def _certificate_needs_key(self) -> Self:
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_key: must be set together with tls_certificate")
        if self.tls_certificates and self.tls_certificate is None:
            raise ValueError("tls_certificate: required as the default if tls_certificates is set")
        return self

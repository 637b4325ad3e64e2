"""Builds the parts that a gateway and a web process have in common."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings.gateway.mail_log import MailLogSettings
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.gateway.common.tls import CertificateLoadError, ServerTls
from mailraft.wire.server.call_stats import pseudonymize


def load_server_tls(settings: TlsSettings) -> ServerTls | None:
    """Load the TLS certificates for clients, or return None if none is configured.

    Raises SettingsError if a certificate or key cannot be loaded.
    """
    if settings.tls_certificate is None or settings.tls_key is None:
        return None
    others = [(each.certificate, each.key) for each in settings.tls_certificates]
    try:
        return ServerTls(settings.tls_certificate, settings.tls_key, others)
    except CertificateLoadError as error:
        is_default = error.path == settings.tls_certificate
        setting = "tls_certificate" if is_default else "tls_certificates"
        raise SettingsError(f"bad setting {setting}: {error}") from error


def choose_pseudonyms(settings: MailLogSettings, log_key: bytes) -> Callable[[str], str] | None:
    """Return the function that replaces names in the log, or None if they are logged."""
    return None if settings.log_addresses else partial(pseudonymize, key=log_key)

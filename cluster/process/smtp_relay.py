"""Builds the SMTP relay of a gateway from its settings."""

from __future__ import annotations

from mailraft.cluster.process.login_backends import load_authorities
from mailraft.cluster.process.settings.fields import read_secret
from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
from mailraft.gateway.outgoing.smtp import SmtpRelay


def load_smtp_relay(settings: SmtpRelaySettings) -> SmtpRelay | None:
    """Return the relay, or None if there is none. Raises SettingsError for an unusable file."""
    if not settings.smtp_relay:
        return None
    password = ""
    if settings.smtp_relay_password_file is not None:
        password = read_secret("smtp_relay_password_file", settings.smtp_relay_password_file)
    return SmtpRelay(
        settings.smtp_relay,
        starttls=settings.smtp_relay_starttls,
        implicit_tls=settings.smtp_relay_implicit_tls,
        verp=settings.smtp_relay_verp,
        concurrency=settings.smtp_relay_concurrency,
        messages_per_s=settings.smtp_relay_messages_per_s,
        messages_per_connection=settings.smtp_relay_messages_per_connection,
        authorities=load_authorities("smtp_relay_ca_file", settings.smtp_relay_ca_file),
        username=settings.smtp_relay_username,
        password=password,
    )

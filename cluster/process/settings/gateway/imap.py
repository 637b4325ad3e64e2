"""The gateway's settings for IMAP."""

from __future__ import annotations

from typing import Self

from pydantic import Field, model_validator

from mailraft.cluster.process.settings.fields import ListenerAddress, Size, is_local_listener
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.gateway.imap.settings import ImapOptions

_DEFAULTS = ImapOptions()


class ImapServerSettings(TlsSettings):
    """The settings for IMAP."""

    imap_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve IMAP with STARTTLS; disabled if empty.

    `[::]:143` listens on all IPv6 and IPv4 addresses.
    """
    imaps_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve IMAP with implicit TLS; disabled if empty."""
    imap_cache_bytes: Size = Field(default=_DEFAULTS.cache_bytes, ge=0)
    """Size of the cache for flags, envelopes and other metadata of recently read mailboxes, in
    bytes. One mailbox may use up to half of it.
    """
    imap_connections_max: int = Field(default=_DEFAULTS.connections_max, ge=1, le=10_000)
    """Maximum number of IMAP connections; further ones receive an error and are closed.

    To serve more, run more gateways. Connections from mail servers are limited by
    `connections_max`.
    """
    imap_connections_per_user_max: int = Field(default=_DEFAULTS.connections_per_user_max, ge=0)
    """Maximum number of IMAP connections per account to this gateway; 0 means no limit."""
    imap_connections_per_address_max: int = Field(
        default=_DEFAULTS.connections_per_address_max, ge=0
    )
    """Maximum number of IMAP connections per client IP address to this gateway; 0 means no limit.

    All users of a webmail server share its address.
    """
    default_mailboxes: bool = _DEFAULTS.default_mailboxes
    """Create and subscribe Sent, Drafts, Trash, Junk and Archive at an account's first login over
    IMAP, JMAP or the API, or earlier if a Sieve script or an address extension applies to a
    delivery."""

    @model_validator(mode="after")
    def _imap_passwords_need_tls(self) -> Self:
        if self.tls_certificate is None and self.imaps_address:
            raise ValueError("tls_certificate: required if imaps_address is set")
        if self.tls_certificate is None and not self.plain_login:
            raise ValueError("tls_certificate: required unless imap_address is a loopback address")
        return self

    @property
    def plain_login(self) -> bool:
        """Whether IMAP logins without TLS are allowed, which requires a listener that is local to
        this host.
        """
        return is_local_listener(self.imap_address)

    def build_imap_options(self) -> ImapOptions:
        """Return the options of the IMAP server."""
        return ImapOptions(
            address=self.imap_address,
            tls_address=self.imaps_address,
            plain_login=self.plain_login,
            cache_bytes=self.imap_cache_bytes,
            default_mailboxes=self.default_mailboxes,
            connections_max=self.imap_connections_max,
            connections_per_user_max=self.imap_connections_per_user_max,
            connections_per_address_max=self.imap_connections_per_address_max,
        )

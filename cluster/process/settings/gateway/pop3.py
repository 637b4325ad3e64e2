"""The gateway's settings for POP3."""

from __future__ import annotations

from typing import Self

from pydantic import Field, field_validator, model_validator

from mailraft.accounts.uidls.uidl_format import UidlFormat
from mailraft.cluster.process.settings.fields import ListenerAddress, Size, is_local_listener
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.gateway.pop3.settings import Pop3Options

_DEFAULTS = Pop3Options()


class Pop3Settings(TlsSettings):
    """The settings for POP3."""

    pop3_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve POP3 with STLS; disabled if empty.

    The standard port is 110. Logins need TLS unless the address is local to this host.
    """
    pop3s_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve POP3 with implicit TLS; disabled if empty.

    The standard port is 995.
    """
    pop3_uidl_format: str = _DEFAULTS.uidl_format
    """Format of POP3 UIDLs, as in Dovecot. It must contain `%u` and `%v`.

    It must be the same on all gateways. After a change, clients retrieve their mail again.
    """
    pop3_no_flag_updates: bool = _DEFAULTS.no_flag_updates
    """Do not mark the messages that POP3 clients retrieve as seen."""
    pop3_cache_bytes: Size = Field(default=_DEFAULTS.cache_bytes, ge=0)
    """Size of the cache for the sizes and UIDLs of recently listed inboxes, in bytes.

    A message takes 8 bytes, and more if it has a saved UIDL.
    """
    pop3_connections_max: int = Field(default=_DEFAULTS.connections_max, ge=1)
    """Maximum number of POP3 connections, each of which may hold a few MiB of a message."""
    pop3_connections_per_user_max: int = Field(default=_DEFAULTS.connections_per_user_max, ge=0)
    """Maximum number of POP3 connections per account to this gateway; 0 means no limit."""
    pop3_connections_per_address_max: int = Field(
        default=_DEFAULTS.connections_per_address_max, ge=0
    )
    """Maximum number of POP3 connections per client IP address to this gateway; 0 means no
    limit.
    """

    @field_validator("pop3_uidl_format")
    @classmethod
    def _uidls_are_unique(cls, template: str) -> str:
        UidlFormat(template).check_for_new_mail()
        return template

    @model_validator(mode="after")
    def _pop3_passwords_need_tls(self) -> Self:
        if self.tls_certificate is None and self.pop3s_address:
            raise ValueError("tls_certificate: required if pop3s_address is set")
        if self.tls_certificate is None and not is_local_listener(self.pop3_address):
            raise ValueError("tls_certificate: required unless pop3_address is a loopback address")
        return self

    def build_pop3_options(self) -> Pop3Options:
        """Return the options of the POP3 server."""
        return Pop3Options(
            address=self.pop3_address,
            tls_address=self.pop3s_address,
            plain_login=is_local_listener(self.pop3_address),
            uidl_format=self.pop3_uidl_format,
            no_flag_updates=self.pop3_no_flag_updates,
            cache_bytes=self.pop3_cache_bytes,
            connections_max=self.pop3_connections_max,
            connections_per_user_max=self.pop3_connections_per_user_max,
            connections_per_address_max=self.pop3_connections_per_address_max,
        )

"""The gateway's settings for ManageSieve."""

from __future__ import annotations

from typing import Self

from pydantic import Field, model_validator

from mailraft.cluster.process.settings.fields import ListenerAddress, is_local_listener
from mailraft.cluster.process.settings.gateway.tls import TlsSettings
from mailraft.gateway.managesieve.settings import ManageSieveOptions

_DEFAULTS = ManageSieveOptions()


class ManageSieveSettings(TlsSettings):
    """The settings for ManageSieve."""

    managesieve_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve ManageSieve with STARTTLS; disabled if empty.

    The standard port is 4190. Logins need TLS unless the address is local to this host.
    """
    managesieve_connections_max: int = Field(default=_DEFAULTS.connections_max, ge=1)
    """Maximum number of ManageSieve connections, each of which may hold a script in memory."""
    managesieve_connections_per_user_max: int = Field(
        default=_DEFAULTS.connections_per_user_max, ge=0
    )
    """Maximum number of ManageSieve connections per account to this gateway; 0 means no limit."""
    managesieve_connections_per_address_max: int = Field(
        default=_DEFAULTS.connections_per_address_max, ge=0
    )
    """Maximum number of ManageSieve connections per client IP address to this gateway; 0 means no
    limit.
    """

    @model_validator(mode="after")
    def _managesieve_passwords_need_tls(self) -> Self:
        if self.tls_certificate is None and not self.managesieve_plain_login:
            raise ValueError(
                "tls_certificate: required unless managesieve_address is a loopback address"
            )
        return self

    @property
    def managesieve_plain_login(self) -> bool:
        """Whether ManageSieve logins without TLS are allowed, under the same condition."""
        return is_local_listener(self.managesieve_address)

    def build_managesieve_options(self) -> ManageSieveOptions:
        """Return the options of the ManageSieve server."""
        return ManageSieveOptions(
            address=self.managesieve_address,
            plain_login=self.managesieve_plain_login,
            connections_max=self.managesieve_connections_max,
            connections_per_user_max=self.managesieve_connections_per_user_max,
            connections_per_address_max=self.managesieve_connections_per_address_max,
        )

"""The gateway's settings for deliveries from Postfix and its lookups."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import BeforeValidator, Field, model_validator

from mailraft.cluster import quantities
from mailraft.cluster.process.settings.fields import (
    ListenerAddress,
    is_local_listener,
    require_pattern,
)
from mailraft.cluster.process.settings.gateway.addresses import AddressSettings

_GRACE_MAX_BYTES = 2**40  # No delivery is this large, and the value must fit into a request.
_OverQuotaAction = Annotated[
    str,
    require_pattern(
        r"[ -~]+", "must be one line of printable ASCII, such as '552 5.2.2 Mailbox is full'"
    ),
]


def parse_quota_grace(text: str) -> tuple[int, int]:
    """Return the size in bytes and the percentage of a grace, of which at least one is 0."""
    number = text.rstrip("% ")  # Dovecot's configuration files escape the sign as %%.
    try:
        if "%" not in text:
            return min(quantities.parse_size(text), _GRACE_MAX_BYTES), 0
        if number.isascii() and number.isdecimal() and int(number) <= 100:
            return 0, int(number)
    except ValueError:
        pass
    raise ValueError("must be a whole percentage up to 100%, a size such as 10M, or 0")


def _validate_quota_grace(value: object) -> str:
    parse_quota_grace(str(value))
    return str(value)


class PostfixSettings(AddressSettings):
    """The settings for deliveries from Postfix and its lookups."""

    lmtp_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to accept LMTP deliveries; disabled if empty.

    There is no TLS or authentication, so anyone who can connect can deliver mail.
    """
    postfix_maps_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to answer Postfix address lookups (`socketmap`);
    disabled if empty.
    """
    postfix_sasl_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to authenticate users for Postfix (`smtpd_sasl_type =
    dovecot`); disabled if empty.
    """
    postfix_policy_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to answer Postfix's checks of quotas and sending
    limits (`check_policy_service`); disabled if empty.
    """
    over_quota_action: _OverQuotaAction = "552 5.2.2 Mailbox is full"
    """The access(5) action that Postfix receives for a full mailbox.

    With `452 4.2.2 Mailbox is full`, the sending server tries again later.
    """
    quota_grace: Annotated[str, BeforeValidator(_validate_quota_grace)] = "10%"
    """How far a delivery may exceed the storage quota of an account that is still below it, as a
    percentage of the quota or as a size such as `10M`; disabled if 0.
    """
    quota_warning_percentages: list[Annotated[int, Field(ge=10, le=99)]] = Field(default=[80, 95])
    """Percentages of the quota at which a user receives a warning; disabled if empty."""
    publish_address_settings: bool = False
    """Whether the gateway stores its address settings in the cluster when it starts.

    Commands then use its `domains`, `recipient_delimiter` and `share_across_domains` without any
    option. Other gateways and web processes are not affected.
    """

    def list_postfix_warnings(self) -> list[str]:
        """Return warnings about settings that are unsafe unless the network is protected."""
        if is_local_listener(self.postfix_sasl_address):
            return []
        warning = (
            f"postfix_sasl_address {self.postfix_sasl_address} is not a loopback address, but "
            "passwords reach it without TLS, and it trusts the client address that any caller "
            "reports: use a loopback address or a Unix socket, or allow only Postfix to connect "
            "over a protected network"
        )
        return [warning]

    @model_validator(mode="after")
    def _lookups_need_domains(self) -> Self:
        # Postfix also looks up the recipients of outgoing mail. Without a list of domains, info@ at
        # any domain would match the local alias info.
        for name in ("postfix_maps_address", "postfix_policy_address"):
            if getattr(self, name) and not self.domains:
                raise ValueError(f"domains: required if {name} is set")
        return self

"""The gateway's setting for the mail about alarms."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import AfterValidator, model_validator

from mailraft.cluster.process.settings.fields import MailAddress
from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings


def _require_ascii(address: str) -> str:
    if not address.isascii():
        raise ValueError("must be an ASCII address, which every relay accepts")
    return address


AlarmAddress = Annotated[MailAddress, AfterValidator(_require_ascii)]


class AlarmMailSettings(SmtpRelaySettings):
    """Where a gateway mails the alarms of the cluster."""

    alarm_address: AlarmAddress = ""
    """The address that gets a mail through `smtp_relay` when an alarm begins, lasts or ends.

    Choose one outside the cluster, and give all gateways the same. A gateway remembers what it has
    mailed in the directory alarm-mail next to its `audit_file`.
    """

    @model_validator(mode="after")
    def _require_relay(self) -> Self:
        if self.alarm_address and not self.smtp_relay:
            raise ValueError("smtp_relay: required if alarm_address is set")
        return self

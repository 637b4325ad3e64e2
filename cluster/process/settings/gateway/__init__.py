"""The settings of a gateway, with one module per feature.

A feature contributes either a base class of GatewaySettings or a field that is a SettingsTable.
"""

from __future__ import annotations

from mailraft.cluster.process.settings.fields import is_local_listener
from mailraft.cluster.process.settings.gateway.alarm_mail import AlarmMailSettings
from mailraft.cluster.process.settings.gateway.general import GeneralSettings
from mailraft.cluster.process.settings.gateway.grpc import GrpcSettings
from mailraft.cluster.process.settings.gateway.imap import ImapServerSettings
from mailraft.cluster.process.settings.gateway.jmap import JmapSettings
from mailraft.cluster.process.settings.gateway.listeners import ListenerSettings
from mailraft.cluster.process.settings.gateway.logins import LoginSettings
from mailraft.cluster.process.settings.gateway.mail_log import MailLogSettings
from mailraft.cluster.process.settings.gateway.managesieve import ManageSieveSettings
from mailraft.cluster.process.settings.gateway.pop3 import Pop3Settings
from mailraft.cluster.process.settings.gateway.postfix import PostfixSettings
from mailraft.cluster.process.settings.gateway.rspamd import RspamdSettings
from mailraft.cluster.process.settings.gateway.sieve import FilteringSettings


# The documentation lists the settings in the reverse order of the base classes.
class GatewaySettings(
    GrpcSettings,
    LoginSettings,
    MailLogSettings,
    JmapSettings,
    ListenerSettings,
    RspamdSettings,
    AlarmMailSettings,
    FilteringSettings,
    ManageSieveSettings,
    Pop3Settings,
    ImapServerSettings,
    PostfixSettings,
    GeneralSettings,
):
    """The settings of a gateway, which serves IMAP to mail clients and LMTP to mail servers."""

    def list_warnings(self) -> list[str]:
        """Return a warning for each combination of settings that is valid but unsafe."""
        warnings = self.list_postfix_warnings()
        for_mail_clients = (
            self.imap_address,
            self.imaps_address,
            self.pop3_address,
            self.pop3s_address,
            self.managesieve_address,
            self.jmap_address,
            self.jmaps_address,
        )
        if self.grpc_address and not all(map(is_local_listener, for_mail_clients)):
            warnings.append(
                "grpc_address gives a process that mail clients can reach a key that can take "
                "over any account: run the gRPC listener in a gateway process of its own"
            )
        return warnings

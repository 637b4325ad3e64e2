"""The settings of a gateway, with one module per feature.

A feature contributes either a base class of GatewaySettings or a field that is a SettingsTable.
"""

from __future__ import annotations

from mailraft.cluster.process.settings.gateway.general import GeneralSettings
from mailraft.cluster.process.settings.gateway.imap import ImapServerSettings
from mailraft.cluster.process.settings.gateway.listeners import ListenerSettings
from mailraft.cluster.process.settings.gateway.logins import LoginSettings
from mailraft.cluster.process.settings.gateway.mail_log import MailLogSettings
from mailraft.cluster.process.settings.gateway.managesieve import ManageSieveSettings
from mailraft.cluster.process.settings.gateway.pop3 import Pop3Settings
from mailraft.cluster.process.settings.gateway.postfix import PostfixSettings
from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
from mailraft.cluster.process.settings.gateway.rspamd import RspamdSettings
from mailraft.cluster.process.settings.gateway.sieve import FilteringSettings


# The documentation lists the settings in the reverse order of the base classes.
class GatewaySettings(
    LoginSettings,
    MailLogSettings,
    ListenerSettings,
    RspamdSettings,
    SmtpRelaySettings,
    FilteringSettings,
    ManageSieveSettings,
    Pop3Settings,
    ImapServerSettings,
    PostfixSettings,
    GeneralSettings,
):
    """The settings of a gateway, which serves IMAP to mail clients and LMTP to mail servers."""

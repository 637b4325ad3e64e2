"""The gateway's settings for the log lines of deliveries and logins."""

from __future__ import annotations

from mailraft.cluster.process.settings.process import ProcessSettings


class MailLogSettings(ProcessSettings):
    """The settings for the mail log."""

    log_addresses: bool = False
    """Write account names, mail addresses and Message-IDs to the log.

    If false, each is replaced by its hash under `log_key_file`. The IP addresses of clients are
    always logged.
    """

"""Converts the settings of a gateway into the configuration of the Sieve extensions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.sieve import DEFAULT_LIMITS, Limits, Settings
from mailraft.sieve.scanners import DEFAULT_SPAM_SCANNERS, DEFAULT_VIRUS_SCANNERS, Scanner


def build_sieve_limits(settings: GatewaySettings) -> Limits:
    """Return the limits of scripts. Each additional redirect raises the limit of actions."""
    additional = max(settings.sieve_redirects_max - DEFAULT_LIMITS.max_redirects, 0)
    return Limits(
        max_redirects=settings.sieve_redirects_max,
        max_notifications=settings.sieve_notifications_max,
        max_actions=DEFAULT_LIMITS.max_actions + additional,
    )


def build_sieve_settings(settings: GatewaySettings) -> Settings:
    """Return the configuration of the extensions. Raises SettingsError if it is not valid."""
    spam_scanners = _build_scanners(
        "sieve_spamtest",
        settings.sieve_spamtest_status_header,
        settings.sieve_spamtest_text_values,
        settings.sieve_spamtest_status_type,
        settings.sieve_spamtest_max_value,
        settings.sieve_spamtest_max_header,
    )
    virus_scanners = _build_scanners(
        "sieve_virustest",
        settings.sieve_virustest_status_header,
        settings.sieve_virustest_text_values,
        "text",
    )
    if settings.sieve_vacation_min_period_s > settings.sieve_vacation_max_period_s:
        raise SettingsError(
            "bad setting sieve_vacation_min_period_s: must not exceed sieve_vacation_max_period_s"
        )
    return Settings(
        recipient_delimiter=settings.recipient_delimiter,
        vacation_min_period_s=settings.sieve_vacation_min_period_s,
        vacation_max_period_s=settings.sieve_vacation_max_period_s,
        editheader_forbid_add=tuple(settings.sieve_editheader_forbid_add),
        editheader_forbid_delete=tuple(settings.sieve_editheader_forbid_delete),
        spam_scanners=spam_scanners or DEFAULT_SPAM_SCANNERS,
        virus_scanners=virus_scanners or DEFAULT_VIRUS_SCANNERS,
    )


def _build_scanners(
    prefix: str,
    status_header: str,
    texts: Sequence[str],
    status_type: Literal["score", "strlen", "text"],
    max_value: float = 0.0,
    max_header: str = "",
) -> tuple[Scanner, ...]:
    """Return the scanner that the settings with this prefix describe, if they describe one."""
    if not status_header:
        if texts or max_value or max_header:
            raise SettingsError(
                f"bad setting {prefix}_status_header: required if another {prefix} setting is set"
            )
        return ()
    text_values = {text: result for result, text in enumerate(texts, start=1) if text}
    try:
        return (Scanner(status_header, status_type, max_value, max_header, text_values),)
    except ValueError as error:
        raise SettingsError(f"bad settings {prefix}_*: {error}") from error

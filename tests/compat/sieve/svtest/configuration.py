"""Translates the Pigeonhole settings that the test suite changes into those of mailraft."""

from __future__ import annotations

from dataclasses import replace

from mailraft.gateway.outgoing.mail import OutgoingPolicy
from mailraft.sieve import DEFAULT_LIMITS, Limits, Settings
from mailraft.sieve.scanners import Scanner

_LIMITS = {
    "sieve_variables_max_variable_size": "max_variable_bytes",
    "sieve_variables_max_value_size": "max_variable_bytes",
    "sieve_notify_max_notifications": "max_notifications",
    "sieve_editheader_max_header_size": "max_added_value_bytes",
    "sieve_include_max_includes": "max_includes",
    "sieve_include_max_nesting_depth": "max_include_depth",
}


class Configuration:
    """The settings of one .svtest file. Those that mailraft lacks have no effect."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}

    def set(self, name: str, value: str) -> None:
        """Change a setting."""
        self._values[name] = value.strip()

    def unset(self, name: str) -> None:
        """Restore the default of a setting."""
        self._values.pop(name, None)

    def list_user_addresses(self) -> list[str]:
        """Return the primary address of the user, if one is configured."""
        return self._values.get("sieve_user_email", "").split()

    def build_limits(self) -> Limits:
        """Return the limits of the interpreter."""
        values = self._values
        changes = {field: int(values[name]) for name, field in _LIMITS.items() if name in values}
        return replace(DEFAULT_LIMITS, **changes)

    def build_settings(self) -> Settings:
        """Return the settings of the interpreter."""
        return Settings(
            recipient_delimiter=self._values.get("recipient_delimiter", "+"),
            editheader_forbid_add=self._list_protected_fields("forbid_add"),
            editheader_forbid_delete=self._list_protected_fields("forbid_delete"),
            spam_scanners=self._build_scanners("sieve_spamtest"),
            virus_scanners=self._build_scanners("sieve_virustest"),
        )

    def build_policy(self) -> OutgoingPolicy:
        """Return the policy for outgoing mail."""
        get = self._values.get
        sender = get("sieve_redirect_envelope_from", "sender")
        if sender == "user_email":  # In mailraft, "recipient" means the primary address.
            sender = "recipient"
        return OutgoingPolicy(
            "mail.example.org",
            redirect_sender=sender if sender == "<>" else sender.strip("<>"),
            vacation_from_recipient=get("sieve_vacation_send_from_recipient") == "yes",
            vacation_check_recipient=get("sieve_vacation_check_recipient") != "no",
            vacation_to_header_ignore_envelope=(
                get("sieve_vacation_to_header_ignore_envelope") == "yes"
            ),
        )

    def _list_protected_fields(self, rule: str) -> tuple[str, ...]:
        names = self._values.get("sieve_editheader_header", "").split()
        return tuple(
            name for name in names if f"sieve_editheader_header/{name}/{rule}" in self._values
        )

    def _build_scanners(self, prefix: str) -> tuple[Scanner, ...]:
        values = {
            name.removeprefix(f"{prefix}_"): value
            for name, value in self._values.items()
            if name.startswith(prefix)
        }
        if "status_header" not in values:
            return ()
        texts = {text: int(name.partition("/")[2]) for name, text in values.items() if "/" in name}
        scanner = Scanner(
            values["status_header"],
            values.get("status_type", "score"),
            float(values.get("score_max_value", 0)),
            values.get("score_max_header", ""),
            texts,
        )
        return (scanner,)

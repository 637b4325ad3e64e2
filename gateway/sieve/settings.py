"""The settings with which an administrator configures the Sieve extensions."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Settings:
    """The configuration of the extensions. Scripts read it at run time only."""

    # Each of these characters separates the user from the detail of a local part (RFC 5233).
    recipient_delimiter: str = "+"

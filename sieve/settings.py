"""The settings with which an administrator configures the Sieve extensions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from mailraft.sieve.scanners import DEFAULT_SPAM_SCANNERS, DEFAULT_VIRUS_SCANNERS, Scanner

_DAY_S: Final = 86_400


@dataclass(frozen=True, slots=True)
class Settings:
    """The configuration of the extensions. Scripts read it at run time only."""

    # Each of these characters separates the user from the detail of a local part (RFC 5233).
    recipient_delimiter: str = "+"

    # The period between two replies to one sender. A script's period is clamped to the limits.
    vacation_default_period_s: int = 7 * _DAY_S
    vacation_min_period_s: int = 60
    vacation_max_period_s: int = 60 * _DAY_S

    # How long the `duplicate` test remembers a message.
    duplicate_default_period_s: int = _DAY_S // 2
    duplicate_max_period_s: int = 7 * _DAY_S

    # The names of further header fields that scripts cannot add or delete (RFC 5293 section 6).
    editheader_forbid_add: tuple[str, ...] = ()
    editheader_forbid_delete: tuple[str, ...] = ()

    # The sources of the results of `spamtest` and `virustest`. The highest result counts.
    spam_scanners: tuple[Scanner, ...] = DEFAULT_SPAM_SCANNERS
    virus_scanners: tuple[Scanner, ...] = DEFAULT_VIRUS_SCANNERS

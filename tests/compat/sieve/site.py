"""The configuration that mailraft and Pigeonhole share in the comparisons."""

from __future__ import annotations

import re
from datetime import timedelta, timezone
from typing import NamedTuple

from mailraft.sieve.scanners import Scanner

MAILBOXES = {"Junk": "\\Junk", "Trash": "\\Trash", "Spam": "", "Work": ""}  # with their special use
JUNK_ID, ABSENT_ID = "Junk-id", "Absent-id"
INCLUDED = "common"
ENVIRONMENT = {"location": "MS", "phase": "post"}  # These are the values of sieve-test.
ZONE, POSIX_ZONE = timezone(timedelta(hours=2)), "EET-2"
SPAM_FIELD, VIRUS_FIELD = "X-Test-Score", "X-Test-Virus"
SPAM_SCORE = Scanner(SPAM_FIELD, "score", max_value=10)
SPAM_LEVEL = Scanner("X-Spam-Level", "strlen", max_value=15)  # This is Mailu's configuration.
VIRUS_SCANNER = Scanner(VIRUS_FIELD, "text", text_values={"Clean": 1, "Infected": 5})

# Pigeonhole 0.5 lacks three extensions. Each use of them has an equivalent in these comparisons.
_TRANSLATIONS = (
    (re.compile(r'"(?:comparator-i;unicode-casemap|mailboxid|ereject)", '), ""),
    (re.compile(r"\bereject\b"), "reject"),
    (re.compile('"i;unicode-casemap"'), '"i;ascii-casemap"'),
    (re.compile(f':mailboxid "{ABSENT_ID}"'), ""),
    (re.compile(r'mailboxidexists "(\w+)-id"'), r'mailboxexists "\1"'),
)


class Envelope(NamedTuple):
    """The addresses of the SMTP envelope."""

    sender: str
    recipient: str


def translate_for_reference(source: str) -> str:
    """Return a script without the extensions that Debian's Pigeonhole lacks."""
    for pattern, replacement in _TRANSLATIONS:
        source = pattern.sub(replacement, source)
    return source


def list_pigeonhole_settings(spam: Scanner) -> dict[str, str]:
    """Return the settings that enable mailraft's extensions and limits in Pigeonhole 0.5."""
    return {
        "sieve_extensions": "+editheader +vacation-seconds +spamtest +spamtestplus +virustest "
        "+special-use",
        "sieve_vacation_min_period": "0",
        "sieve_spamtest_status_header": spam.status_header,
        "sieve_spamtest_status_type": spam.status_type,
        "sieve_spamtest_max_value": str(spam.max_value),
        "sieve_virustest_status_header": VIRUS_SCANNER.status_header,
        "sieve_virustest_status_type": VIRUS_SCANNER.status_type,
        **{f"sieve_virustest_text_value{n}": text for text, n in VIRUS_SCANNER.text_values.items()},
    }

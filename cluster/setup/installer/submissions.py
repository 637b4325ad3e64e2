"""Derives Postfix's service for submission with implicit TLS (RFC 8314) from that on port 587.

Both ports have the same restrictions and filters, because a user could otherwise avoid them by
choosing the other port. The keys are those of postconf(1).
"""

from __future__ import annotations

import re
from collections.abc import Iterable

PORT = 465
SERVICE = "submissions/inet"
STARTTLS_SERVICE = "submission/inet"
OWN_OVERRIDES = {
    f"{SERVICE}/syslog_name": "postfix/submissions",
    f"{SERVICE}/smtpd_tls_wrappermode": "yes",
}
# These are the names of the port in /etc/services.
_ANY_SERVICE = re.compile(r"(.+:)?(465|submissions|smtps|ssmtp|urd)/inet")


def add_service(master: dict[str, str], overrides: dict[str, str]) -> None:
    """Add the service to the settings of a bundle. Its explicit overrides take precedence."""
    master[SERVICE] = derive_entry(master[STARTTLS_SERVICE])
    shared = {key: overrides[source] for key, source in map_shared_keys(overrides).items()}
    for key, value in (OWN_OVERRIDES | shared).items():
        overrides.setdefault(key, value)


def derive_entry(starttls_entry: str) -> str:
    """Return the master.cf entry that has the fields and options of the one for port 587."""
    fields = starttls_entry.split(maxsplit=1)[1]
    return "submissions " + re.sub(r" -o (syslog_name|smtpd_tls_wrappermode)=\S*", "", fields)


def map_shared_keys(keys: Iterable[str]) -> dict[str, str]:
    """Return the overrides of port 587 that both ports share, by their key for port 465."""
    sources = {
        key.replace(STARTTLS_SERVICE, SERVICE, 1): key
        for key in keys
        if key.startswith(f"{STARTTLS_SERVICE}/")
    }
    return {key: source for key, source in sources.items() if key not in OWN_OVERRIDES}


def find_service(keys: Iterable[str]) -> str:
    """Return the key of a service on port 465 under any name, or "" if there is none."""
    return next(filter(_ANY_SERVICE.fullmatch, keys), "")

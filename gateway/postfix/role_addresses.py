"""Finds a recipient for postmaster and the other role addresses that nobody has created.

Every mail domain must accept mail for postmaster (RFC 5321 section 4.5.1) and should accept it for
abuse and hostmaster (RFC 2142). The programs of a host write to root.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.wire.addresses import MailAddress, ascii_domain

ROLE_NAMES: Final = ("postmaster", "abuse", "hostmaster", "root")


def is_on_host(address: str, hostname: str) -> bool:
    """Return whether Postfix takes an address for that of a local user of the host."""
    domain = ascii_domain(MailAddress.parse(address).domain)
    return domain == ascii_domain(hostname) or domain.partition(".")[0] == "localhost"


async def find_substitute(
    addresses: AddressResolver, address: str, last_resort: str
) -> Sequence[str]:
    """Return the recipient that replaces an unknown role address, or none for any other address.

    That is the postmaster of the same domain, that of the first local domain, or `last_resort`.
    Raises the errors of the resolver.
    """
    parsed = MailAddress.parse(address)
    if not parsed.local_part.lower().startswith(ROLE_NAMES):
        return []
    table = await addresses.read_table()
    user, _ = table.delimiter.split(parsed.local_part)
    if user.lower() not in ROLE_NAMES:
        return []
    if not table.is_hosted(parsed.domain) or table.is_suspended(parsed.domain):
        return []
    if await addresses.is_known(address):
        return []
    domains = dict.fromkeys(map(ascii_domain, (parsed.domain, *addresses.domains[:1])))
    candidates = [f"postmaster@{each}" for each in domains]
    for candidate in filter(None, (*candidates, last_resort)):
        domain = MailAddress.parse(candidate).domain
        if not table.is_hosted(domain):
            return [candidate]
        if not table.is_suspended(domain) and await addresses.is_known(candidate):
            return [candidate]
    return []

"""Defers the mail for an address that a domain rename is about to create.

Such an address would otherwise be rejected, or match a less specific name: an account without a
domain, the same address without its extension, or a catch-all.
"""

from __future__ import annotations

import time
from typing import Final

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.rename_intents import (
    DOMAIN_INTENT_MAX_AGE_S,
    get_domain_intent_name,
    parse_domain_intent,
)
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain

CACHED_DOMAINS_MAX: Final = 50_000
_NO_MATCH, _BARE, _WITHOUT_EXTENSION, _EXACT = range(4)


class AddressMovingError(errors.UnavailableError):
    """An address cannot be resolved at present, because its domain is being renamed."""


class DomainRenameGuard:
    """Looks up addresses, and checks each inexact match against the renames of its domain."""

    def __init__(self) -> None:
        # When each domain was last seen without a rename. This spares most lookups a read.
        self._checked_s: dict[str, float] = {}

    async def find(
        self, directory: AddressDirectory, address: MailAddress
    ) -> DirectoryEntry | None:
        """Return what `directory.find` returns, or raise AddressMovingError."""
        started_s = time.monotonic()
        entry = await directory.find(address)
        if not (address.domain and address.local_part) or _rank(entry) == _EXACT:
            return entry
        domain = ascii_domain(address.domain)
        if target := directory.table.get_alias_target(domain):
            await self.find(directory, address._replace(domain=target))
        if domains := await self._find_rename(directory, domain, use_cache=entry is not None):
            if await _is_moving(directory, address, entry, *domains):
                raise AddressMovingError(f"the domain {domains[0]} is being renamed")
        elif time.monotonic() - started_s > DOMAIN_INTENT_MAX_AGE_S:
            # A whole rename can have taken place during so slow a lookup.
            directory.forget_unused_names(address)
            return await directory.find(address)
        return entry

    def excludes_rename(self, domain: str) -> bool:
        """Return whether a recent read proves that no rename is changing the names of a domain."""
        checked_s = self._checked_s.get(domain)
        return checked_s is not None and time.monotonic() - checked_s < DOMAIN_INTENT_MAX_AGE_S

    async def _find_rename(
        self, directory: AddressDirectory, domain: str, *, use_cache: bool
    ) -> tuple[str, str] | None:
        if use_cache and self.excludes_rename(domain):
            return None
        now_s = time.monotonic()
        try:
            intent = await directory.find_exact(get_domain_intent_name(domain))
        except errors.AccountNotAllowedError:  # The certificate is limited to some accounts.
            intent = None
        if intent and (domains := parse_domain_intent(intent.name, intent.targets)):
            self._checked_s.pop(domain, None)
            return domains
        if len(self._checked_s) >= CACHED_DOMAINS_MAX:
            self._checked_s.clear()
        self._checked_s[domain] = now_s
        return None


async def _is_moving(
    directory: AddressDirectory,
    address: MailAddress,
    entry: DirectoryEntry | None,
    old: str,
    new: str,
) -> bool:
    """Return whether the rename is about to give an address a better match than `entry`."""
    is_new = ascii_domain(address.domain) == new
    # In the old domain, only the name of a deleted account can be about to become an alias.
    if not is_new and not directory.was_deleted(address):
        return False
    other = await directory.find(address._replace(domain=old if is_new else new))
    if _rank(other) > max(_rank(entry), _BARE):
        return True
    if not is_new or entry is not None or await directory.find_catch_all(new):
        return False
    catch_all = await directory.find_catch_all(old)
    return catch_all is not None and catch_all.targets != (f"@{new}",)


def _rank(entry: DirectoryEntry | None) -> int:
    """Return how specifically an entry matches the full address for which it was found."""
    if entry is None:
        return _NO_MATCH
    if not MailAddress.parse(entry.name).domain:
        return _BARE
    return _WITHOUT_EXTENSION if entry.extension else _EXACT

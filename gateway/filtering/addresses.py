"""Relates the addresses of a message to the accounts that receive it.

Postfix replaces an alias by its targets before it delivers over LMTP, and passes the address that
the message was sent to in the ORCPT parameter (RFC 3461 section 4.2).

Postfix itself can add that address in X-Original-To, but only with one recipient per transaction,
and a message for two aliases would then be stored twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from mailraft.accounts.addresses.resolver import (
    AddressResolver,
    DeliveryTarget,
    ExternalTargetError,
    LocalRecipient,
)
from mailraft.accounts.personal_names import get_personal_name
from mailraft.gateway.outgoing.mail import IncomingMail
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain, fold

# Each address of a header costs a lookup, and any sender can list thousands.
LOOKUPS_MAX: Final = 50


@dataclass(frozen=True, slots=True)
class _Destinations:
    """The accounts that an address leads to, and whether it also leads to other servers."""

    accounts: frozenset[str] = frozenset()
    is_external: bool = False


class RecipientAddresses:
    """The address lookups of one delivery, each of which is made once for all recipients.

    `originals` holds the ORCPT parameter of each destination. All methods raise MailraftError if
    the store does not respond.
    """

    def __init__(self, resolver: AddressResolver, originals: Mapping[DeliveryTarget, str]) -> None:
        self.delimiter = resolver.delimiter
        self._resolver, self._originals = resolver, originals
        self.table = resolver.table
        self._destinations: dict[str, _Destinations] = {}
        self._owners: dict[str, str] = {}
        self._expanding = asyncio.Lock()  # The members of a list must not expand it concurrently.

    async def apply_original(self, target: DeliveryTarget, local: LocalRecipient) -> LocalRecipient:
        """Return the recipient with the address from ORCPT as its original address, if plausible.

        The sending server can choose that parameter, and a server that has forwarded the message
        names its own recipient. The address must therefore lead to the account, or be a local one
        that only another table of Postfix knows.
        """
        original = self._originals.get(target, "")
        if not original or original == local.original_address:
            return local
        found = await self._find_destinations(original)
        is_unknown = found == _Destinations() and self._is_in_own_domain(original, local)
        if is_unknown or local.account.account_id in found.accounts:
            return local._replace(original_address=original)
        return local

    async def is_sole_recipient(self, local: LocalRecipient) -> bool:
        """Return whether the original address leads only to this account, unlike that of a list."""
        if fold(local.original_address) == fold(local.final_address):
            return True
        only = _Destinations(frozenset({local.account.account_id}))
        return await self._find_destinations(local.original_address) == only

    async def find_owners(self, local: LocalRecipient, addresses: Iterable[str]) -> dict[str, str]:
        """Return the account that owns each of the first local addresses, if any does.

        An account owns its name and the aliases that lead only to it. Nobody owns a list, or an
        address that only a catch-all matches.
        """
        candidates = dict.fromkeys(each for each in addresses if self._is_local(each, local))
        owners = {each: await self._find_owner(each) for each in islice(candidates, LOOKUPS_MAX)}
        # An alias from `@old.example` to `@new.example` gives each user a second address.
        original, final = map(MailAddress.parse, (local.original_address, local.final_address))
        is_same_user = fold(original.local_part) == fold(final.local_part)
        if is_same_user and await self.is_sole_recipient(local):
            owners[local.original_address] = local.account.account_id
        return {address: owner for address, owner in owners.items() if owner}

    def _is_local(self, address: str, local: LocalRecipient) -> bool:
        return self.table.is_hosted(_get_domain(address)) or self._is_in_own_domain(address, local)

    def _is_in_own_domain(self, address: str, local: LocalRecipient) -> bool:
        # The domains of accounts that are named after a full address need not be configured.
        known = {_get_domain(local.original_address), _get_domain(local.final_address)}
        domain = _get_domain(address)
        return domain in known or self.table.is_configured(domain)

    async def _find_owner(self, address: str) -> str:
        if address not in self._owners:
            try:
                self._owners[address] = await self._resolver.find_login_account(address)
            except errors.AccountNotAllowedError:  # It is no account that this gateway serves.
                self._owners[address] = ""
        return self._owners[address]

    async def _find_destinations(self, address: str) -> _Destinations:
        async with self._expanding:
            if address not in self._destinations:
                try:
                    self._destinations[address] = await self._expand(address)
                except errors.AccountNotAllowedError:
                    self._destinations[address] = _Destinations(is_external=True)
            return self._destinations[address]

    async def _expand(self, address: str) -> _Destinations:
        try:
            targets = await self._resolver.find_destinations(address)
        except ExternalTargetError:
            members = await self._resolver.find_senders(address)
            return _Destinations(frozenset(members), is_external=True)
        return _Destinations(frozenset(each.account_id for each in targets))


@dataclass(frozen=True, slots=True)
class UserAddresses:
    """The addresses of one recipient. `extension` is the one that its final address has."""

    lookups: RecipientAddresses
    local: LocalRecipient
    extension: str = ""

    async def complete(self, incoming: IncomingMail) -> IncomingMail:
        """Return the message with the addresses under which it has reached the user."""
        local, delimiter = self.local, self.lookups.delimiter
        user = MailAddress.parse(local.final_address)
        # The delimiter may also be part of the user's name.
        if delimiter.split(user.local_part)[1] == self.extension:
            user = delimiter.strip(user)
        names = dict.fromkeys((local.account.account_id, user.to_unquoted(), local.final_address))
        is_sole = await self.lookups.is_sole_recipient(local)
        return replace(
            incoming,
            # The members of a list must not answer in the name of the list.
            recipient=local.original_address if is_sole else local.final_address,
            user_addresses=tuple(each for each in names if MailAddress.parse(each).domain),
            delimiter=delimiter,
            personal_name=get_personal_name(local.account),
        )

    async def add_aliases(self, incoming: IncomingMail, addresses: Iterable[str]) -> IncomingMail:
        """Return the message with the knowledge of which of some addresses are the user's own."""
        local = self.local
        owners = await self.lookups.find_owners(local, [local.original_address, *addresses])
        own = [each for each, owner in owners.items() if owner == local.account.account_id]
        others = frozenset(fold(each) for each in owners.keys() - own)
        return replace(incoming, aliases=tuple(own), other_users=others)


def _get_domain(address: str) -> str:
    return ascii_domain(MailAddress.parse(address).domain)

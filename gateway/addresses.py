"""Finds the accounts that an address stands for."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from mailraft.client import AsyncClient, Consistency
from mailraft.v1 import login_pb2
from mailraft.wire import errors, limits

SEPARATOR: Final = "+"
# Aliases of aliases: more is a ring, or a mistake.
DEPTH_MAX: Final = 10
TARGETS_MAX: Final = 1_000
# Postfix asks four times about each recipient. So long, the name that was an account is asked for
# first: a more exact one that is made meanwhile counts after that.
FOUND_S: Final = 5.0


class Place(NamedTuple):
    """An account, and the mailbox that the address names: alice+lists."""

    account_id: str
    folder: str = ""


class LeadsElsewhereError(Exception):
    """An alias has an address that is in no account here: whoever sends mail has to follow it."""


class Addresses:
    """domains: whose addresses may do without theirs, so that alice@example.org is alice; none: of
    any.
    """

    def __init__(self, mail: AsyncClient, domains: Sequence[str] = ()) -> None:
        self._mail = mail
        self._domains = [each.lower() for each in domains]
        self._found: dict[str, Place] = {}  # by address
        self._found_until_s = 0.0

    async def places(self, address: str) -> Sequence[Place]:
        """Each once; none: nobody has that address. Raises LeadsElsewhereError, MailraftError."""
        found: dict[Place, None] = {}
        await self._follow(address, found, 0)
        return tuple(found)

    async def login_account(self, name: str) -> str:
        """Return the id of the one account that a login name identifies, or "" if there is none.

        Raises MailraftError.
        """
        try:
            accounts = {place.account_id for place in await self.places(name)}
        except LeadsElsewhereError:
            return ""
        return accounts.pop() if len(accounts) == 1 else ""

    async def is_known(self, address: str) -> bool:
        """Whether it is an account or an alias."""
        return await self._known(address) != (None, None)

    async def targets_of(self, address: str) -> Sequence[str]:
        """What an alias stands for, each with a domain; none: the address is no alias."""
        _, alias = await self._known(address)
        domain = address.rpartition("@")[2]
        if self._domains and domain.lower() not in self._domains:
            domain = self._domains[0]  # in its own a name alone would stand for nobody
        targets = alias.targets if alias is not None else ()
        return [each if "@" in each else f"{each}@{domain}" for each in targets]

    async def _follow(self, address: str, found: dict[Place, None], depth: int) -> bool:
        """Whether the address stands for anything."""
        place, alias = await self._known(address)
        if alias is None:
            if place is not None:
                found[place] = None
            return place is not None
        if depth >= DEPTH_MAX or len(found) + len(alias.targets) > TARGETS_MAX:
            raise LeadsElsewhereError(f"{address} leads to itself, or to too many")
        for target in alias.targets:
            if not await self._follow(target, found, depth + 1):
                raise LeadsElsewhereError(f"{address} leads to {target}, which is not here")
        return True

    async def _known(self, address: str) -> tuple[Place | None, login_pb2.Alias | None]:
        """The account or the alias that the address is, by its most exact name."""
        if time.monotonic() >= self._found_until_s:
            self._found, self._found_until_s = {}, time.monotonic() + FOUND_S
        last = self._found.get(address)
        if last is not None and await self._ask(last.account_id) is True:
            return last, None
        for place in self._names(address):
            answer = await self._ask(place.account_id)
            if answer is True:
                self._found[address] = place
                return place, None
            if answer is not False:
                return None, answer
        return None, None

    async def _ask(self, name: str) -> login_pb2.Alias | bool:
        """An alias, or whether there is an account of that name."""
        try:
            # A replica that is behind knows no new account, and mail for it would bounce.
            await self._mail.get_account(name, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            try:
                return await self._mail.get_alias(name)
            except errors.AliasNotFoundError:
                return False
        return True

    def _names(self, address: str) -> Iterator[Place]:
        """What it may be called here, with the mailbox that it names; the most exact first."""
        local, at, domain = address.rpartition("@")
        if not at:
            local, domain = address, ""
        user, _, folder = local.partition(SEPARATOR)
        wholes = [(local, "")]
        if user and folder:
            wholes.append((user, folder))
        suffixes = [at + domain]
        if at and (not self._domains or domain.lower() in self._domains):
            suffixes.append("")
        names = [
            Place(name, named)
            for suffix in suffixes
            for each, named in wholes
            for name in (each + suffix, (each + suffix).lower())
        ]
        names.append(Place(at + domain.lower()))  # the alias for all others of a domain
        for place in dict.fromkeys(names):
            if 1 <= len(place.account_id.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
                yield place

"""Finds the accounts and aliases that compete with a new name for the same address.

An address goes to the most specific name that matches it, so `anna@example.org` takes mail and
logins from `anna`, and so do `anna+lists` and `Anna`. Catch-all aliases are left out, because they
are meant to yield to every other name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.snapshot import DirectorySnapshot
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient
from mailraft.wire.addresses import MailAddress, ascii_domain, fold


class NameOverlap(NamedTuple):
    """An address that matches both a new name and an existing one with other recipients.

    `takes_over` is true if the address goes to the new name, and false if it stays with `existing`.
    """

    new: DirectoryEntry
    existing: DirectoryEntry
    address: str
    takes_over: bool

    def describe(self) -> str:
        """Return a sentence that tells an administrator which name gets the address."""
        new, existing = _describe_entry(self.new), _describe_entry(self.existing)
        if self.takes_over:
            text = (
                f"{new} hides {existing}: mail and logins for {self.address} no longer reach "
                f"{self.existing.name}"
            )
        else:
            text = (
                f"{existing} hides {new}: mail and logins for {self.address} do not reach "
                f"{self.new.name}"
            )
        domains = [MailAddress.parse(each.name).domain for each in (self.new, self.existing)]
        if any(domains) and not all(domains):
            text += f" (unless the gateways' `domains` setting excludes {max(domains)})"
        if not self.takes_over and not domains[0] and domains[1]:
            text += f", and a login or alias target {self.new.name} now means {new}"
        return text


class OverlapDirectory(DirectorySnapshot):
    """A snapshot that finds the overlaps among the names that it holds.

    Only gateways know in which domains `user@domain` maps to `user`. Here that applies to every
    domain that occurs in the name of an account or an alias.
    """

    def __init__(
        self,
        mail: AsyncClient,
        entries: Iterable[DirectoryEntry],
        domains: Domains = (),
        *,
        is_partial: bool = False,
    ) -> None:
        self._name_domains: set[str] = set()
        # The levels are user, domain and extension, so that a check does not visit the `info` of
        # every other domain.
        self._names: defaultdict[str, dict[str, dict[str, dict[str, None]]]] = defaultdict(dict)
        table = DomainTable.coerce(domains).with_local_domains(())
        super().__init__(mail, entries, table, is_partial=is_partial)

    def assume(self, entry: DirectoryEntry) -> None:
        super().assume(entry)
        user, domain, suffix = self._split(entry.name)
        self._name_domains.add(domain)
        self._names[user].setdefault(domain, {}).setdefault(suffix, {})[entry.name] = None

    def is_local(self, domain: str) -> bool:
        return ascii_domain(domain) in self._name_domains

    async def add(self, new: DirectoryEntry) -> list[NameOverlap]:
        """Add or replace an entry, and return its overlaps with the other entries."""
        self._name_domains.add(self._split(new.name)[1])
        self.hide(new.name)
        shared = dict(self._list_shared_addresses(new.name))
        shared.pop(new.name, None)
        before = {name: await self.find(address) for name, address in shared.items()}
        self.assume(new)
        overlaps = []
        for name, address in shared.items():
            existing, after = before[name], await self.find(address)
            if existing is None or existing.name != name or after is None:
                continue
            if not await self._serves_same_recipients(new, existing, address.domain):
                takes_over = after.name == new.name
                overlaps.append(NameOverlap(new, existing, address.to_unquoted(), takes_over))
        return overlaps

    def _list_shared_addresses(self, name: str) -> Iterator[tuple[str, MailAddress]]:
        """Yield each other name that matches an address of `name`, with that address."""
        user, domain, suffix = self._split(name)
        own = MailAddress.parse(name)
        if not own.local_part:
            return
        for by_suffix in _select_compatible(self._names.get(user, {}), domain):
            for other_names in _select_compatible(by_suffix, suffix):
                for other_name in other_names:
                    other = MailAddress.parse(other_name)
                    use_own = suffix or not self._split(other_name)[2]
                    local_part = own.local_part if use_own else other.local_part
                    yield other_name, MailAddress(local_part, own.domain or other.domain)

    def _split(self, name: str) -> tuple[str, str, str]:
        """Return the folded user, domain and address extension (with its delimiter) of a name."""
        local_part, domain = MailAddress.parse(fold(name))
        user = self.delimiter.split(local_part)[0]
        return user, domain, local_part[len(user) :]

    async def _serves_same_recipients(
        self, new: DirectoryEntry, existing: DirectoryEntry, domain: str
    ) -> bool:
        """Return whether the recipients of `existing` keep their mail and logins under `new`."""
        before = await self._collect_recipients(existing, domain)
        after = await self._collect_recipients(new, domain)
        # An alias is a login name only while it has one recipient, but an account always is one.
        is_login_alias = not existing.is_account and len(before) == 1
        return before == after if is_login_alias else before <= after

    async def _collect_recipients(self, start: DirectoryEntry, domain: str) -> set[str]:
        recipients: set[str] = set()
        pending, visited = [start], {start.name}
        while pending:
            holder = pending.pop()
            if holder.is_account:
                recipients.add(holder.name)
            holder_domain = MailAddress.parse(holder.name).domain or domain
            for target in holder.targets:
                entry = await self.find_target(holder, target, holder_domain)
                if entry is None:
                    recipients.add(f"<{fold(target)}>")
                elif entry.name not in visited:
                    visited.add(entry.name)
                    pending.append(entry)
        return recipients


def _select_compatible[T](by_part: Mapping[str, T], part: str) -> Iterable[T]:
    """Return the values for one domain or extension. An empty one is compatible with all."""
    if not part:
        return by_part.values()
    return [by_part[each] for each in (part, "") if each in by_part]


def _describe_entry(entry: DirectoryEntry) -> str:
    return f"the {'account' if entry.is_account else 'alias'} {entry.name}"

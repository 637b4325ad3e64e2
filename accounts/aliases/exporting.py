"""Converts the aliases and forwarding addresses of a cluster into a virtual(5) table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.aliases.references import AliasReferences, list_entries
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.accounts.export_report import ExportedTable, ExportRemark
from mailraft.client import AsyncClient
from mailraft.wire.addresses import MailAddress, ascii_domain, fold
from mailraft.wire.name_search import is_internal_account


async def export_aliases(client: AsyncClient, domains: Domains = ()) -> ExportedTable:
    """Return the table. In `domains`, `user@domain` refers to the account or alias `user`."""
    domains = DomainTable.coerce(domains)
    entries = [each for each in await list_entries(client) if not is_internal_account(each.name)]
    stale = await AliasReferences(client, entries, domains).find_stale()
    table = _VirtualTable(entries, domains, {(each.holder.name, each.target) for each in stale})
    return table.render()


class _VirtualTable:
    """Writes entries so that Postfix, which searches only this table, resolves them as gateways
    do.
    """

    def __init__(
        self, entries: Sequence[DirectoryEntry], domains: DomainTable, stale: set[tuple[str, str]]
    ) -> None:
        self._entries, self._stale = entries, stale
        self._domains = list(dict.fromkeys(map(ascii_domain, domains.local_domains)))
        self._delimiter = domains.delimiter
        self._alias_domains = [each for each in domains.records.values() if each.alias_of]
        self._names = {fold(each.name) for each in entries}
        self._lines: dict[str, str] = {}
        self._has_bare_names = False
        self._table = ExportedTable()

    def render(self) -> ExportedTable:
        # Of two spellings of a name, lookups find the one in lower case.
        for entry in sorted(self._entries, key=lambda each: each.name != each.name.lower()):
            if entry.forwards_only:  # An import refuses the line of an account without a copy.
                why = "the table keeps a copy of the forwarded mail, although the account does not"
                self._table.notices.append(ExportRemark(entry.name, why))
            for address in self._list_addresses(entry):
                if entry.targets:
                    self._add_entry(entry, address)
                elif f"@{ascii_domain(address.domain)}" in self._names:
                    # Postfix applies a catch-all to every address without a line of its own.
                    self._add_entry(entry, address)
        has_catch_all = any(each.startswith("@") for each in self._names)
        has_bare_accounts = any(each.is_account and "@" not in each.name for each in self._entries)
        if not self._domains and has_catch_all and has_bare_accounts:
            why = "a catch-all takes the mail of the accounts whose names have no domain"
            self._table.omitted.append(ExportRemark("", f"{why}; name their domains with --domain"))
        elif self._has_bare_names:
            why = "Postfix takes a name without a domain to be in $myorigin"
            self._table.notices.append(ExportRemark("", f"{why}; name the domains with --domain"))
        for each in self._alias_domains:
            why = f"the table does not make this domain an alias of {each.alias_of}"
            self._table.notices.append(ExportRemark(each.name, why))
        self._table.lines = [line for _, line in sorted(self._lines.items())]
        return self._table

    def _list_addresses(self, entry: DirectoryEntry) -> Iterator[MailAddress]:
        address = MailAddress.parse(entry.name)
        if address.domain or not self._domains:
            yield address
            return
        for domain in self._domains:
            if fold(f"{entry.name}@{domain}") not in self._names:
                yield address._replace(domain=domain)

    def _add_entry(self, entry: DirectoryEntry, address: MailAddress) -> None:
        targets = [address] if entry.is_account else []
        for target in entry.targets:
            if (entry.name, target) in self._stale:
                why = f"{target} is left out, because it was deleted after the alias was set"
                self._table.notices.append(ExportRemark(entry.name, why))
            else:
                qualified = self._qualify(MailAddress.parse(target), address)
                # Postfix ends the expansion only at the same spelling of the alias's own address.
                targets.append(qualified if qualified == address else qualified.with_ascii_domain())
        key = fold(address.to_unquoted())
        try:
            if key in self._lines:
                raise ValueError("Postfix ignores letter case, and another spelling is exported")
            if targets:
                self._lines[key] = _format_line(address, targets)
                self._has_bare_names |= not all(each.domain for each in (address, *targets))
        except ValueError as error:
            self._table.omitted.append(ExportRemark(entry.name, str(error)))

    def _qualify(self, target: MailAddress, alias: MailAddress) -> MailAddress:
        """Return an address for a target without a domain, if one is known to reach it."""
        if target.domain:
            return target
        user = self._delimiter.strip(target).local_part
        if not self._names & {fold(target.local_part), fold(user)}:
            return target._replace(domain=alias.domain or next(iter(self._domains), ""))
        # `carol@example.net` may be a different account from `carol`.
        own = ascii_domain(alias.domain)
        for domain in sorted(self._domains, key=lambda each: each != own):
            name = fold(f"{user}@{domain}")
            if name not in self._names or name == fold(alias.to_unquoted()):
                return target._replace(domain=domain)
        return target


def _format_line(name: MailAddress, targets: Sequence[MailAddress]) -> str:
    """Return one line of the table. Raises ValueError if virtual(5) cannot express the alias."""
    if sum(not each.local_part for each in targets) > 1:
        raise ValueError("virtual(5) allows only one target of the form @domain")
    # Postfix completes `@domain` only in the first position.
    ordered = sorted(dict.fromkeys(targets), key=lambda each: bool(each.local_part))
    try:
        key, *values = (
            each.to_quoted() if each.local_part else each.to_unquoted() for each in (name, *ordered)
        )
    except ValueError as error:
        raise ValueError(f"the name or a target is not a valid address: {error}") from None
    if key.startswith("#"):
        raise ValueError("a line that begins with # would be a comment")
    return f"{key}\t{', '.join(values)}"

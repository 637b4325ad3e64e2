"""Decides with whom an account may share its mailboxes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.renaming.intents import get_domain
from mailraft.wire.addresses import ascii_domain


@dataclass(frozen=True, slots=True)
class SharingPolicy:
    """The rule that an owner and a grantee must have a domain in common.

    An account without a domain has an address in each of `domains`, or in every domain if there are
    none. `table` decides to which account the name of a grantee refers.
    """

    domains: Sequence[str] = ()
    allow_other_domains: bool = False
    table: DomainTable | None = field(default=None, kw_only=True, compare=False)

    @classmethod
    def from_table(cls, table: DomainTable) -> Self:
        """Return the policy that results from the stored one and from the settings."""
        return cls(table.local_domains, table.share_across_domains, table=table)

    def get_table(self) -> DomainTable:
        """Return the table in which the names of grantees are looked up."""
        return self.table or DomainTable.coerce(self.domains)

    def allows(self, owner_id: str, grantee_id: str) -> bool:
        """Return whether an account may give rights to the account of a user or of a group."""
        first, second = sorted((get_domain(owner_id), get_domain(grantee_id)))
        if self.allow_other_domains or first == second:
            return True
        return not first and (not self.domains or second in map(ascii_domain, self.domains))

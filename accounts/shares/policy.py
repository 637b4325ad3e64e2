"""Decides with whom an account may share its mailboxes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.accounts.renaming.intents import get_domain
from mailraft.wire.addresses import ascii_domain


@dataclass(frozen=True, slots=True)
class SharingPolicy:
    """The rule that an owner and a grantee must have a domain in common.

    An account without a domain has an address in each of `domains`, or in every domain if there are
    none.
    """

    domains: Sequence[str] = ()
    allow_other_domains: bool = False

    def allows(self, owner_id: str, grantee_id: str) -> bool:
        """Return whether an account may give rights to the account of a user or of a group."""
        first, second = sorted((get_domain(owner_id), get_domain(grantee_id)))
        if self.allow_other_domains or first == second:
            return True
        return not first and (not self.domains or second in map(ascii_domain, self.domains))

"""Combines the stored domains and policy with the settings of one process."""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.domains.records import AddressPolicy, DomainRecord
from mailraft.wire.addresses import MailAddress, ascii_domain
from mailraft.wire.name_search import fold_text, get_searched_text


@dataclass(frozen=True)
class AddressOverrides:
    """The settings or options of one process. None leaves a value to the stored policy."""

    domains: Sequence[str] = ()
    delimiter: RecipientDelimiter | None = None
    share_across_domains: bool | None = None

    @cached_property
    def ascii_domains(self) -> frozenset[str]:
        """The configured domains as lower-case A-labels."""
        return frozenset(map(ascii_domain, self.domains))


@dataclass(frozen=True)
class DomainTable:
    """The domains and the address policy at one moment. Each lookup takes constant time.

    A domain is hosted if it is stored or configured. It is local if `user@domain` maps to the name
    `user`, which only the `domains` setting decides: storing a domain neither gives a tenant's
    addresses to the accounts without a domain, nor takes any address from them.
    """

    overrides: AddressOverrides = field(default_factory=AddressOverrides)
    policy: AddressPolicy = field(default_factory=AddressPolicy)
    records: Mapping[str, DomainRecord] = field(default_factory=dict)

    @property
    def local_domains(self) -> Sequence[str]:
        """The local domains. If there are none, every domain is local."""
        return self.overrides.domains

    @cached_property
    def delimiter(self) -> RecipientDelimiter:
        """The recipient delimiter that is in effect."""
        return self.overrides.delimiter or RecipientDelimiter(self.policy.recipient_delimiter)

    @property
    def share_across_domains(self) -> bool:
        """Whether mailboxes may be shared with other domains."""
        configured = self.overrides.share_across_domains
        return self.policy.share_across_domains if configured is None else configured

    def get(self, domain: str) -> DomainRecord | None:
        """Return the stored record of a domain in any spelling, or None."""
        return self.records.get(ascii_domain(domain))

    def is_configured(self, domain: str) -> bool:
        """Return whether the `domains` setting lists a domain."""
        return ascii_domain(domain) in self.overrides.ascii_domains

    def is_hosted(self, domain: str) -> bool:
        """Return whether a domain is stored or configured."""
        return self.get(domain) is not None or self.is_configured(domain)

    def is_local(self, domain: str) -> bool:
        """Return whether `user@domain` maps to the name `user`."""
        return not self.local_domains or self.is_configured(domain)

    def get_alias_target(self, domain: str) -> str:
        """Return the domain of which a domain is an alias, or "" if it is no alias domain."""
        record = self.get(domain)
        return record.alias_of if record else ""

    def is_suspended(self, domain: str) -> bool:
        """Return whether a domain is suspended, or is an alias of a suspended domain."""
        record = self.get(domain)
        if record is None:
            return False
        target = self.records.get(record.alias_of, record)
        return record.suspended or target.suspended

    def get_home_domain(self, name: str) -> str:
        """Return the domain of an account or alias, or the first local domain if it has none."""
        return ascii_domain(MailAddress.parse(name).domain or next(iter(self.local_domains), ""))

    def search(self, text: str = "", *, after: str = "", limit: int) -> list[DomainRecord]:
        """Return one page of the hosted domains that contain a text, in the order of their names.

        A domain that is only configured has a record without an etag.
        """
        folded = fold_text(text)
        names = (
            each
            for each in self.records.keys() | self.overrides.ascii_domains
            if each > after and folded in get_searched_text(f"@{each}")
        )
        return [self.get(each) or DomainRecord(each) for each in heapq.nsmallest(limit, names)]

"""Combines the stored domains and policy with the settings of one process."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.domains.records import AddressPolicy, DomainRecord, PublishedSettings
from mailraft.wire.addresses import MailAddress, ascii_domain, unicode_domain
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN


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
    published: PublishedSettings = field(default_factory=PublishedSettings)
    is_restoring: bool = False  # A restore of the cluster is copying accounts.

    @classmethod
    def coerce(cls, domains: Domains) -> DomainTable:
        """Return a table unchanged, or one without stored data for a list of local domains."""
        if isinstance(domains, DomainTable):
            return domains
        return cls(AddressOverrides(tuple(domains)))

    def with_local_domains(self, domains: Iterable[str]) -> DomainTable:
        """Return the table that a process with another `domains` setting has."""
        return replace(self, overrides=replace(self.overrides, domains=tuple(domains)))

    def with_delimiter(self, delimiter: RecipientDelimiter) -> DomainTable:
        """Return the table that a process with another `recipient_delimiter` setting has."""
        return replace(self, overrides=replace(self.overrides, delimiter=delimiter))

    def inherit_published(self) -> DomainTable:
        """Return the table of a command, whose unset options take the gateways' settings."""
        own = self.overrides
        if not own.domains:
            own = replace(own, domains=self.published.domains)
        if own.delimiter is None and self.published.recipient_delimiter is not None:
            own = replace(own, delimiter=RecipientDelimiter(self.published.recipient_delimiter))
        if own.share_across_domains is None:
            own = replace(own, share_across_domains=self.published.share_across_domains)
        return replace(self, overrides=own)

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

    def unfold_domain(self, domain: str) -> str:
        """Return the hosted domain that Unicode case folding turns into `domain`, or else `domain`.

        Folding replaces "ß" and "ς", which are letters of their own in IDNA2008 (RFC 5892).
        """
        if not self._domains_by_folded_name or self.is_hosted(domain):
            return domain
        return self._domains_by_folded_name.get(domain, domain)

    @cached_property
    def _domains_by_folded_name(self) -> dict[str, str]:
        hosted = sorted({*self.records, *self.overrides.ascii_domains})
        names = map(unicode_domain, hosted)
        return {each.casefold(): each for each in names if each.casefold() != each}

    def is_local(self, domain: str) -> bool:
        """Return whether `user@domain` maps to the name `user`."""
        if not self.local_domains or self.is_configured(domain):
            return True
        target = self.get_alias_target(domain)
        return bool(target) and self.is_configured(target)

    def get_alias_target(self, domain: str) -> str:
        """Return the domain of which a domain is an alias, or "" if it is no alias domain."""
        record = self.get(domain)
        if record is None:
            return ""
        # A restore can combine records of different times into a chain, which is not followed.
        target = self.records.get(record.alias_of)
        return "" if target and target.alias_of else record.alias_of

    def list_alias_domains(self, domains: Iterable[str]) -> list[str]:
        """Return the alias domains of some domains in any spelling, sorted by name."""
        targets = set(map(ascii_domain, domains))
        return sorted(alias for each in targets for alias in self._alias_domains.get(each, ()))

    @cached_property
    def _alias_domains(self) -> dict[str, list[str]]:
        by_target: dict[str, list[str]] = {}
        for each in self.records.values():
            if each.alias_of:
                by_target.setdefault(each.alias_of, []).append(each.name)
        return by_target

    def resolve_domain(self, domain: str) -> str:
        """Return the target of an alias domain, or else the domain itself, as A-labels."""
        return self.get_alias_target(domain) or ascii_domain(domain)

    def is_suspended(self, domain: str) -> bool:
        """Return whether a domain is suspended, or is an alias of a suspended domain."""
        record = self.get(domain)
        if record is None:
            return False
        target = self.records.get(record.alias_of, record)
        return record.suspended or target.suspended

    @cached_property
    def has_suspensions(self) -> bool:
        """Whether any domain is suspended."""
        return any(each.suspended for each in self.records.values())

    def is_account_suspended(self, account_id: str) -> bool:
        """Return whether every domain in which an account has its own address is suspended."""
        domain = _get_account_domain(account_id)
        return self.is_suspended(domain) if domain else self._are_local_domains_suspended

    @cached_property
    def _are_local_domains_suspended(self) -> bool:
        return bool(self.local_domains) and all(map(self.is_suspended, self.local_domains))

    @cached_property
    def has_old_servers(self) -> bool:
        """Whether any domain is being migrated."""
        return any(each.old_server for each in self.records.values())

    def get_old_server(self, account_id: str) -> str:
        """Return the old server of an account's domain, or "" unless that is being migrated."""
        if not self.has_old_servers:
            return ""
        record = self.records.get(self.get_home_domain(account_id))
        return record.old_server if record else ""

    def get_home_domain(self, name: str) -> str:
        """Return the domain of an account or alias, or the first local domain if it has none."""
        return ascii_domain(_get_account_domain(name) or next(iter(self.local_domains), ""))


# Functions that were released with a list of local domains also accept a table in its place.
Domains = DomainTable | Iterable[str]


def _get_account_domain(name: str) -> str:
    domain = MailAddress.parse(name).domain
    return "" if domain == SUBSTITUTE_DOMAIN else domain

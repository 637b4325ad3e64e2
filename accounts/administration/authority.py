"""The domains that an admin or a token may manage, and the limits that apply in them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final, Self

from mailraft.common.errors import SettingsError
from mailraft.wire.addresses import MailAddress, ascii_domain, is_valid_domain

DOMAINS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class AdminAuthority:
    """What a caller may manage. `domains` is None for all names, and () for none.

    `max_accounts` and `max_aliases` apply to all of the domains together, and team mailboxes count
    as accounts. `max_quota_bytes` is the largest quota of one account. None is unlimited. Raises
    SettingsError for an invalid domain or limit.
    """

    domains: tuple[str, ...] | None
    max_accounts: int | None = None
    max_aliases: int | None = None
    max_quota_bytes: int | None = None

    def __post_init__(self) -> None:
        limits = (self.max_accounts, self.max_aliases, self.max_quota_bytes)
        if any(each is not None and each < 0 for each in limits) or self.max_quota_bytes == 0:
            raise SettingsError("a limit cannot be negative, and the largest quota cannot be 0")
        if self.domains is None:
            if any(each is not None for each in limits):
                raise SettingsError("limits require at least one domain")
            return
        if len(self.domains) > DOMAINS_MAX:
            raise SettingsError(f"an admin or a token can have at most {DOMAINS_MAX} domains")
        for each in self.domains:
            if not is_valid_domain(each):
                raise SettingsError(f"{each!r} is not a valid domain")
        object.__setattr__(self, "domains", tuple(sorted(set(map(ascii_domain, self.domains)))))

    @property
    def is_global(self) -> bool:
        """Whether the caller may manage all domains, and the names without a domain."""
        return self.domains is None

    def covers(self, name: str) -> bool:
        """Return whether the name of an account or an alias is in one of the domains.

        Subdomains are not included. A name without a domain has an address in every local domain,
        so only a global authority covers it.
        """
        return self.domains is None or ascii_domain(MailAddress.parse(name).domain) in self.domains

    def exclude_domain(self, domain: str) -> Self:
        """Return this authority without a domain in ASCII form. A global one is unchanged."""
        if self.domains is None:
            return self
        return replace(self, domains=tuple(each for each in self.domains if each != domain))

    def to_json(self) -> dict[str, Any]:
        """Return the form in which the authority is stored."""
        return asdict(self) | {"domains": None if self.domains is None else list(self.domains)}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """Read the result of `to_json`. Raises KeyError, because a missing limit is not None."""
        domains, *limits = (stored[each.name] for each in fields(cls))
        return cls(None if domains is None else tuple(domains), *limits)


GLOBAL_AUTHORITY: Final = AdminAuthority(None)
NO_AUTHORITY: Final = AdminAuthority(())

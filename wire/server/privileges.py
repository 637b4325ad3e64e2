"""Encodes the permissions, domains and account patterns of a certificate.

Each is a URI in the subject alternative names, such as `mailraft:permissions/read` or
`mailraft:domains/example.org`. Release 0.6.0 and earlier ignore these two kinds of URI. A
certificate that they limit therefore has the organizational unit LIMITED_UNIT, which those releases
refuse as an unknown role. A forwarded call carries the same unit and the same URIs.

A feature level would not protect an old router, which can run after the level is enabled. A router
cannot filter a list by itself, because totals and page tokens would still reveal other names.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from mailraft.wire.server import account_scope, permissions
from mailraft.wire.server.account_scope import AccountScope
from mailraft.wire.server.permissions import Permissions

LIMITED_UNIT: Final = "limited-service"
# gRPC rejects some of the calls that have more than 8 KiB of metadata.
ENCODED_MAX_BYTES: Final = 5_000
_SCHEME: Final = "mailraft:"
_PERMISSION_PREFIX: Final = f"{_SCHEME}permissions/"
_DOMAIN_PREFIX: Final = f"{_SCHEME}domains/"
_KNOWN_PREFIXES: Final = (_PERMISSION_PREFIX, _DOMAIN_PREFIX, account_scope.URI_PREFIX)


class Privileges(NamedTuple):
    """The accounts and the kinds of work that a certificate allows within its role."""

    accounts: AccountScope = account_scope.ALL
    permissions: Permissions = permissions.DEFAULT

    @property
    def needs_limited_unit(self) -> bool:
        """Whether a server of release 0.6.0 would allow more than these privileges."""
        return bool(self.accounts.domains) or permissions.is_limited(self.permissions)

    def to_uris(self) -> list[str]:
        """Return the URIs for a certificate. Raise ValueError for an invalid account pattern."""
        return [
            *(account_scope.to_uri(each) for each in self.accounts.patterns),
            *(_DOMAIN_PREFIX + each for each in self.accounts.domains),
            *(_PERMISSION_PREFIX + each for each in permissions.list_names(self.permissions)),
        ]


def parse(unit: str, uris: Sequence[str]) -> Privileges:
    """Return the privileges of a certificate. Raise ValueError unless all of them are valid."""
    domains = account_scope.normalize_domains(_select_values(uris, _DOMAIN_PREFIX))
    accounts = AccountScope(account_scope.from_uris(uris).patterns, domains)
    parsed = Privileges(accounts, permissions.parse(_select_values(uris, _PERMISSION_PREFIX)))
    if parsed.needs_limited_unit and unit != LIMITED_UNIT:
        raise ValueError(f"a limit to permissions or domains requires the OU {LIMITED_UNIT}")
    if unit == LIMITED_UNIT:
        if not (parsed.needs_limited_unit or accounts.is_limited):
            raise ValueError(f"the OU {LIMITED_UNIT} requires at least one limit")
        for uri in uris:
            # This may be a misspelled limit, or one of a later release.
            if uri.lower().startswith(_SCHEME) and not uri.startswith(_KNOWN_PREFIXES):
                raise ValueError(f"{uri!r} is unknown")
    return parsed


def _select_values(uris: Sequence[str], prefix: str) -> list[str]:
    return [uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)]

"""The sender of a request, and the rules that admit senders to routes."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from mailraft.accounts.administration.authority import NO_AUTHORITY, AdminAuthority


@dataclass(frozen=True, slots=True)
class WebCaller:
    """The sender of a request. `name` appears in the audit log, and is empty without a login.

    A token and a one-time link have no account. An admin has no authority while
    `awaits_second_factor` is set.
    """

    name: str = ""
    account_id: str = ""
    incarnation: str = ""
    authority: AdminAuthority = NO_AUTHORITY
    has_external_password: bool = False
    awaits_second_factor: bool = False
    token_id: str = ""

    @property
    def is_admin(self) -> bool:
        """Whether the caller manages at least one domain."""
        return self.authority.domains != ()


ANONYMOUS: Final = WebCaller()


class RouteAccess(enum.Enum):
    """Who may use a route. The caller's authority then decides which names it may manage."""

    PUBLIC = enum.auto()  # Cookies are ignored, so no CSRF token is needed.
    LOGIN = enum.auto()  # Any browser is admitted, but a form needs its CSRF token.
    SECOND_FACTOR = enum.auto()  # The caller is an admin who has sent only the password so far.
    SESSION = enum.auto()  # The caller has logged in, possibly with a one-time link.
    USER = enum.auto()  # The caller has logged in to an account.
    ADMIN_ACCOUNT = enum.auto()  # The caller has logged in to an account with a second factor.
    DOMAIN_ADMIN = enum.auto()  # The caller manages some or all domains.
    ADMIN = enum.auto()  # The caller manages all domains.
    TOKEN = enum.auto()  # The caller has a bearer token. Cookies are ignored.

    @property
    def uses_cookies(self) -> bool:
        """Whether the caller is identified by a cookie, which requires protection against CSRF."""
        return self not in (RouteAccess.PUBLIC, RouteAccess.TOKEN)

    def admits(self, caller: WebCaller) -> bool:
        """Return whether a caller may use a route with this rule."""
        has_session = bool(caller.name) and not (caller.token_id or caller.awaits_second_factor)
        is_user = has_session and bool(caller.account_id)
        return {
            RouteAccess.PUBLIC: True,
            RouteAccess.LOGIN: True,
            RouteAccess.SECOND_FACTOR: caller.awaits_second_factor,
            RouteAccess.SESSION: has_session,
            RouteAccess.USER: is_user,
            RouteAccess.ADMIN_ACCOUNT: is_user and caller.is_admin,
            RouteAccess.DOMAIN_ADMIN: has_session and caller.is_admin,
            RouteAccess.ADMIN: has_session and caller.authority.is_global,
            RouteAccess.TOKEN: bool(caller.token_id),
        }[self]

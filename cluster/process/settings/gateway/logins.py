"""The gateway's settings for the order of login back ends, and for master users."""

from __future__ import annotations

from typing import Annotated, Literal, Self, get_args

from pydantic import Field, model_validator

from mailraft.cluster.process.settings.fields import Domain, require_pattern
from mailraft.cluster.process.settings.gateway.addresses import AddressSettings
from mailraft.cluster.process.settings.gateway.hook import HookSettings
from mailraft.cluster.process.settings.gateway.ldap import LdapSettings
from mailraft.cluster.process.settings.gateway.oauth import OAuthSettings
from mailraft.cluster.process.settings.gateway.postfix import PostfixSettings

# Each back end other than the store has a table of settings with the same name.
BackendName = Literal["store", "hook", "ldap", "oauth"]

_MasterUserSeparator = Annotated[
    str,
    require_pattern(
        r"[^\w\s@.+-]", "must be one punctuation character other than @, ., +, - and _, such as *"
    ),
]


class LoginBackendSettings(AddressSettings):
    """The login back ends and the master users, which gateways and web processes share."""

    login_backends: list[BackendName] = Field(default=["store"], min_length=1)
    """Login back ends, in the order in which they are asked: store, hook, ldap or oauth.

    Each back end other than the store is configured in the table of the same name.
    """
    login_recipient_domains: list[Domain] = Field(default_factory=list)
    """Domains, besides `domains`, for whose addresses the login back ends are asked.

    The account of a user in such a domain is named after the full address.
    """
    master_users: list[Annotated[str, Field(min_length=1)]] = Field(default_factory=list)
    """Exact ids of the accounts that may log in as any other user with their own credentials.

    They can do so only on a gateway. A web process protects them like the accounts of admins.
    """
    hook: HookSettings | None = None
    """The HTTP hook, if `login_backends` lists it."""
    ldap: LdapSettings | None = None
    """The LDAP directory, if `login_backends` lists it."""
    oauth: OAuthSettings | None = None
    """The OpenID provider, if `login_backends` lists it."""

    @model_validator(mode="after")
    def _backends_match_tables(self) -> Self:
        if len(set(self.login_backends)) != len(self.login_backends):
            raise ValueError("login_backends: a back end is listed twice")
        for name in get_args(BackendName)[1:]:
            is_listed, has_table = name in self.login_backends, getattr(self, name) is not None
            if is_listed and not has_table:
                raise ValueError(f"{name}: this table is required if login_backends lists {name}")
            if has_table and not is_listed:
                raise ValueError(f"login_backends: must list {name} if the table [{name}] is set")
            # Without domains, a user alice@example.com would get the account of the local alice.
            if is_listed and not self.domains:
                raise ValueError(f"domains: required if login_backends lists {name}")
        return self


class LoginSettings(LoginBackendSettings, PostfixSettings):
    """The settings for logins to a gateway."""

    master_user_separator: _MasterUserSeparator = "*"
    """Character that separates the user from the master user in the login name `user*master`."""

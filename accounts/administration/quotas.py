"""Checks the quota that a caller asks for, and fills in the defaults of a new account."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import AuthorityLimitError, InvalidValueError
from mailraft.common.sizes import format_size

QUOTA_MAX: Final = 2**53 - 1  # JSON parsers agree on integers up to this one (RFC 8259 section 6).


@dataclass(frozen=True, slots=True)
class AccountLimits:
    """The quota and the undelete window of an account. None leaves a value unspecified.

    A quota of 0 is unlimited, and a window of 0 is that of the cluster.
    """

    max_bytes: int | None = None
    max_messages: int | None = None
    undelete_window_ms: int | None = None


async def complete_quota(context: AdminContext, wanted: AccountLimits) -> AccountLimits:
    """Fill in the cluster's default quota, reduced to the largest one that the caller may set."""
    if context.is_operator:  # As in CreateAccount, the default applies only without any quota.
        return wanted
    defaults = (await context.client.cluster_map()).policy
    if wanted.max_bytes is None:
        bounds = (defaults.default_max_bytes, context.authority.max_quota_bytes)
        wanted = replace(wanted, max_bytes=min(filter(None, bounds), default=0))
    if wanted.max_messages is None:
        wanted = replace(wanted, max_messages=defaults.default_max_messages)
    return wanted


def check_quota(context: AdminContext, wanted: AccountLimits) -> None:
    """Raise InvalidValueError or AuthorityLimitError unless the caller may set a quota."""
    for field, value in (("max_bytes", wanted.max_bytes), ("max_messages", wanted.max_messages)):
        if value is not None and not 0 <= value <= QUOTA_MAX:
            problem = f"the quota must be from 0 to {QUOTA_MAX}"
            context.refuse_or_warn(InvalidValueError(problem, field))
    largest = context.authority.max_quota_bytes
    if largest is not None and wanted.max_bytes is not None and not 0 < wanted.max_bytes <= largest:
        raise AuthorityLimitError(
            f"the quota must be at most {format_size(largest)}, and cannot be unlimited",
            "max_bytes",
        )

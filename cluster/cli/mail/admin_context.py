"""Gives a command the context with which it calls mailraft.accounts.administration."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.cluster.cli.mail.domain_table import load_domain_table
from mailraft.cluster.cli.session import CommandSession

if TYPE_CHECKING:
    from mailraft.accounts.administration.context import AdminContext
    from mailraft.accounts.shares.policy import SharingPolicy


async def load_admin_context(
    session: CommandSession, policy: SharingPolicy | None = None
) -> AdminContext:
    """Return the operator's context, which prints its warnings to standard error."""
    from mailraft.accounts.administration.context import AdminContext
    from mailraft.accounts.shares.policy import SharingPolicy

    await session.require_commits()
    if policy is None:
        policy = SharingPolicy.from_table(await load_domain_table(session))
    return AdminContext.for_operator(session.client, policy=policy, warn=session.warn)

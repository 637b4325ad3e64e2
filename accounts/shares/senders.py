"""Finds the users who may send mail from the addresses of another account."""

from __future__ import annotations

from collections.abc import Callable

from mailraft.accounts.shares.grantees import filter_current
from mailraft.accounts.shares.groups import list_members
from mailraft.accounts.shares.names import GROUP_ACCOUNT_PREFIX
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.v1 import common_pb2
from mailraft.wire.name_search import TEAM_ATTRIBUTE


async def list_delegated_senders(
    client: AsyncClient,
    owner_id: str,
    is_revoked: Callable[[str, common_pb2.Grantee], bool] = lambda *_: False,
) -> set[str]:
    """Return the ids of the accounts that have send-as in an account, directly or by a group.

    `is_revoked` leaves out a grant in an account, or a member of a group, to predict a change.
    """
    try:
        grants = await client.list_rights(
            owner_id, account_wide_only=True, consistency=Consistency.LEASE
        )
        if any(each.send_as for each in grants):
            owner = await client.get_account(owner_id, consistency=Consistency.LEASE)
            if owner.disabled and TEAM_ATTRIBUTE in owner.attributes:
                return set()
    except errors.AccountNotFoundError, errors.UnimplementedError:
        return set()  # Only a login back end knows the user, or the router is older than 0.6.0.
    senders = set()
    for grant in await filter_current(client, [each for each in grants if each.send_as]):
        if is_revoked(owner_id, grant.grantee):
            continue
        if grant.grantee.kind == common_pb2.GRANTEE_KIND_ACCOUNT:
            senders.add(grant.grantee.name)
        else:
            group_id = GROUP_ACCOUNT_PREFIX + grant.grantee.name
            members = await list_members(client, grant.grantee)
            senders.update(each.name for each in members if not is_revoked(group_id, each))
    return senders

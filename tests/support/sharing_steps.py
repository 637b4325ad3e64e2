"""Grants rights by name, and finds out from the nodes what a user can reach."""

from __future__ import annotations

from contextlib import suppress

from mailraft.accounts.shares import groups
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import errors

POLICY = SharingPolicy()


async def create_accounts(client, *names):
    """Create some empty accounts."""
    for each in names:
        await client.create_account(each)


async def create_group(client, name, *members, **options):
    """Create a group, and return its account."""
    return (await groups.create_group(client, name, members, POLICY, **options))[0]


async def open_acl(client, owner, policy=POLICY, actor=None):
    """Return the access list of an owner."""
    return AccessList(client, owner, (await client.get_account(owner)).incarnation, policy, actor)


async def share(client, owner, grantee, rights="lr", path="INBOX", policy=POLICY, **options):
    """Set the rights of a grantee in a mailbox, or with an empty path in the whole account."""
    mailbox_id = path and (await client.find_mailbox(owner, path)).id
    await (await open_acl(client, owner, policy)).change(mailbox_id, grantee, rights, **options)


async def open_shares(client, user):
    """Return the shares of a user, as a new session has them."""
    return ShareFinder(client).for_user(user, (await client.get_account(user)).incarnation)


async def list_visible(client, user):
    """Return the user's rights in the mailboxes of others, by OWNER/PATH."""
    shares, visible = await open_shares(client, user), {}
    for owner in await shares.list_owners(exact=True):
        view = client.for_incarnation(owner.owner_id, owner.incarnation)
        view = view.for_principal(await shares.get_principal())
        with suppress(errors.AccountNotFoundError):
            for each in await view.list_mailboxes(owner.owner_id):
                visible["/".join([owner.owner_id, *each.parent_path, each.name])] = each.my_rights
    return visible

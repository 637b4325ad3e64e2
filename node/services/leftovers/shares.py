"""Removes the grants of deleted users and groups, and the pointers to deleted owners.

The membership of a group or a team is a grant too. Each command is conditional on the state in
which its rows were read, so that it cannot remove what a new account of the same name was given.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from urllib.parse import unquote

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import to_account_state
from mailraft.node.mailstore.rights import grants
from mailraft.node.services.leftovers.cleanup import STEP_ROWS, ShardCleanup
from mailraft.wire import rights, share_pointers


async def remove_grants(cleanup: ShardCleanup, prefix: bytes) -> None:
    """Remove the grants in one account whose grantees have been deleted."""
    start = keys.grantee(prefix)
    end = keys.prefix_end(start)
    while page := await cleanup.read_page(start, end):
        start = page[-1][0] + b"\0"
        holders = {key: _get_holder(value) for key, value in page}
        deleted = await cleanup.find_deleted([each for each in holders.values() if each[1]])
        await _revoke(cleanup, prefix, [key for key, each in holders.items() if each in deleted])


def _get_holder(stored: bytes) -> tuple[str, str]:
    """Return the account ID and the incarnation of a grantee. Some kinds have no incarnation."""
    grantee = grants.to_grant(record_pb2.GranteeRecord.FromString(stored), 0, 0).grantee
    return share_pointers.get_holder_id(grantee), grantee.incarnation


async def _revoke(cleanup: ShardCleanup, prefix: bytes, grantee_keys: list[bytes]) -> None:
    previous: list[command_pb2.GrantChange] = []
    while changes := list(islice(_build_revocations(cleanup.view, grantee_keys), STEP_ROWS)):
        account = cleanup.read_account(prefix)
        if account is None or changes == previous:  # The shard has rejected these changes.
            return
        action = command_pb2.SetRights(
            account_id=keys.parse_account(prefix).decode(),
            changes=changes,
            if_in_state=to_account_state(account),
        )
        await cleanup.commit(command_pb2.Command(set_rights=action))
        previous = changes


def _build_revocations(view: View, grantee_keys: list[bytes]) -> Iterator[command_pb2.GrantChange]:
    for key in grantee_keys:
        record = record_pb2.GranteeRecord.FromString(view.get(key) or b"")
        for mailbox in record.mailboxes:
            yield command_pb2.GrantChange(
                mailbox=mailbox,
                kind=record.kind,
                name=record.name,
                remove=rights.ALL | rights.SEND_AS,
            )


async def remove_pointers(cleanup: ShardCleanup, prefix: bytes) -> None:
    """Remove the pointers and views in one account whose owners have been deleted."""
    start = keys.document_content(prefix, share_pointers.PREFIX)
    end = keys.prefix_end(start)
    offset = len(start)
    views = keys.document_content(prefix, share_pointers.VIEW_PREFIX)
    while page := await cleanup.read_page(start, end):
        start = page[-1][0] + b"\0"
        pointers = [
            (unquote(key[offset:].decode()), content.decode(errors="replace"))
            for key, content in page
            if not key.startswith(views)
        ]
        for owner_id, incarnation in sorted(await cleanup.find_deleted(pointers)):
            await _delete_pointer(cleanup, prefix, owner_id, incarnation)


async def _delete_pointer(
    cleanup: ShardCleanup, prefix: bytes, owner_id: str, incarnation: str
) -> None:
    pointer = share_pointers.locate_pointer(owner_id)
    account = cleanup.read_account(prefix)
    content = cleanup.view.get(keys.document_content(prefix, pointer))
    if account is None or content != incarnation.encode():
        return
    action = command_pb2.WriteDocuments(
        account_id=keys.parse_account(prefix).decode(), if_in_state=to_account_state(account)
    )
    for name in (pointer, share_pointers.locate_view(owner_id)):
        action.document_changes.add(name=name, operation=command_pb2.DOCUMENT_OPERATION_DELETE)
    await cleanup.commit(command_pb2.Command(write_documents=action))

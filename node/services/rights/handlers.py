"""The handlers of RightsService."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights import grants
from mailraft.node.mailstore.rights.delegate import WHOLE_ACCOUNT, get_granted
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.leftovers.sweeper import find_sweeper
from mailraft.node.services.rights import grantees
from mailraft.node.services.rights.pointers import find_pointer_writer
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2
from mailraft.v1 import rights_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, rights, tokens

# A page ends after this many candidates even if it is empty.
SCANNED_GRANTS_MAX = 2_000
_REJECTIONS = (
    errors.NotLeaderError,
    errors.NotFoundError,
    errors.RightsMissingError,
    errors.StateMismatchError,
)


async def SetRights(request: pb.SetRightsRequest, call: HandlerCall) -> pb.SetRightsResponse:
    mutations.validate_request(request)
    feature_levels.require(feature_levels.SHARING, call.node.cluster.feature_level)
    if not 1 <= len(request.changes) <= limits.RIGHTS_CHANGES_MAX:
        raise validate.bad_field_error(
            "changes", f"must contain 1 to {limits.RIGHTS_CHANGES_MAX} changes"
        )
    action = command_pb2.SetRights(account_id=request.account_id)
    for number, change in enumerate(request.changes):
        await call.step.checkpoint()
        action.changes.append(_parse_change(change, request.account_id, f"changes[{number}]"))
    result = await _commit_with_pointers(request, action, call)
    return pb.SetRightsResponse(state=result.state, served=result.served)


async def _commit_with_pointers(
    request: pb.SetRightsRequest, action: command_pb2.SetRights, call: HandlerCall
) -> mutations.WriteResult:
    """Commit changes of rights, and then record the shares in the accounts of their grantees."""
    # The marks below are not part of the fingerprint, because the level may rise before a retry.
    fingerprint = mutations.fingerprint_action("set_rights", action, b"")
    granted = []
    for requested, parsed in zip(request.changes, action.changes, strict=True):
        if not parsed.add:
            continue
        if not requested.grant.unlisted:
            granted.append(requested.grant.grantee)
        elif call.node.cluster.feature_level >= feature_levels.SHARE_POINTERS:
            parsed.is_unlisted = True
    replica = call.node.replica_for_account(request.account_id)
    try:
        result = await _commit_within_limits(request, action, fingerprint, call)
        if granted and (writer := find_pointer_writer(call.node)):
            await writer.write(replica, request.account_id, granted, call.deadline_s)
    except _REJECTIONS:
        raise
    except BaseException:  # A call that has failed or was cancelled may still have granted rights.
        if granted and (writer := find_pointer_writer(call.node)):
            writer.postpone(replica, request.account_id)
        raise
    return result


async def _commit_within_limits(
    request: pb.SetRightsRequest,
    action: command_pb2.SetRights,
    fingerprint: bytes,
    call: HandlerCall,
) -> mutations.WriteResult:
    """Commit changes of rights. At a limit, remove the grants of deleted grantees first."""
    commit = partial(
        mutations.commit_action,
        request,
        call,
        "set_rights",
        action,
        request_fingerprint=fingerprint,
    )
    try:
        return await commit()
    except errors.LimitReachedError:
        sweeper = find_sweeper(call.node)
        if sweeper is None:
            raise
    replica = call.node.replica_for_account(request.account_id)
    # The caller must learn of the limit in time, even if the shards of the grantees are slow.
    with suppress(TimeoutError):
        async with asyncio.timeout((call.deadline_s - call.node.now_s()) / 2):
            await sweeper.remove_grants(replica, request.account_id)
    return await commit()


async def ListRights(request: pb.ListRightsRequest, call: HandlerCall) -> pb.ListRightsResponse:
    validate.check_account_id(request.account_id)
    id_prefix = b""
    if request.HasField("grantee"):
        grantees.check_grantee(request.grantee, "grantee")
        id_prefix = grants.compute_grantee_id(request.grantee.kind, request.grantee.name)
    scope = "ListRights", request.account_id, request.mailbox_id, id_prefix.hex()
    start = tokens.decode_page_token(request.page_token, scope) if request.page_token else b""
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    response = pb.ListRightsResponse(state=snapshot.state, served=snapshot.served)
    page_size = validate.resolve_page_size(request.page_size)
    for count, (position, grant) in enumerate(_scan(snapshot.view, request, id_prefix, start)):
        if count == SCANNED_GRANTS_MAX or len(response.grants) == page_size:
            response.next_page_token = tokens.encode_page_token(scope, position)
            break
        if grant is not None:
            response.grants.append(grant)
    return response


async def GetMyRights(request: pb.GetMyRightsRequest, call: HandlerCall) -> pb.GetMyRightsResponse:
    validate.check_account_id(request.account_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    mailbox, delegate = _find_mailbox(snapshot.view, request), snapshot.delegate
    mask = rights.ALL | rights.SEND_AS if delegate is None else delegate.get_rights(mailbox)
    return pb.GetMyRightsResponse(
        state=snapshot.state,
        served=snapshot.served,
        rights=rights.format_letters(mask),
        send_as=bool(mask & rights.SEND_AS),
        has_grants=delegate is None or bool(delegate.records),
    )


def _scan(
    view: View, request: pb.ListRightsRequest, id_prefix: bytes, start: bytes
) -> Iterator[tuple[bytes, pb.Grant | None]]:
    """Yield the position of each candidate from `start` on, with its grant if there is one."""
    named, prefix = _find_mailbox(view, request), account_key_prefix(request.account_id)
    only = [WHOLE_ACCOUNT, named] if named else []
    if request.account_wide_only:
        only = [WHOLE_ACCOUNT]
    first_mailbox, first_id = int.from_bytes(start[:4]), start[4:]
    for grantee_id, record in grants.scan_grantees(view, prefix, id_prefix, first_id):
        mailboxes = only or record.mailboxes[:]
        skipped = bisect_left(mailboxes, first_mailbox) if grantee_id == first_id else 0
        for mailbox in mailboxes[skipped:]:
            mask = get_granted(record, mailbox)
            grant = grants.to_grant(record, mailbox, mask) if mask else None
            yield mailbox.to_bytes(4) + grantee_id, grant


def _find_mailbox(view: View, request: pb.ListRightsRequest | pb.GetMyRightsRequest) -> int:
    if not request.mailbox_id:
        return WHOLE_ACCOUNT
    number = validate.parse_mailbox_id(request.mailbox_id)
    return queries.get_mailbox(view, request.account_id, number).mailbox


def _parse_change(requested: pb.RightsChange, owner_id: str, field: str) -> command_pb2.GrantChange:
    grant, grantee = requested.grant, requested.grant.grantee
    grantees.check_grantee(grantee, f"{field}.grant.grantee")
    try:
        mask = rights.parse_letters(grant.rights) | (rights.SEND_AS if grant.send_as else 0)
    except ValueError as error:
        raise validate.bad_field_error(f"{field}.grant.rights", str(error)) from None
    if grant.send_as and grant.mailbox_id:
        raise validate.bad_field_error(f"{field}.grant.send_as", "requires an empty mailbox_id")
    change = command_pb2.GrantChange(
        mailbox=validate.parse_mailbox_id(grant.mailbox_id) if grant.mailbox_id else WHOLE_ACCOUNT,
        kind=grantee.kind,
        name=grantee.name,
        incarnation=grantee.incarnation,
    )
    match requested.mode:
        case pb.RIGHTS_MODE_UNSPECIFIED | pb.RIGHTS_MODE_REPLACE:
            change.remove, change.add = rights.ALL | rights.SEND_AS, mask
        case pb.RIGHTS_MODE_ADD:
            change.add = mask
        case pb.RIGHTS_MODE_REMOVE:
            change.remove = mask
        case _:
            raise validate.bad_field_error(f"{field}.mode", "must be REPLACE, ADD or REMOVE")
    is_for_account = change.add and grantee.kind == common_pb2.GRANTEE_KIND_ACCOUNT
    if is_for_account and (grantee.name == owner_id or not grantee.incarnation):
        raise validate.bad_field_error(
            f"{field}.grant.grantee",
            "must be an account other than the owner, with its incarnation",
        )
    return change

"""The RPCs that list what can be undeleted: ListDeletedMailboxes and ListExpungedMessages."""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts import mailbox_tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import expunge, undelete
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.writing import mutations
from mailraft.v1 import mailbox_pb2, message_service_pb2
from mailraft.wire import errors, tokens


async def ListDeletedMailboxes(
    request: mailbox_pb2.ListDeletedMailboxesRequest, call: HandlerCall
) -> mailbox_pb2.ListDeletedMailboxesResponse:
    validate.check_account_id(request.account_id)
    token_scope = ("ListDeletedMailboxes", request.account_id)
    position = _decode_position(request.page_token, token_scope, 4)
    after, page_size = int.from_bytes(position), validate.resolve_page_size(request.page_size)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    state = queries.get_account_state(snapshot.view, request.account_id)
    response = mailbox_pb2.ListDeletedMailboxesResponse(
        state=snapshot.state, served=snapshot.served
    )
    tombstones = mailbox_tombstones.scan(
        snapshot.view, account_key_prefix(request.account_id), after
    )
    budget = ResponseBudget()
    jumps = ClockJumps.read(snapshot.view, call.node.wall_ms())
    for count, tombstone in enumerate(islice(tombstones, page_size + 1)):
        deleted = mailbox_pb2.DeletedMailbox(
            mailbox=convert.to_mailbox(tombstone.mailbox, state),
            parent_path=tombstone.parent_path,
            deleted_time_ms=tombstone.deleted_ms,
            deleted_modseq=tombstone.modseq,
        )
        if count == page_size or not budget.take(deleted.ByteSize()):
            response.next_page_token = tokens.encode_page_token(token_scope, after.to_bytes(4))
            break
        if mailbox_tombstones.compute_end_ms(tombstone, jumps) > jumps.now_ms:
            response.mailboxes.append(deleted)
        after = tombstone.mailbox.mailbox
    return response


async def ListExpungedMessages(
    request: message_service_pb2.ListExpungedMessagesRequest, call: HandlerCall
) -> message_service_pb2.ListExpungedMessagesResponse:
    account_id, selector = request.account_id, request.expunged
    validate.check_account_id(account_id)
    mailbox = validate.parse_mailbox_id(selector.mailbox_id) if selector.mailbox_id else 0
    token_scope = ("ListExpungedMessages", account_id, mailbox)
    position = _decode_position(request.page_token, token_scope, undelete.POSITION_BYTES)
    page_size, prefix = (
        validate.resolve_page_size(request.page_size),
        account_key_prefix(account_id),
    )
    snapshot = await read_levels.read_account(account_id, request.read_options, call)
    if task_queue.next_clearing_command(snapshot.view, prefix) is not None:
        # The messages of a large deleted mailbox become expunged rows only in maintenance steps.
        await clearing.finish(mutations.require_leader(account_id, call), account_id, call)
        snapshot = await read_levels.read_account(account_id, request.read_options, call)
    response = message_service_pb2.ListExpungedMessagesResponse(
        state=snapshot.state, served=snapshot.served
    )
    converter = convert.MessageConverter(
        snapshot.view, account_id, snapshot.account.creation_index, convert.ENVELOPE
    )
    rows = undelete.scan_expunged(snapshot.view, prefix, mailbox, position)
    budget = ResponseBudget()
    jumps = ClockJumps.read(snapshot.view, call.node.wall_ms())
    for count, (row_position, row) in enumerate(islice(rows, page_size + 1)):
        if row.expunged_ms < selector.from_ms:
            break
        expunged = _to_expunged_message(row, converter)
        if count == page_size or not budget.take(expunged.ByteSize()):
            response.next_page_token = tokens.encode_page_token(token_scope, position)
            break
        if expunge.is_recoverable(row, jumps):
            response.messages.append(expunged)
        position = row_position
    return response


def _to_expunged_message(
    row: record_pb2.ExpungedRecord, converter: convert.MessageConverter
) -> message_service_pb2.ExpungedMessage:
    message = converter.to_proto(row.message)
    listed = {each.mailbox_id for each in message.memberships}
    for each in row.message.memberships:  # The converter omits the mailboxes that were deleted.
        if (mailbox_id := tokens.format_mailbox_id(each.mailbox)) not in listed:
            message.memberships.add(mailbox_id=mailbox_id, uid=each.uid)
    return message_service_pb2.ExpungedMessage(
        message=message, expunged_time_ms=row.expunged_ms, expunged_modseq=row.modseq
    )


def _decode_position(token: str, token_scope: tuple[str | int, ...], size_bytes: int) -> bytes:
    if not token:
        return b""
    position = tokens.decode_page_token(token, token_scope)
    if len(position) != size_bytes:
        raise errors.BadPageTokenError
    return position

"""SharePointerService, which stores the pointer to an owner in the account of a grantee."""

from __future__ import annotations

import logging
import secrets
from itertools import islice
from typing import Final

from mailraft.internal.v1 import command_pb2, share_pointer_service_pb2_grpc
from mailraft.internal.v1 import share_pointer_service_pb2 as pb
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import documents
from mailraft.node.services import validate
from mailraft.node.services.accounts.accounts import AccountHandler
from mailraft.node.services.base import Context, HandlerCall, NodeBackend
from mailraft.node.services.names.service import ATTEMPT_TIMEOUT_S
from mailraft.node.services.reading.documents import GetDocuments
from mailraft.node.services.writing import mutations
from mailraft.node.services.writing.documents import parse_changes
from mailraft.v1 import account_pb2, common_pb2, document_pb2, error_pb2
from mailraft.wire import errors, share_pointers, tokens
from mailraft.wire.name_search import GROUP_ACCOUNT_PREFIX

log = logging.getLogger(__name__)

# Only a pointer that is a day old can be removed, so a young one needs no renewal.
RENEWAL_AGE_MS: Final = 3_600_000


class SharePointerService(share_pointer_service_pb2_grpc.SharePointerServiceServicer):
    """Implements SharePointerService of mailraft.internal.v1, also for callers in this node."""

    def __init__(self, node: NodeBackend) -> None:
        self._node = node

    async def WriteSharePointer(
        self, request: pb.WriteSharePointerRequest, context: Context
    ) -> pb.WriteSharePointerResponse:
        try:
            return await self.write(request)
        except errors.MailraftError as error:
            await errors.abort(context, error)

    async def write(self, request: pb.WriteSharePointerRequest) -> pb.WriteSharePointerResponse:
        """Store a pointer unless it exists. The caller retries after a conflict."""
        if request.cluster_id != self._node.cluster.cluster_id:
            raise validate.bad_field_error("cluster_id", "must be that of this node's cluster")
        call = HandlerCall(self._node, self._node.now_s() + ATTEMPT_TIMEOUT_S)
        mutations.require_leader(request.holder_id, call)
        stored = await _read_pointer(request, call)
        if stored is None and not request.holder_incarnation:
            await _create_holder(request.holder_id, call)
            stored = await _read_pointer(request, call)
        if stored is not None:
            try:
                await _update_pointer(request, stored, call)
            except errors.LimitReachedError as error:
                log.warning("shard %d: a share will not be listed: %s", request.shard, error)
        return pb.WriteSharePointerResponse()


async def _read_pointer(
    request: pb.WriteSharePointerRequest, call: HandlerCall
) -> document_pb2.GetDocumentsResponse | None:
    """Return the response with the pointer, if any, or None if its holder does not exist."""
    read = document_pb2.GetDocumentsRequest(
        account_id=request.holder_id, names=[share_pointers.locate_pointer(request.owner_id)]
    )
    read.read_options.consistency = common_pb2.CONSISTENCY_LEASE
    read.read_options.incarnation = request.holder_incarnation
    try:
        return await GetDocuments(read, call)
    except errors.AccountNotFoundError, errors.BadFieldError:
        return None
    except MailstoreError as rejection:
        if rejection.reason != error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND:
            raise errors.UnavailableError(str(rejection)) from None
        return None


async def _create_holder(holder_id: str, call: HandlerCall) -> None:
    request = account_pb2.CreateAccountRequest(
        account_id=holder_id, request_id=_create_request_id(call)
    )
    request.write_options.ack = common_pb2.ACK_LEVEL_QUORUM
    await AccountHandler().CreateAccount(request, call)


async def _update_pointer(
    request: pb.WriteSharePointerRequest,
    stored: document_pb2.GetDocumentsResponse,
    call: HandlerCall,
) -> None:
    write = document_pb2.WriteDocumentsRequest(
        account_id=request.holder_id, request_id=_create_request_id(call)
    )
    write.write_options.ack = common_pb2.ACK_LEVEL_QUORUM
    write.write_options.incarnation = request.holder_incarnation
    change = write.changes.add(name=share_pointers.locate_pointer(request.owner_id))
    change.put.content = request.owner_incarnation.encode()
    if stored.documents:
        [earlier] = stored.documents
        if not _is_outdated(earlier, request, call.node.wall_ms()):
            return
        change.if_etag = earlier.etag
        if earlier.content != change.put.content:
            view = write.changes.add(name=share_pointers.locate_view(request.owner_id))
            view.delete.SetInParent()
    else:
        _check_limit(mutations.require_leader(request.holder_id, call).view, request)
        change.if_absent = True
        if request.owner_id.startswith(GROUP_ACCOUNT_PREFIX):
            # This limit must be exact, because a principal with too many groups is invalid.
            write.write_options.if_in_state = stored.state
    changes = parse_changes(write.changes, "changes", call)
    action = command_pb2.WriteDocuments(account_id=write.account_id, document_changes=changes)
    await mutations.commit_action(write, call, "write_documents", action)


def _is_outdated(
    pointer: document_pb2.Document, request: pb.WriteSharePointerRequest, now_ms: int
) -> bool:
    try:
        stored = tokens.decode_incarnation(pointer.content.decode())
    except ValueError:
        return True
    requested = tokens.decode_incarnation(request.owner_incarnation)
    if stored != requested:
        return stored < requested  # A delayed call must not hide the successor of its owner.
    return request.renew and now_ms - pointer.modified_time_ms >= RENEWAL_AGE_MS


def _check_limit(view: View, request: pb.WriteSharePointerRequest) -> None:
    """Bound the cost of a login. One pointer above the limit tells it that some may be missing."""
    prefix = share_pointers.PREFIX
    limit = share_pointers.LISTED_OWNERS_MAX + share_pointers.GROUPS_MAX
    if request.owner_id.startswith(GROUP_ACCOUNT_PREFIX):
        prefix += GROUP_ACCOUNT_PREFIX
        limit = share_pointers.GROUPS_MAX
    rows = documents.scan_names(view, request.holder_id, 0, prefix)
    pointers = (name for name, _ in rows if not name.startswith(share_pointers.VIEW_PREFIX))
    if any(islice(pointers, limit, None)):
        raise errors.LimitReachedError(f"its grantee has more than {limit} shares or groups")


def _create_request_id(call: HandlerCall) -> bytes:
    """Return a new UUIDv7 (RFC 9562 section 5.7)."""
    data = bytearray(call.node.stamp_ms().to_bytes(6) + secrets.token_bytes(10))
    data[6] = 0x70 | data[6] & 0x0F
    data[8] = 0x80 | data[8] & 0x3F
    return bytes(data)

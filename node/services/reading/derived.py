"""The ListDerived RPC, which returns the parsed metadata of many messages and nothing else."""

from __future__ import annotations

from mailraft.node.mailstore.queries import queries
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import limits
from mailraft.wire.server.serialized import SerializedResponse, encode_tag
from mailraft.wire.varints import encode_varint

_DERIVED_TAG = encode_tag(pb.ListDerivedResponse.DESCRIPTOR.fields_by_name["derived"])


async def ListDerived(request: pb.ListDerivedRequest, call: HandlerCall) -> SerializedResponse:
    """Return a serialized page, into which the stored metadata is copied without being parsed."""
    account_id, uid_set = request.account_id, request.uid_set
    validate.check_account_id(account_id)
    ranges = validate.parse_uid_set(uid_set, "uid_set")
    number = validate.parse_mailbox_id(uid_set.mailbox_id)
    snapshot = await read_levels.read_account(account_id, request.read_options, call)
    matches, next_uid = queries.get_messages_by_uid(
        snapshot.view, account_id, number, uid_set.uid_validity, ranges, limits.PAGE_SIZE_MAX
    )
    uids, pieces, budget = list[int](), list[bytes](), ResponseBudget()
    for uid, record in matches:
        stored = record.derived
        if not budget.take(len(stored)):
            next_uid = uid
            break
        uids.append(uid)
        pieces += _DERIVED_TAG, encode_varint(len(stored)), stored
    response = pb.ListDerivedResponse(
        state=snapshot.state, served=snapshot.served, uids=uids, next_uid=next_uid
    )
    return SerializedResponse([response.SerializeToString(), *pieces])

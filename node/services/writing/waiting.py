"""The WaitCommitted RPC, which reports the outcome of a write acknowledged at level ACCEPTED."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2, error_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors

_LEVELS = (common_pb2.CONSISTENCY_UNSPECIFIED, common_pb2.CONSISTENCY_LINEARIZABLE)


async def WaitCommitted(
    request: pb.WaitCommittedRequest, call: HandlerCall
) -> pb.WaitCommittedResponse:
    """Report whether the write with the given request id was committed or lost.

    A barrier entry is appended after everything that this leader has accepted. Once the barrier is
    applied, a write that is not in the log before it can never be committed, because every later
    leader has the barrier at that index (leader completeness, Raft section 5.4).
    """
    validate.check_account_id(request.account_id)
    validate.check_request_id(request.request_id)
    if request.read_options.consistency not in _LEVELS:
        raise validate.bad_field_error("read_options.consistency", "must be LINEARIZABLE or unset")
    replica = mutations.require_leader(request.account_id, call)
    barrier = command_pb2.Command(read_barrier=command_pb2.ReadBarrier())
    try:
        await mutations.propose(replica, barrier, call)
    except errors.CommitUnknownError as error:
        error.detail = error_pb2.CommitUnknown(shard=replica.group, request_id=request.request_id)
        raise
    point = await replica.read(common_pb2.CONSISTENCY_LOCAL, deadline_s=call.deadline_s)
    if request.read_options.incarnation:
        expected = validate.parse_incarnation(request.read_options.incarnation)
        incarnations.check(point.view, request.account_id, expected)
    request_record = incarnations.find_request_result(
        point.view, request.request_id, request.account_id
    )
    response = pb.WaitCommittedResponse(
        served=read_levels.make_served(replica, point, call),
        outcome=pb.WAIT_OUTCOME_COMMITTED if request_record is not None else pb.WAIT_OUTCOME_LOST,
    )
    response.served.consistency_asked = common_pb2.CONSISTENCY_LINEARIZABLE
    response.served.consistency_met = common_pb2.CONSISTENCY_LINEARIZABLE
    try:
        state = queries.get_account_state(point.view, request.account_id)
        response.state = convert.to_state_token(state)
    except MailstoreError as rejection:  # The account was never created or has been deleted.
        if rejection.reason != error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND:
            raise
    return response

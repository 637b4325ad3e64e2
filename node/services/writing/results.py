"""Builds the per-recipient results of the DeliverMessages RPC."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.native.library import core
from mailraft.node.services import convert
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import errors, tokens


def serialize_results(replies: Sequence[command_pb2.DeliverReply]) -> list[bytes]:
    """Return a serialized RecipientResult for each recipient in the state machine's replies.

    The results lack the `served` field. A rejected recipient gets empty bytes.
    """
    native_results = core.build_results(b"".join([each.SerializeToString() for each in replies]))
    if native_results is not None:
        return native_results.results[:]
    return [
        b""
        if each.HasField("refusal")
        else to_success_result(each.message, each.state).SerializeToString()
        for reply in replies
        for each in reply.recipients[:]
    ]


def to_success_result(
    stored: command_pb2.StoredMessage, state: command_pb2.AccountState
) -> pb.RecipientResult:
    result, body = pb.RecipientResult(), stored.body
    result.message_id = tokens.format_message_id(stored.message)
    result.thread_id = tokens.format_thread_id(stored.thread)
    result.blob_id = tokens.format_blob_id(body.index, body.ordinal, state.creation_index)
    result.state = convert.to_state_token(state)
    convert.add_memberships(result.memberships, stored.memberships)
    return result


def set_error(results: Iterable[pb.RecipientResult], error: errors.MailraftError) -> None:
    for result in results:
        result.Clear()
        result.code = error.code.value[0]
        result.reason = error.reason
        result.message = error.format_message(256)
        result.retry_after_ms = error.retry_after_ms or 0

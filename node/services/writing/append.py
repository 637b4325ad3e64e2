"""The AppendMessages RPC, which adds several messages to one account atomically."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import convert, validate
from mailraft.node.services.base import Call
from mailraft.node.services.reading import blob_source
from mailraft.node.services.writing import internal_time, mutations
from mailraft.node.services.writing.content import Budget, prepare
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, tokens

ITEMS_MAX = 256


async def AppendMessages(
    request: pb.AppendMessagesRequest, call: Call
) -> pb.AppendMessagesResponse:
    mutations.check(request)
    mutations.if_in_state(request.write_options)  # Reject a malformed token before reading bodies.
    if not 1 <= len(request.messages) <= ITEMS_MAX:
        raise validate.bad("messages", f"must contain 1 to {ITEMS_MAX} messages")
    replica = mutations.leader(request.account_id, call)
    action = command_pb2.Append(account_id=request.account_id)
    budget, dictionary = Budget(), bodies.dictionary_at(call.node.cluster.feature_level)
    packed: list[bytes] = []
    said: list[bytes] = []
    for number, asked in enumerate(request.messages):
        await call.step.give_way()
        field = f"messages[{number}]"
        item = action.items.add()
        _place(asked, item, field, call)
        derived = asked.derived if asked.HasField("derived") else None
        match asked.WhichOneof("source"):
            case "content":
                content = await prepare(
                    asked.content, derived, budget, f"{field}.content", dictionary
                )
                content.fill(item, ordinal=len(packed))
                packed.append(content.packed)
                said.append(content.sha256)
            case "blob_id":
                blob = await blob_source.named(
                    replica,
                    request.account_id,
                    request.request_id,
                    validate.blob_id(asked.blob_id),
                    derived,
                    budget,
                    call,
                )
                item.blob.CopyFrom(blob.position)
                item.derived = blob.derived
                said.append(blob.sha256)
            case _:
                raise validate.bad(field, "either content or blob_id must be set")
        said.append(mutations.placement(item.targets, item.keywords, item.internal_time_ms))
        said.append(b"deleted" if item.deleted else b"")
        if item.uid:
            said.append(b"uid %d" % item.uid)
    fingerprint = mutations.fingerprint("append", *said)
    done = await mutations.change(
        request, call, "append", action, request_fingerprint=fingerprint, bodies=packed
    )
    response = pb.AppendMessagesResponse(state=done.state, served=done.served)
    for stored in done.reply.append.messages:
        await call.step.give_way()
        shown = response.messages.add(
            message_id=tokens.message_id(stored.message),
            blob_id=tokens.blob_id(stored.body.index, stored.body.ordinal),
            thread_id=tokens.thread_id(stored.thread),
            size_bytes=stored.size_bytes,
        )
        convert.add_memberships(shown.memberships, stored.memberships)
    return response


def _place(asked: pb.AppendItem, item: command_pb2.AppendItem, field: str, call: Call) -> None:
    """Validate a message's mailboxes, flags, time and UID, and copy them into the command."""
    item.targets.extend(validate.targets(asked.targets, f"{field}.targets"))
    item.keywords.extend(validate.keywords(asked.keywords, f"{field}.keywords"))
    internal_time.copy_into(item, asked, call)
    validate.internal_time(item.internal_time_ms, f"{field}.internal_time_ms")
    item.deleted, item.uid = asked.deleted, asked.uid

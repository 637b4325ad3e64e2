"""Converts model calls into client calls, and client results into model outcomes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from enum import IntEnum
from typing import Any, NamedTuple

from google.protobuf.message import Message

import grpc_outcomes
import mailbox_driver as d
from grpc_requests import mailbox_id, message_ids
from mailraft.client import NewMessage, Receipt, Recipient
from mailraft.v1 import common_pb2, delivery_pb2, mailbox_pb2, message_service_pb2
from mailraft.wire import tokens

LIST_ITEMS_MAX, CHARS = 6, 60  # Transcripts truncate lists and values to these lengths.
# Most client methods do not return the account state, which is recorded in the session.
_STATELESS = d.State((0, 0), 0)
_NO_STATE = tokens.encode_state(tokens.StateToken(0, 0, 0))


class ClientCall(NamedTuple):
    """A method name and its arguments, valid for both AsyncClient and Client."""

    method: str
    arguments: tuple[Any, ...]
    options: Mapping[str, Any]

    def __str__(self) -> str:
        parts = [_abbreviate(each) for each in self.arguments]
        options = self.options.items()
        parts += [f"{name}={_abbreviate(each)}" for name, each in options if each not in ("", None)]
        return f"{self.method}({', '.join(parts)})"


def to_client_call(call: d.Call) -> ClientCall:
    """Return the client call that corresponds to a model call."""
    match call:
        case d.CreateAccount():
            return ClientCall("create_account", (call.account,), {"max_bytes": call.quota_bytes})
        case d.SetQuota():
            return ClientCall("update_account", (call.account,), {"max_bytes": call.quota_bytes})
        case d.DeleteAccount():
            return ClientCall("delete_account", (call.account,), {"force": call.force})
        case d.CreateMailbox() | d.UpdateMailbox() | d.DeleteMailbox():
            return _mailbox_call(call)
        case d.Deliver() | d.Append():
            return _delivery_call(call)
        case d.Undelete():
            return _undelete(call)
        case _:
            return _change(call)


def to_outcome(result: Any) -> d.Success | d.RejectedCall:
    """Convert the return value of a client method into a model outcome."""
    match result:
        case d.RejectedCall():
            return result
        case Receipt():
            done = grpc_outcomes.to_delivery_outcome(result.recipients)
            assert isinstance(done, d.DeliveryOutcomes)
            (one,) = done.results
            assert isinstance(one, d.Success)
            return d.Success(_STATELESS, stored=one.stored)
        case mailbox_pb2.Mailbox():
            return d.Success(_STATELESS, mailbox=grpc_outcomes.mailbox_number(result.id))
        case Sequence():
            reply = delivery_pb2.AppendMessagesResponse(state=_NO_STATE, messages=result)
            return grpc_outcomes.to_outcome(reply)
        case _ if hasattr(result, "served"):
            done = grpc_outcomes.to_outcome(result)
            return replace(done, resume_uid=1) if getattr(result, "more", False) else done
        case _:
            return d.Success(_STATELESS)


def _mailbox_call(call: d.CreateMailbox | d.UpdateMailbox | d.DeleteMailbox) -> ClientCall:
    match call:
        case d.CreateMailbox():
            options: dict[str, Any] = {"parent_id": mailbox_id(call.parent)}
            return ClientCall("create_mailbox", (call.account, call.name), options)
        case d.DeleteMailbox():
            options = {"force": call.force}
            return ClientCall("delete_mailbox", (call.account, mailbox_id(call.mailbox)), options)
        case d.UpdateMailbox():
            options = {} if call.name is None else {"name": call.name}
            if call.parent is not None:
                options["parent_id"] = mailbox_id(call.parent)
            return ClientCall("update_mailbox", (call.account, mailbox_id(call.mailbox)), options)


def _delivery_call(call: d.Deliver | d.Append) -> ClientCall:
    if isinstance(call, d.Deliver):
        (to,) = call.to
        mailboxes = [mailbox_id(mailbox) for mailbox in to.mailboxes]
        recipient = Recipient(to.account, mailboxes, to.keywords)
        when = _time(call.received_ms)
        return ClientCall("deliver", (call.raw, [recipient]), {"internal_time": when})
    messages = [
        NewMessage(item.raw, item.keywords, _time(item.received_ms), item.deleted)
        for item in call.items
    ]
    (boxes_of_all,) = {item.mailboxes for item in call.items}
    (mailbox,) = boxes_of_all
    return ClientCall("append", (call.account, messages, mailbox_id(mailbox)), {})


def _undelete(call: d.Undelete) -> ClientCall:
    chosen: Any = message_ids(call.ids)
    if not call.ids:
        chosen = message_service_pb2.ExpungedSince(
            mailbox_id=mailbox_id(call.mailbox), from_ms=call.since_ms
        )
    to = mailbox_id(call.target) if call.target else None
    return ClientCall("undelete_messages", (call.account, chosen), {"to": to})


def _change(call: d.Call) -> ClientCall:
    assert isinstance(call, d.ModifyKeywords | d.UpdateMemberships | d.Move | d.Copy | d.Expunge), (
        call
    )
    selector: Any = message_ids(call.selector.ids)
    if call.selector.mailbox:
        selector = common_pb2.UidSet(
            mailbox_id=mailbox_id(call.selector.mailbox),
            uid_validity=call.selector.uid_validity,
            ranges=[uid for pair in call.selector.uids for uid in pair],
        )
    chosen = (call.account, selector)
    match call:
        case d.ModifyKeywords():
            options: dict[str, Any] = {
                "add": call.add,
                "remove": call.remove,
                "replace": call.replace,
                "unchanged_since": call.unchanged_since,
                "deleted": call.deleted,
            }
            return ClientCall("modify_keywords", chosen, _drop_defaults(options))
        case d.UpdateMemberships():
            options = {
                "add": [mailbox_id(mailbox) for mailbox in call.add],
                "remove": [mailbox_id(mailbox) for mailbox in call.remove],
                "deleted": {mailbox_id(mailbox): flag for mailbox, flag in call.deleted},
                "unchanged_since": call.unchanged_since,
            }
            return ClientCall("update_memberships", chosen, _drop_defaults(options))
        case d.Move():
            options = {"source": mailbox_id(call.source)}
            return ClientCall(
                "move_messages", (*chosen, mailbox_id(call.target)), _drop_defaults(options)
            )
        case d.Copy():
            options = {"duplicate": call.duplicate}
            return ClientCall(
                "copy_messages", (*chosen, mailbox_id(call.target)), _drop_defaults(options)
            )
        case d.Expunge():
            return ClientCall(
                "expunge_messages", chosen, _drop_defaults({"only_deleted": call.only_deleted})
            )


def _drop_defaults(options: dict[str, Any]) -> dict[str, Any]:
    """Drop the options that have no effect. An empty `replace` stays, as it clears all keywords."""
    return {
        name: value
        for name, value in options.items()
        if value or (value is not None and name in {"replace", "unchanged_since", "deleted"})
    }


def _time(received_ms: int) -> datetime | None:
    return datetime.fromtimestamp(received_ms / 1000, UTC) if received_ms else None


def _abbreviate(value: object) -> str:
    match value:
        case IntEnum():
            return value.name
        case datetime():
            return f"{value:%H:%M:%S}"
        case Recipient():
            return f"{value.account_id}: {_abbreviate(value.mailboxes)}"
        case Message():
            return "{" + " ".join(str(value).split()) + "}"
        case list() | tuple():
            more = f", ... {len(value)} in total" if len(value) > LIST_ITEMS_MAX else ""
            return f"[{', '.join(map(_abbreviate, value[:LIST_ITEMS_MAX]))}{more}]"
        case _:
            text = repr(value)
            return text if len(text) < CHARS else text[: CHARS - 3] + "..."

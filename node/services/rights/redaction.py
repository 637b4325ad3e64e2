"""Removes from a response what its objects say about parts of the account that are hidden."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.v1 import common_pb2, delivery_pb2, display_pb2, mailbox_pb2, query_pb2, search_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import rights, tokens

_NAMING_FIELDS = frozenset({"id", "parent_id", "name", "role", "etag"})


def redact_messages(response: Any, delegate: Delegate) -> None:
    """Remove the stored threads and the unreadable memberships from any response.

    A thread ID would tell whether a hidden message has a certain Message-ID. The rows of
    threads, BatchGetThreads and GetDisplayThread come from a PartialIndex, and need no redaction.
    """
    messages: Iterable[Any] = ()
    match response:
        case pb.GetMessageResponse() | display_pb2.GetDisplayMessageResponse():
            messages = [response.message]
        case pb.BatchGetMessagesResponse() | pb.ListMessagesResponse():
            messages = response.messages
        case search_pb2.SearchMessagesResponse():
            messages, response.examined_messages = response.messages, 0
        case query_pb2.QueryMessagesResponse():
            messages = [each.message for each in response.rows if not each.HasField("thread")]
        case query_pb2.ListQueryChangesResponse():
            messages = [each.message for each in response.added if not each.HasField("thread")]
        case pb.UpdateMembershipsResponse():
            for change in response.changed:
                _redact_memberships(change.memberships, delegate)
        case delivery_pb2.AppendMessagesResponse():
            for appended in response.messages:
                appended.thread_id = ""
        case _:
            pass
    for message in messages:
        message.thread_id = ""
        message.original_thread_id = ""
        if len(message.memberships) > 1:  # The delegate can read at least one of them.
            _redact_memberships(message.memberships, delegate)


def redact_mailbox(mailbox: mailbox_pb2.Mailbox, delegate: Delegate) -> None:
    """Reduce a mailbox to the fields that a delegate may see, and add the delegate's rights."""
    mask = delegate.get_rights(tokens.parse_mailbox_id(mailbox.id))
    if not mask & rights.READ:
        for field, _ in mailbox.ListFields():
            if field.name not in _NAMING_FIELDS:
                mailbox.ClearField(field.name)  # type: ignore[arg-type]  # it is a field's name
    # The attributes of the INBOX hold the keywords and subscriptions of the whole account.
    if mailbox.role == common_pb2.MAILBOX_ROLE_INBOX and not delegate.reads_everything:
        mailbox.ClearField("attributes")
    mailbox.subscribed, mailbox.my_rights = False, rights.format_letters(mask)


def add_parent_path(mailbox: mailbox_pb2.Mailbox, view: View, account_id: str) -> None:
    """Add the names of a mailbox's ancestors, which a delegate may be unable to look up."""
    parent = tokens.parse_mailbox_id(mailbox.parent_id) if mailbox.parent_id else 0
    while parent:
        record = queries.get_mailbox(view, account_id, parent)
        mailbox.parent_path.insert(0, record.name)
        parent = record.parent


def _redact_memberships(memberships: Any, delegate: Delegate) -> None:
    for position in reversed(range(len(memberships))):
        if not delegate.has(tokens.parse_mailbox_id(memberships[position].mailbox_id), rights.READ):
            del memberships[position]

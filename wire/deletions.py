"""The requests that can delete mail, and the session on whose behalf a gateway makes them.

The session is a context variable and not a view of the client, so that every call of a session's
task names it, whichever component makes the call. A task that serves several users must therefore
not be created by the task of a session.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from mailraft.v1 import account_pb2, common_pb2, delivery_pb2, mailbox_pb2, message_service_pb2

# These requests remove mail, or decide when it expires and how long it can be undeleted.
_DELETING_REQUESTS = frozenset(
    {
        account_pb2.CreateAccountRequest,
        account_pb2.DeleteAccountRequest,
        account_pb2.UpdateAccountRequest,
        mailbox_pb2.CreateMailboxRequest,
        mailbox_pb2.DeleteMailboxRequest,
        mailbox_pb2.UpdateMailboxRequest,
        message_service_pb2.ExpungeMessagesRequest,
    }
)

current_session: ContextVar[common_pb2.UserSession | None] = ContextVar(
    "mailraft_user_session", default=None
)


def may_delete(request: Any) -> bool:
    """Return whether a request for one account can cause a record in the deletion log."""
    if type(request) is delivery_pb2.AppendMessagesRequest:
        return bool(request.replace_message_id)
    return type(request) in _DELETING_REQUESTS


def attach_session(request: Any) -> None:
    """Name the current session, if there is one, in a request that may delete mail."""
    session = current_session.get()
    if session is not None and may_delete(request):
        request.write_options.session.CopyFrom(session)


@contextmanager
def act_for_session(session: common_pb2.UserSession | None) -> Iterator[None]:
    """Attribute the deletions that the current task makes within the block to a session."""
    token = current_session.set(session)
    try:
        yield
    finally:
        current_session.reset(token)

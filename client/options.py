"""The keyword options of client calls: read consistency, write durability and the deadline.

Every read accepts ReadArgs and every mutation accepts WriteArgs, so a keyword has the same meaning
in all methods.
"""

from __future__ import annotations

import difflib
import enum
import functools
import inspect
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, TypedDict

from mailraft.v1 import common_pb2, message_pb2, search_pb2


class Consistency(enum.IntEnum):
    """The read consistency level.

    A read whose level cannot be met fails and is never downgraded.
    """

    LINEARIZABLE = common_pb2.CONSISTENCY_LINEARIZABLE
    """The read sees every write that was acknowledged before it began."""
    QUORUM = common_pb2.CONSISTENCY_QUORUM
    """The read uses the most recent of `replicas` replicas (0: a majority) and needs no leader."""
    SESSION = common_pb2.CONSISTENCY_SESSION
    """Any replica serves the read, with at least what the session has seen. This is the default."""
    BOUNDED = common_pb2.CONSISTENCY_BOUNDED
    """Any replica serves the read, with data that is at most `max_staleness_ms` old."""
    LOCAL = common_pb2.CONSISTENCY_LOCAL
    """Any replica serves the read from its committed data, whose age is in `served.age_ms`."""
    LEASE = common_pb2.CONSISTENCY_LEASE
    """The read sees every write that was acknowledged before it began, provided that no node's
    clock runs more than 1.25 times as fast as another's. The leader usually serves it alone.
    """


class Ack(enum.IntEnum):
    """The write acknowledgement level: how durable a write must be before the call returns.

    A write is rejected if too few replicas are available for its level.
    """

    ACCEPTED = common_pb2.ACK_LEVEL_ACCEPTED
    """The write is on the leader's disk and can be lost with it.

    The cluster must allow this level.
    """
    QUORUM = common_pb2.ACK_LEVEL_QUORUM
    """The write is on a majority of disks and applied at the leader. This is the usual default."""
    REPLICAS = common_pb2.ACK_LEVEL_REPLICAS
    """The write meets QUORUM and is on the disks of `replicas` voters."""
    EACH_ZONE = common_pb2.ACK_LEVEL_EACH_ZONE
    """The write meets QUORUM and is on disk in every zone of the shard."""
    ALL = common_pb2.ACK_LEVEL_ALL
    """The write meets QUORUM and is on the disk of every voter."""


class MailboxRole(enum.IntEnum):
    """The special use of a mailbox (RFC 6154; RFC 8621, section 2), unique within an account."""

    NONE = common_pb2.MAILBOX_ROLE_UNSPECIFIED
    INBOX = common_pb2.MAILBOX_ROLE_INBOX
    ALL = common_pb2.MAILBOX_ROLE_ALL
    ARCHIVE = common_pb2.MAILBOX_ROLE_ARCHIVE
    DRAFTS = common_pb2.MAILBOX_ROLE_DRAFTS
    FLAGGED = common_pb2.MAILBOX_ROLE_FLAGGED
    IMPORTANT = common_pb2.MAILBOX_ROLE_IMPORTANT
    JUNK = common_pb2.MAILBOX_ROLE_JUNK
    SENT = common_pb2.MAILBOX_ROLE_SENT
    TRASH = common_pb2.MAILBOX_ROLE_TRASH
    SUBSCRIBED = common_pb2.MAILBOX_ROLE_SUBSCRIBED
    MEMOS = common_pb2.MAILBOX_ROLE_MEMOS
    SCHEDULED = common_pb2.MAILBOX_ROLE_SCHEDULED
    SNOOZED = common_pb2.MAILBOX_ROLE_SNOOZED


class MessageView(enum.IntEnum):
    """The set of message fields that a response includes."""

    BASIC = message_pb2.MESSAGE_VIEW_BASIC
    """This view has all fields except `derived`.

    It is the cheapest and suffices for synchronizing.
    """
    ENVELOPE = message_pb2.MESSAGE_VIEW_ENVELOPE
    """This view adds `derived` to BASIC, but without preview and has_attachment."""
    FULL = message_pb2.MESSAGE_VIEW_FULL
    """This view adds all of `derived` to BASIC."""
    HEADER = message_pb2.MESSAGE_VIEW_HEADER
    """This view adds `header` and `crlf_size_bytes` to BASIC, in get_message and get_messages
    only.
    """


class MessageOrder(enum.IntEnum):
    """The sort order of a mailbox listing.

    A page costs the same in any order and at any position.
    """

    UID_ASC = message_pb2.MESSAGE_ORDER_UID_ASC
    UID_DESC = message_pb2.MESSAGE_ORDER_UID_DESC
    RECEIVED_ASC = message_pb2.MESSAGE_ORDER_RECEIVED_ASC
    RECEIVED_DESC = message_pb2.MESSAGE_ORDER_RECEIVED_DESC


class ObjectType(enum.IntEnum):
    """The types of object whose changes can be listed and watched."""

    ACCOUNT = common_pb2.OBJECT_TYPE_ACCOUNT
    MAILBOX = common_pb2.OBJECT_TYPE_MAILBOX
    MESSAGE = common_pb2.OBJECT_TYPE_MESSAGE
    THREAD = common_pb2.OBJECT_TYPE_THREAD
    DOCUMENT = common_pb2.OBJECT_TYPE_DOCUMENT  # It is reported only if `types` names it.
    SUBMISSION = common_pb2.OBJECT_TYPE_SUBMISSION  # Only watch_feed reports it, on request.


class ReadLevel(TypedDict, total=False):
    """The consistency options of one read, or the default options for all reads of a client."""

    consistency: Consistency
    """The read consistency level. The default is the client's level, or else SESSION."""
    replicas: int
    """The number of replicas that a Consistency.QUORUM read consults. The default is a majority."""
    max_staleness_ms: int
    """The maximum data age for a Consistency.BOUNDED read, from 1 to 3,600,000 milliseconds."""


class ReadArgs(ReadLevel, total=False):
    """The keyword options that every read about an account accepts."""

    min_state: str
    """The oldest account state that the read may return.

    With SESSION, it defaults to the session's.
    """
    replica: int
    """The id of the only replica that may serve the read.

    An unknown id raises ReplicaNotFoundError.
    """
    deadline_s: float
    """The time limit of the call in seconds, including retries. The default is the client's."""


class ListArgs(ReadArgs, total=False):
    """The keyword options of list_messages and iter_messages."""

    order: MessageOrder
    """The sort order of the messages. The default is UID_ASC."""
    page_size: int
    """The maximum number of messages per page, up to 1,000. The default is 100."""
    view: MessageView
    """The message fields to return. The default is BASIC."""
    only: search_pb2.MessageFilter
    """A filter that the listed messages must match.

    By default, all messages are listed.

    It may use only fields of the message's own record; otherwise FilterUnsupportedError is raised.
    """
    start_uid: int
    """The UID at which the first page starts, if the order is by UID.

    The default is the first UID.
    """
    uid_validity: int
    """The UIDVALIDITY that the mailbox must have, or 0.

    A mismatch raises UidValidityMismatchError.
    """


class SearchArgs(ReadArgs, total=False):
    """The keyword options of search_messages and iter_search."""

    sort: Sequence[search_pb2.SortKey]
    """Up to four sort keys. By default, results are sorted by received time, newest first."""
    collapse_threads: bool
    """Return only the first match of each thread."""
    page_size: int
    """The maximum number of messages per page, up to 1,000. The default is 100."""
    view: MessageView
    """The message fields to return. The default is BASIC."""


class QueryArgs(ReadArgs, total=False):
    """The keyword options of query_messages and list_query_changes."""

    search: str
    """What a user has typed into a search box, such as "from:anna has:attachment printer". Pass
    None as the mailbox to search all mailboxes."""
    time_zone: str
    """The IANA time zone of the dates in `search`. The default is UTC."""
    snippets: bool
    """Give each row a `snippet`, which shows where its message matches."""
    only: search_pb2.MessageFilter
    """List only the messages that match this filter."""
    sort: Sequence[search_pb2.SortKey]
    """Up to four sort keys. By default, the list is sorted by received time, newest first."""
    collapse_threads: bool
    """List threads: each row has the first match of a thread, and a summary of that thread."""
    view: MessageView
    """The message fields to return. The default is FULL."""


class WriteLevel(TypedDict, total=False):
    """The durability options of one write, or the default options for all writes of a client."""

    ack: Ack
    """The write acknowledgement level. The default is the client's level, or else the cluster's."""
    replicas: int
    """The number of voters that must store an Ack.REPLICAS write.

    It must be at least a majority.
    """


class WriteArgs(WriteLevel, total=False):
    """The keyword options that every mutation accepts."""

    if_in_state: str
    """The exact state that the account must be in. A mismatch raises StateMismatchError."""
    request_id: bytes
    """The idempotency key of the mutation, which is a 16-byte UUIDv7.

    By default, a new id is generated and kept for all retries of the call. Pass your own id to
    retry in another process or after a crash. Within 7 days, the mutation takes effect only once.
    """
    deadline_s: float
    """The time limit of the call in seconds, including retries. The default is the client's."""


def reject_unknown_keywords(given: Iterable[str], known: Collection[str], where: str) -> None:
    """Raise TypeError for a keyword that is not in `known`, and suggest the closest known one."""
    for keyword in given:
        if keyword not in known:
            matches = difflib.get_close_matches(keyword, sorted(known), 1)
            hint = (
                f"did you mean {matches[0]!r}?"
                if matches
                else f"the valid keywords are {', '.join(sorted(known))}"
            )
            raise TypeError(f"{where} got an unexpected keyword argument {keyword!r}: {hint}")


def validate_keywords[ClientType](client: type[ClientType]) -> type[ClientType]:
    """Decorate a client class so that its methods with `**args` reject unknown keywords."""
    for name, method in inspect.getmembers(client, inspect.isfunction):
        kind = str(method.__annotations__.get("args", ""))
        if kind.startswith("Unpack["):
            options = method.__globals__[kind[len("Unpack[") : -1]]
            setattr(client, name, _wrap_with_validation(method, options))
    return client


def _wrap_with_validation(method: Callable[..., Any], options: type) -> Callable[..., Any]:
    known = {*inspect.signature(method).parameters, *options.__annotations__} - {"self", "args"}
    where = f"{method.__name__}()"

    @functools.wraps(method)
    async def async_wrapper(*values: Any, **args: Any) -> Any:
        if not known.issuperset(args):
            reject_unknown_keywords(args, known, where)
        return await method(*values, **args)

    @functools.wraps(method)
    def wrapper(*values: Any, **args: Any) -> Any:
        reject_unknown_keywords(args, known, where)
        return method(*values, **args)

    # A coroutine function must remain one, because mock libraries inspect that property.
    return async_wrapper if inspect.iscoroutinefunction(method) else wrapper

"""Functions that convert the arguments of both clients to protobuf messages, without any I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

from google.protobuf import field_mask_pb2

from mailraft.client import content
from mailraft.client.failures import IntegrityError, LevelNotMetError
from mailraft.client.ids import request_ids
from mailraft.client.options import (
    Consistency,
    ListArgs,
    MailboxRole,
    MessageOrder,
    MessageView,
    ObjectType,
    ReadArgs,
    ReadLevel,
    SearchArgs,
    WriteArgs,
    WriteLevel,
)
from mailraft.client.results import NewMessage, Page, Recipient
from mailraft.client.session import Session
from mailraft.v1 import (
    account_pb2,
    blob_pb2,
    common_pb2,
    delivery_pb2,
    mailbox_pb2,
    message_pb2,
    message_service_pb2,
    search_pb2,
)
from mailraft.wire import bodies, limits, tokens

INBOX = "INBOX"
INBOX_ID = tokens.mailbox_id(1)  # Every account is created with this mailbox and keeps it.
DEFAULT = common_pb2.CONSISTENCY_UNSPECIFIED  # This selects the cluster's default level.
_SESSION = common_pb2.CONSISTENCY_SESSION
_RARE_IN_READS = frozenset({"replicas", "max_staleness_ms", "replica"})
_OF_WRITES = frozenset({"ack", "replicas", "if_in_state"})
_NO_WRITE_OPTIONS = common_pb2.WriteOptions()
MAILBOXES_PAGE = limits.PAGE_SIZE_MAX
GET_BLOB_MAX_BYTES = 1024 * 1024  # This is the limit of one GetBlob call.
COMMANDS_MAX = 1_000_000  # This bounds the steps of one call, far above the need of any mailbox.
WAIT_S = 60.0  # This is the default deadline of wait_committed.
T = TypeVar("T")
Messages = Sequence[str] | common_pb2.UidSet
"""A selection of messages, either by their ids or by UIDs of one mailbox."""
Mailbox = str | MailboxRole
"""A mailbox id or role. "INBOX" in any case means the role, because no mailbox id looks like it."""


def read_options(
    account_id: str,
    session: Session,
    args: ReadArgs,
    default: ReadLevel,
    into: common_pb2.ReadOptions | None = None,
) -> common_pb2.ReadOptions:
    """Return the ReadOptions of a read, filling in `into` if it is given.

    The consistency level is that of the call, or else the client's default, or else SESSION with
    the state that the session has seen. A read without an account ("") uses the cluster's default
    instead of SESSION.
    """
    if default and "consistency" not in args:
        args = {**default, **args}
    level: int = args.get("consistency", _SESSION if account_id else DEFAULT)
    min_state: str | None = args.get("min_state", "")
    if level == _SESSION and not min_state:
        min_state = session.at_least(account_id)
        if min_state is None:
            level = Consistency.LINEARIZABLE
    made = common_pb2.ReadOptions() if into is None else into
    made.consistency, made.min_state = common_pb2.Consistency.ValueType(level or 0), min_state or ""
    if not _RARE_IN_READS.isdisjoint(args):
        made.replicas = args.get("replicas") or 0
        made.max_staleness_ms = args.get("max_staleness_ms") or 0
        made.require_replica = args.get("replica") or 0
    return made


def write_options(args: WriteArgs, default: WriteLevel) -> common_pb2.WriteOptions:
    """Return the WriteOptions of a mutation, from the call's arguments and the client's default.

    The result may be shared, so the caller must not modify it.
    """
    if not default and _OF_WRITES.isdisjoint(args):
        return _NO_WRITE_OPTIONS
    if "ack" not in args and default:
        args = {**default, **args}
    ack: int = args.get("ack", common_pb2.ACK_LEVEL_UNSPECIFIED)
    return common_pb2.WriteOptions(
        ack=common_pb2.AckLevel.ValueType(ack),
        replicas=args.get("replicas", 0),
        if_in_state=args.get("if_in_state", ""),
    )


def request_id(args: WriteArgs) -> bytes:
    """Return the request id that the caller gave for a mutation, or generate a new one."""
    return args.get("request_id") or request_ids.next()


def role_of(mailbox: Mailbox) -> common_pb2.MailboxRole.ValueType | None:
    """Return the role that a mailbox argument names, or None if the argument is a mailbox id."""
    if isinstance(mailbox, MailboxRole):
        return common_pb2.MailboxRole.ValueType(mailbox)
    return common_pb2.MAILBOX_ROLE_INBOX if mailbox.upper() == INBOX else None


_NamesMailbox = (
    mailbox_pb2.GetMailboxRequest
    | message_service_pb2.ListMessagesRequest
    | message_service_pb2.ListUidsRequest
)


def name_mailbox(request: _NamesMailbox, mailbox: Mailbox) -> None:
    """Set either the mailbox_id or the mailbox_role field of a request from a mailbox argument."""
    role = role_of(mailbox)
    if role is None:
        request.mailbox_id = str(mailbox)
    else:
        request.mailbox_role = role


def target(mailbox: Mailbox) -> message_pb2.MailboxTarget:
    """Convert a mailbox argument to the MailboxTarget that a message is added to."""
    role = role_of(mailbox)
    if role is None:
        return message_pb2.MailboxTarget(mailbox_id=str(mailbox))
    return message_pb2.MailboxTarget(role=role)


def account(
    max_bytes: int | None,
    max_messages: int | None,
    attributes: Mapping[str, str] | None,
    undelete_window_ms: int | None,
    etag: str = "",
) -> account_pb2.Account:
    """Return an Account message with the fields whose arguments are not None."""
    quota = None
    if max_bytes is not None or max_messages is not None:
        quota = account_pb2.Quota(max_bytes=max_bytes or 0, max_messages=max_messages or 0)
    return account_pb2.Account(
        quota=quota,
        attributes=attributes,
        undelete_window_ms=undelete_window_ms or 0,
        etag=etag,
    )


def account_mask(
    max_bytes: int | None,
    max_messages: int | None,
    attributes: Mapping[str, str] | None,
    undelete_window_ms: int | None,
) -> field_mask_pb2.FieldMask:
    """Return the update mask that lists the account fields whose arguments are not None."""
    given = {
        "quota.max_bytes": max_bytes,
        "quota.max_messages": max_messages,
        "attributes": attributes,
        "undelete_window_ms": undelete_window_ms,
    }
    return field_mask_pb2.FieldMask(
        paths=[name for name, value in given.items() if value is not None]
    )


def listed(values: Sequence[T], name: str, what: str = "strings") -> Sequence[T]:
    """Return `values`, or raise TypeError if it is a string, which would be split into
    characters.
    """
    if isinstance(values, str):
        raise TypeError(f"`{name}` must be a list of {what}, not a single string")
    return values


def recipients(to: Sequence[str | Recipient]) -> list[Recipient]:
    """Return the recipients as Recipient objects, converting plain account ids."""
    return [
        Recipient(each) if isinstance(each, str) else each
        for each in listed(to, "to", "recipients")
    ]


def delivery(
    raw: bytes,
    to: Sequence[str | Recipient],
    keywords: Sequence[str],
    internal_time: datetime | None,
    args: WriteArgs,
    packing: content.Packing,
) -> delivery_pb2.Delivery:
    """Return the Delivery message that delivers one email message to the given recipients."""
    made = delivery_pb2.Delivery()
    made.request_id = request_id(args)
    if internal_time is not None:
        _set_internal_time(made, internal_time)
    listed(keywords, "keywords")
    bytes_are_there = bool(raw)
    for each in listed(to, "to", "recipients"):
        if isinstance(each, str) and not keywords:  # This is the common case.
            made.recipients.add().account_id = each
            bytes_are_there = True
            continue
        one = Recipient(each) if isinstance(each, str) else each
        recipient = made.recipients.add(account_id=one.account_id, incarnation=one.incarnation)
        if one.blob_id:
            recipient.blob_id = one.blob_id
        else:
            bytes_are_there = True
        if one.mailboxes:
            recipient.targets.extend([target(mailbox) for mailbox in one.mailboxes])
        if keywords or one.keywords:
            recipient.keywords.extend(dict.fromkeys((*keywords, *listed(one.keywords, "keywords"))))
    if bytes_are_there:
        content.encode_into(made.content, raw, packing)
    return made


def append_item(
    message: bytes | NewMessage, mailbox: Mailbox, packing: content.Packing
) -> delivery_pb2.AppendItem:
    """Return the AppendItem that appends one message to a mailbox."""
    one = message if isinstance(message, NewMessage) else NewMessage(message)
    item = delivery_pb2.AppendItem(
        targets=[target(mailbox)],
        keywords=listed(one.keywords, "keywords"),
        deleted=one.deleted,
        uid=one.uid,
    )
    if one.internal_time is not None:
        _set_internal_time(item, one.internal_time)
    if one.blob_id:
        item.blob_id = one.blob_id
    else:
        content.encode_into(item.content, one.raw, packing)
    return item


def _set_internal_time(
    message: delivery_pb2.Delivery | delivery_pb2.AppendItem, when: datetime
) -> None:
    message.internal_time_ms = time_ms(when)
    if message.internal_time_ms == 0:
        # A node older than 0.5.0 would replace 0 with its own time, so it gets the closest other
        # value.
        message.internal_time_ms, message.exact_time_ms = 1, 0


def selector(messages: Messages) -> common_pb2.MessageSelector:
    """Convert a list of message ids or a UID set to a MessageSelector."""
    if isinstance(messages, common_pb2.UidSet):
        return common_pb2.MessageSelector(uid_set=messages)
    return common_pb2.MessageSelector(ids=message_ids(messages))


def message_ids(messages: Sequence[str]) -> common_pb2.MessageIds:
    """Convert a list of message ids to a MessageIds message."""
    return common_pb2.MessageIds(ids=listed(messages, "messages", "ids"))


def object_types(types: Sequence[ObjectType]) -> list[common_pb2.ObjectType.ValueType]:
    """Convert object types to their protobuf values. An empty list stands for all types."""
    return [common_pb2.ObjectType.ValueType(each) for each in types]


def update_mailbox(
    account_id: str, mailbox_id: str, values: Mapping[str, Any], etag: str
) -> mailbox_pb2.UpdateMailboxRequest:
    """Return the request that updates the mailbox fields whose values are not None."""
    given = {name: value for name, value in values.items() if value is not None}
    return mailbox_pb2.UpdateMailboxRequest(
        account_id=account_id,
        mailbox=mailbox_pb2.Mailbox(id=mailbox_id, etag=etag, **given),
        update_mask=field_mask_pb2.FieldMask(paths=list(given)),
    )


def search(
    account_id: str,
    only: search_pb2.MessageFilter | None,
    mailbox_id: str,
    page_token: str,
    args: SearchArgs,
) -> search_pb2.SearchMessagesRequest:
    """Return the request for one page of a search."""
    return search_pb2.SearchMessagesRequest(
        account_id=account_id,
        mailbox_id=mailbox_id,
        filter=only,
        sort=args.get("sort", ()),
        page_size=args.get("page_size", 0),
        page_token=page_token,
        view=message_pb2.MessageView.ValueType(args.get("view", MessageView.BASIC)),
    )


def add_uids(
    found: list[tuple[int, int]], reply: search_pb2.SearchMessagesResponse, mailbox_id: str
) -> None:
    """Append the UIDs of a search response to a list of ranges, merging adjacent ranges.

    A node older than 0.4.0 returns complete messages instead of UID ranges.
    """
    places = (each for message in reply.messages for each in message.memberships)
    ranges = [(each.uid, each.uid) for each in places if each.mailbox_id == mailbox_id]
    for first, last in ranges or zip(reply.uid_ranges[::2], reply.uid_ranges[1::2], strict=True):
        goes_on = found and found[-1][1] == first - 1
        found.append((found.pop()[0] if goes_on else first, last))


def get_blob(
    account_id: str, message_id: str, offset: int, length: int | None
) -> blob_pb2.GetBlobRequest:
    """Return the GetBlob request for a byte range of a message, limited to what one call
    returns.
    """
    request = blob_pb2.GetBlobRequest()
    request.accept_zstd, request.accept_dictionary = True, bodies.MAIL_DICTIONARY
    request.account_id, request.message_id = account_id, message_id
    if offset:
        request.offset_bytes = offset
    if length is not None:
        request.length_bytes = min(length, GET_BLOB_MAX_BYTES)
    return request


def missing_bytes(size_bytes: int, offset: int, length: int | None, got_bytes: int) -> int:
    """Return how many bytes of a requested range are missing. Raise IntegrityError on an excess."""
    left = max(0, size_bytes - offset)
    missing = (left if length is None else min(length, left)) - got_bytes
    if missing < 0:
        raise IntegrityError(f"the server returned {-missing} bytes more than were requested")
    return missing


def download(
    account_id: str, message_id: str, offset: int, length: int | None
) -> blob_pb2.DownloadBlobRequest:
    """Return the DownloadBlob request that streams a byte range of a message."""
    return blob_pb2.DownloadBlobRequest(
        account_id=account_id,
        message_id=message_id,
        offset_bytes=offset,
        length_bytes=length or 0,
    )


def list_messages(
    account_id: str, mailbox: Mailbox, page_token: str, args: ListArgs
) -> message_service_pb2.ListMessagesRequest:
    """Return the request for one page of the messages in a mailbox."""
    request = message_service_pb2.ListMessagesRequest(
        account_id=account_id,
        order=message_pb2.MessageOrder.ValueType(args.get("order", MessageOrder.UID_ASC)),
        page_size=args.get("page_size", 0),
        page_token=page_token,
        view=message_pb2.MessageView.ValueType(args.get("view", MessageView.BASIC)),
        filter=args.get("only"),
        uid_validity=args.get("uid_validity", 0),
    )
    if "start_uid" in args and not page_token:
        request.start_uid = args["start_uid"]
    name_mailbox(request, mailbox)
    return request


def page_of(reply: message_service_pb2.ListMessagesResponse) -> Page:
    """Convert a ListMessages response to a Page."""
    return Page(
        reply.messages,
        reply.next_page_token,
        reply.state,
        reply.served,
        mailbox_id=reply.mailbox_id,
        uid_validity=reply.uid_validity,
        total_messages=reply.total_messages,
    )


Result = TypeVar("Result")


def met(served: common_pb2.Served, result: Result) -> Result:
    """Return `result`, or raise LevelNotMetError with it if too few replicas confirmed the
    write.
    """
    if served.level_met == common_pb2.LEVEL_MET_NO:
        raise LevelNotMetError(result=result)
    return result


def time_ms(when: datetime | None) -> int:
    """Return a time as milliseconds since 1970. None becomes 0, which selects the leader's time."""
    return 0 if when is None else round(when.timestamp() * 1000)

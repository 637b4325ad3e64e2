"""Functions that convert the arguments of both clients to protobuf messages, without any I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from google.protobuf import field_mask_pb2

from mailraft.client import content
from mailraft.client.failures import IntegrityError, LevelNotMetError, is_level_met
from mailraft.client.ids import request_ids
from mailraft.client.options import (
    Consistency,
    ListArgs,
    MailboxRole,
    MessageOrder,
    MessageView,
    ObjectType,
    QueryArgs,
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
    query_pb2,
    search_pb2,
)
from mailraft.wire import bodies, limits, tokens

INBOX = "INBOX"
INBOX_ID = tokens.format_mailbox_id(1)  # Every account is created with this mailbox and keeps it.
CLUSTER_DEFAULT = common_pb2.CONSISTENCY_UNSPECIFIED  # This selects the cluster's default level.
_SESSION = common_pb2.CONSISTENCY_SESSION
_RARE_READ_ARGS = frozenset({"replicas", "max_staleness_ms", "replica"})
_WRITE_OPTION_ARGS = frozenset({"ack", "replicas", "if_in_state"})
_NO_WRITE_OPTIONS = common_pb2.WriteOptions()
MAILBOXES_PAGE = limits.PAGE_SIZE_MAX
GET_BLOB_MAX_BYTES = 1024 * 1024  # This is the limit of one GetBlob call.
COMMANDS_MAX = 1_000_000  # This bounds the steps of one call, far above the need of any mailbox.
WAIT_COMMITTED_DEADLINE_S = 60.0  # This is the default deadline of wait_committed.
Messages = Sequence[str] | common_pb2.UidSet
"""A selection of messages, either by their ids or by UIDs of one mailbox."""
Mailbox = str | MailboxRole
"""A mailbox id or role. "INBOX" in any case means the role, because no mailbox id looks like it."""


def build_read_options(
    account_id: str,
    session: Session,
    args: ReadArgs,
    default: ReadLevel,
    into: common_pb2.ReadOptions | None = None,
) -> common_pb2.ReadOptions:
    """Return the ReadOptions of a read, filling in `into` if it is given.

    The consistency level is that of the call, or else the client's default, or else SESSION with
    the state that the session has seen. A read without an account ("") uses the cluster's default
    instead of SESSION. If the client's default is CLUSTER_DEFAULT, it applies until the session has
    seen the account, because nodes before 0.6.0 would not show the client its own writes.
    """
    if default and "consistency" not in args:
        args = {**default, **args}
        is_cluster_default = args.get("consistency", _SESSION) == CLUSTER_DEFAULT
        if is_cluster_default and account_id and session.at_least(account_id) != "":
            args["consistency"] = Consistency.SESSION
    level: int = args.get("consistency", _SESSION if account_id else CLUSTER_DEFAULT)
    min_state: str | None = args.get("min_state", "")
    if level == _SESSION and not min_state:
        min_state = session.at_least(account_id)
        if min_state is None:
            level = Consistency.LINEARIZABLE
    options = common_pb2.ReadOptions() if into is None else into
    options.consistency, options.min_state = (
        common_pb2.Consistency.ValueType(level or 0),
        min_state or "",
    )
    if not _RARE_READ_ARGS.isdisjoint(args):
        options.replicas = args.get("replicas") or 0
        options.max_staleness_ms = args.get("max_staleness_ms") or 0
        options.require_replica = args.get("replica") or 0
    return options


def build_write_options(args: WriteArgs, default: WriteLevel) -> common_pb2.WriteOptions:
    """Return the WriteOptions of a mutation, from the call's arguments and the client's default.

    The result may be shared, so the caller must not modify it.
    """
    if not default and _WRITE_OPTION_ARGS.isdisjoint(args):
        return _NO_WRITE_OPTIONS
    if "ack" not in args and default:
        args = {**default, **args}
    ack: int = args.get("ack", common_pb2.ACK_LEVEL_UNSPECIFIED)
    return common_pb2.WriteOptions(
        ack=common_pb2.AckLevel.ValueType(ack),
        replicas=args.get("replicas", 0),
        if_in_state=args.get("if_in_state", ""),
    )


def get_request_id(args: WriteArgs) -> bytes:
    """Return the request id that the caller gave for a mutation, or generate a new one."""
    return args.get("request_id") or request_ids.next()


def parse_role(mailbox: Mailbox) -> common_pb2.MailboxRole.ValueType | None:
    """Return the role that a mailbox argument names, or None if the argument is a mailbox id."""
    if isinstance(mailbox, MailboxRole):
        return common_pb2.MailboxRole.ValueType(mailbox)
    return common_pb2.MAILBOX_ROLE_INBOX if mailbox.upper() == INBOX else None


_RequestWithMailbox = (
    mailbox_pb2.GetMailboxRequest
    | message_service_pb2.ListMessagesRequest
    | message_service_pb2.ListUidsRequest
    | query_pb2.MessageQuery
)


def set_mailbox(request: _RequestWithMailbox, mailbox: Mailbox) -> None:
    """Set either the mailbox_id or the mailbox_role field of a request from a mailbox argument."""
    role = parse_role(mailbox)
    if role is None:
        request.mailbox_id = str(mailbox)
    else:
        request.mailbox_role = role


def to_mailbox_target(mailbox: Mailbox) -> message_pb2.MailboxTarget:
    """Convert a mailbox argument to the MailboxTarget that a message is added to."""
    role = parse_role(mailbox)
    if role is None:
        return message_pb2.MailboxTarget(mailbox_id=str(mailbox))
    return message_pb2.MailboxTarget(role=role)


def build_account(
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


def build_account_mask(
    max_bytes: int | None,
    max_messages: int | None,
    attributes: Mapping[str, str] | None,
    undelete_window_ms: int | None,
) -> field_mask_pb2.FieldMask:
    """Return the update mask that lists the account fields whose arguments are not None."""
    fields = {
        "quota.max_bytes": max_bytes,
        "quota.max_messages": max_messages,
        "attributes": attributes,
        "undelete_window_ms": undelete_window_ms,
    }
    return field_mask_pb2.FieldMask(
        paths=[name for name, value in fields.items() if value is not None]
    )


def require_list[T](values: Sequence[T], name: str, item_name: str = "strings") -> Sequence[T]:
    """Return `values`, or raise TypeError if it is a string, which would be split into
    characters.
    """
    if isinstance(values, str):
        raise TypeError(f"`{name}` must be a list of {item_name}, not a single string")
    return values


def to_recipients(to: Sequence[str | Recipient]) -> list[Recipient]:
    """Return the recipients as Recipient objects, converting plain account ids."""
    return [
        Recipient(each) if isinstance(each, str) else each
        for each in require_list(to, "to", "recipients")
    ]


def has_precondition(delivery: delivery_pb2.Delivery) -> bool:
    """Return whether any recipient of a delivery has a precondition."""
    return any(each.HasField("precondition") for each in delivery.recipients)


def build_delivery(
    raw: bytes,
    to: Sequence[str | Recipient],
    keywords: Sequence[str],
    internal_time: datetime | None,
    args: WriteArgs,
    compression: content.BodyCompression,
) -> delivery_pb2.Delivery:
    """Return the Delivery message that delivers one email message to the given recipients."""
    request = delivery_pb2.Delivery()
    request.request_id = get_request_id(args)
    if internal_time is not None:
        _set_internal_time(request, internal_time)
    require_list(keywords, "keywords")
    needs_content = bool(raw)
    for each in require_list(to, "to", "recipients"):
        if isinstance(each, str) and not keywords:  # This is the common case.
            request.recipients.add().account_id = each
            needs_content = True
            continue
        spec = Recipient(each) if isinstance(each, str) else each
        recipient = request.recipients.add(account_id=spec.account_id, incarnation=spec.incarnation)
        if spec.precondition is not None:
            recipient.precondition.CopyFrom(spec.precondition)
        if spec.blob_id:
            recipient.blob_id = spec.blob_id
        else:
            needs_content = True
        if spec.mailboxes:
            recipient.targets.extend([to_mailbox_target(mailbox) for mailbox in spec.mailboxes])
        if keywords or spec.keywords:
            recipient.keywords.extend(
                dict.fromkeys((*keywords, *require_list(spec.keywords, "keywords")))
            )
    if needs_content:
        content.encode_into(request.content, raw, compression)
    return request


def build_append_item(
    message: bytes | NewMessage, mailbox: Mailbox, compression: content.BodyCompression
) -> delivery_pb2.AppendItem:
    """Return the AppendItem that appends one message to a mailbox."""
    new_message = message if isinstance(message, NewMessage) else NewMessage(message)
    mailboxes = require_list(new_message.mailboxes, "mailboxes") or [mailbox]
    item = delivery_pb2.AppendItem(
        targets=[to_mailbox_target(each) for each in mailboxes],
        keywords=require_list(new_message.keywords, "keywords"),
        deleted=new_message.deleted,
        uid=new_message.uid,
        thread_reference=new_message.thread_reference,
    )
    if new_message.internal_time is not None:
        _set_internal_time(item, new_message.internal_time)
    if new_message.blob_id:
        item.blob_id = new_message.blob_id
    else:
        content.encode_into(item.content, new_message.raw, compression)
    return item


def _set_internal_time(
    message: delivery_pb2.Delivery | delivery_pb2.AppendItem, when: datetime
) -> None:
    message.internal_time_ms = to_time_ms(when)
    if message.internal_time_ms == 0:
        # A node older than 0.5.0 would replace 0 with its own time, so it gets the closest other
        # value.
        message.internal_time_ms, message.exact_time_ms = 1, 0


def to_selector(messages: Messages | common_pb2.ThreadSelector) -> common_pb2.MessageSelector:
    """Convert a list of message ids, a UID set or a thread to a MessageSelector."""
    if isinstance(messages, common_pb2.ThreadSelector):
        return common_pb2.MessageSelector(thread=messages)
    if isinstance(messages, common_pb2.UidSet):
        return common_pb2.MessageSelector(uid_set=messages)
    return common_pb2.MessageSelector(ids=to_message_ids(messages))


def to_message_ids(messages: Sequence[str]) -> common_pb2.MessageIds:
    """Convert a list of message ids to a MessageIds message."""
    return common_pb2.MessageIds(ids=require_list(messages, "messages", "ids"))


def to_object_types(types: Sequence[ObjectType]) -> list[common_pb2.ObjectType.ValueType]:
    """Convert object types to their protobuf values. An empty list stands for all types."""
    # Callers pass `list(ObjectType)` to the calls for one account, which refuse SUBMISSION.
    types = [each for each in types if each != ObjectType.SUBMISSION] or types
    return [common_pb2.ObjectType.ValueType(each) for each in types]


def build_update_mailbox_request(
    account_id: str, mailbox_id: str, values: Mapping[str, Any], etag: str
) -> mailbox_pb2.UpdateMailboxRequest:
    """Return the request that updates the mailbox fields whose values are not None."""
    fields = {name: value for name, value in values.items() if value is not None}
    return mailbox_pb2.UpdateMailboxRequest(
        account_id=account_id,
        mailbox=mailbox_pb2.Mailbox(id=mailbox_id, etag=etag, **fields),
        update_mask=field_mask_pb2.FieldMask(paths=list(fields)),
    )


def build_search_request(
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
        collapse_threads=args.get("collapse_threads", False),
        page_size=args.get("page_size", 0),
        page_token=page_token,
        view=message_pb2.MessageView.ValueType(args.get("view", MessageView.BASIC)),
    )


def build_query(mailbox: Mailbox | None, args: QueryArgs) -> query_pb2.MessageQuery:
    """Return the query for one mailbox, or with None, for all mailboxes."""
    query = query_pb2.MessageQuery(
        filter=args.get("only"),
        sort=args.get("sort", ()),
        collapse_threads=args.get("collapse_threads", False),
    )
    if mailbox is not None:
        set_mailbox(query, mailbox)
    return query


def add_uids(
    uid_ranges: list[tuple[int, int]], response: search_pb2.SearchMessagesResponse, mailbox_id: str
) -> None:
    """Append the UIDs of a search response to a list of ranges, merging adjacent ranges.

    A node older than 0.4.0 returns complete messages instead of UID ranges.
    """
    memberships = (each for message in response.messages for each in message.memberships)
    ranges = [(each.uid, each.uid) for each in memberships if each.mailbox_id == mailbox_id]
    for first, last in ranges or zip(
        response.uid_ranges[::2], response.uid_ranges[1::2], strict=True
    ):
        is_adjacent = uid_ranges and uid_ranges[-1][1] == first - 1
        uid_ranges.append((uid_ranges.pop()[0] if is_adjacent else first, last))


def build_get_blob_request(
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


def count_missing_bytes(
    size_bytes: int, offset: int, length: int | None, received_bytes: int
) -> int:
    """Return how many bytes of a requested range are missing. Raise IntegrityError on an excess."""
    available = max(0, size_bytes - offset)
    missing = (available if length is None else min(length, available)) - received_bytes
    if missing < 0:
        raise IntegrityError(f"the server returned {-missing} bytes more than were requested")
    return missing


def build_download_request(
    account_id: str, message_id: str, offset: int, length: int | None
) -> blob_pb2.DownloadBlobRequest:
    """Return the DownloadBlob request that streams a byte range of a message."""
    return blob_pb2.DownloadBlobRequest(
        account_id=account_id,
        message_id=message_id,
        offset_bytes=offset,
        length_bytes=length or 0,
    )


def build_list_messages_request(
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
    set_mailbox(request, mailbox)
    return request


def to_page(response: message_service_pb2.ListMessagesResponse) -> Page:
    """Convert a ListMessages response to a Page."""
    return Page(
        response.messages,
        response.next_page_token,
        response.state,
        response.served,
        mailbox_id=response.mailbox_id,
        uid_validity=response.uid_validity,
        total_messages=response.total_messages,
    )


def require_level_met[Result](served: common_pb2.Served, result: Result) -> Result:
    """Return `result`, or raise LevelNotMetError with it if too few replicas confirmed the
    write.
    """
    if not is_level_met(served):
        raise LevelNotMetError(result=result)
    return result


def to_time_ms(when: datetime | None) -> int:
    """Return a time as milliseconds since 1970. None becomes 0, which selects the leader's time."""
    return 0 if when is None else round(when.timestamp() * 1000)

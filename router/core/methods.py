"""How every call of mailraft.v1 is routed: the one table, for the router process and the client."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import cast

from google.protobuf import message_factory
from google.protobuf.message import Message

from mailraft.v1 import (
    account_pb2,
    admin_pb2,
    batch_pb2,
    blob_pb2,
    cluster_pb2,
    common_pb2,
    delivery_pb2,
    job_pb2,
    login_pb2,
    mailbox_pb2,
    message_service_pb2,
)


class Route(enum.Enum):
    """Who answers a call."""

    READ = "a replica of the account's shard, as its ReadOptions say"
    WRITE = "the leader of the account's shard"
    DELIVER = "the leader of each recipient's shard"
    BATCH = "each item by itself"
    SHARD = "any replica of the shard in field 1"
    EVERY_SHARD = "each shard in turn"
    UPLOAD = "the leader of the shard of the account in the stream's header"
    WATCH = "a replica of each account that the stream subscribes to"
    MAP = "whoever holds the cluster map"
    ANY = "any node; it knows better, or who does"


class Duration(enum.Enum):
    """How long one try may take."""

    # Answered at once by a node that lives: retry elsewhere after a short time, and coalesce reads.
    SHORT = "quick"
    # May take its time at a healthy node: one try gets all the time that is left.
    LONG = "patient"


# Messages that a mutation names, for it to travel with others.
SMALL_CHANGE_MAX = 16

# By service: method -> how. A READ that is QUICK and has a place in BatchItem is coalesced.
_SHORT, _LONG = Duration.SHORT, Duration.LONG
_ACCOUNT = {
    "CreateAccount": (Route.WRITE, _SHORT),
    "GetAccount": (Route.READ, _SHORT),
    "ListAccounts": (Route.EVERY_SHARD, _LONG),
    "UpdateAccount": (Route.WRITE, _SHORT),
    "DeleteAccount": (Route.WRITE, _LONG),  # a series of proposals
}
_MAILBOX = {
    "CreateMailbox": (Route.WRITE, _SHORT),
    "GetMailbox": (Route.READ, _SHORT),
    "ListMailboxes": (Route.READ, _SHORT),
    "UpdateMailbox": (Route.WRITE, _SHORT),
    "DeleteMailbox": (Route.WRITE, _LONG),
}
_MESSAGE = {
    "DeliverMessages": (Route.DELIVER, _SHORT),
    "AppendMessages": (Route.WRITE, _SHORT),
    "GetMessage": (Route.READ, _SHORT),
    "BatchGetMessages": (Route.READ, _SHORT),
    "BatchGetThreads": (Route.READ, _SHORT),
    "ListMessages": (Route.READ, _SHORT),
    "ListUids": (Route.READ, _SHORT),
    "SearchMessages": (Route.READ, _LONG),
    "ModifyKeywords": (Route.WRITE, _SHORT),
    "UpdateMemberships": (Route.WRITE, _SHORT),
    "MoveMessages": (Route.WRITE, _SHORT),
    "CopyMessages": (Route.WRITE, _SHORT),
    "ExpungeMessages": (Route.WRITE, _SHORT),
    "UndeleteMessages": (Route.WRITE, _SHORT),
    "ListChanges": (Route.READ, _SHORT),
    "ListMailboxChanges": (Route.READ, _SHORT),
    "Watch": (Route.WATCH, _LONG),
    "WatchShard": (Route.SHARD, _LONG),
    # The leader that took the write knows first; it waits until the fate is known.
    "WaitCommitted": (Route.WRITE, _LONG),
}
_LOGIN = {
    "SetPassword": (Route.WRITE, _SHORT),
    "DeletePassword": (Route.WRITE, _SHORT),
    "ListPasswords": (Route.READ, _SHORT),
    "ExportPasswords": (Route.READ, _SHORT),
    "CheckPassword": (Route.READ, _LONG),  # others may be checked before it
    "SetAlias": (Route.WRITE, _SHORT),
    "DeleteAlias": (Route.WRITE, _SHORT),
    "GetAlias": (Route.READ, _SHORT),
    "ListAliases": (Route.SHARD, _SHORT),
}
_BLOB = {
    "GetBlob": (Route.READ, _SHORT),
    "UploadBlob": (Route.UPLOAD, _LONG),
    "DownloadBlob": (Route.READ, _LONG),
    "GetStructure": (Route.READ, _LONG),  # parses a whole message
}
_CLUSTER = {
    "GetClusterMap": (Route.MAP, _SHORT),
    "WatchClusterMap": (Route.MAP, _LONG),
    "ListNodes": (Route.ANY, _SHORT),
    "GetShard": (Route.ANY, _SHORT),
    "ListShards": (Route.ANY, _SHORT),
    "Locate": (Route.MAP, _SHORT),
    "GetCapabilities": (Route.MAP, _SHORT),
}
_ADMIN = {
    "GetClusterStatus": (Route.ANY, _SHORT),
    "AddNode": (Route.ANY, _LONG),
    "DrainNode": (Route.ANY, _LONG),
    "UndrainNode": (Route.ANY, _LONG),
    "DecommissionNode": (Route.ANY, _LONG),
    "RemoveNode": (Route.ANY, _LONG),
    "TransferLeadership": (Route.ANY, _LONG),
    "MoveShard": (Route.ANY, _LONG),
    "Rebalance": (Route.ANY, _LONG),
    "FinalizeUpgrade": (Route.ANY, _LONG),
    "GetSettings": (Route.ANY, _SHORT),
    "UpdateSettings": (Route.ANY, _LONG),
}
_JOB = {
    "StartJob": (Route.ANY, _LONG),
    "GetJob": (Route.ANY, _SHORT),
    "ListJobs": (Route.ANY, _SHORT),
    "CancelJob": (Route.ANY, _LONG),
    "WatchJob": (Route.ANY, _LONG),
}
_SERVICES: tuple[tuple[ModuleType, str, Mapping[str, tuple[Route, Duration]]], ...] = (
    (account_pb2, "AccountService", _ACCOUNT),
    (mailbox_pb2, "MailboxService", _MAILBOX),
    (message_service_pb2, "MessageService", _MESSAGE),
    (blob_pb2, "BlobService", _BLOB),
    (login_pb2, "LoginService", _LOGIN),
    (batch_pb2, "BatchService", {"Execute": (Route.BATCH, _SHORT)}),
    (cluster_pb2, "ClusterService", _CLUSTER),
    (admin_pb2, "AdminService", _ADMIN),
    (job_pb2, "JobService", _JOB),
)


@dataclass(frozen=True, slots=True, eq=False)
class Method:
    """One call of the API."""

    service: str  # mailraft.v1.MessageService
    name: str  # GetMessage
    route: Route
    duration: Duration
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool
    mutation: bool  # has a request_id
    batch_field: str  # its place in BatchItem and BatchResult; empty: none
    coalesced: bool  # a quick read, which travels with others in BatchService.Execute

    @property
    def path(self) -> str:
        """As HTTP/2 spells it."""
        return f"/{self.service}/{self.name}"

    @property
    def kind(self) -> str:
        """As gRPC's channels call it: unary_unary, unary_stream, stream_unary or stream_stream."""
        sides = self.client_streaming, self.server_streaming
        return "_".join("stream" if streams else "unary" for streams in sides)

    @property
    def may_change_together(self) -> bool:
        """A mutation of which small ones travel with others (see `small_change`)."""
        return self.mutation and self.duration is Duration.SHORT and bool(self.batch_field)


def _load() -> dict[str, Method]:
    items = {
        field.message_type.full_name: field.name
        for field in batch_pb2.BatchItem.DESCRIPTOR.fields
        if field.message_type is not None
    }
    methods = {}
    for module, service_name, table in _SERVICES:
        service = module.DESCRIPTOR.services_by_name[service_name]
        for name, (route, duration) in table.items():
            found = service.methods_by_name[name]
            request = found.input_type
            method = Method(
                service=service.full_name,
                name=name,
                route=route,
                duration=duration,
                request=message_factory.GetMessageClass(request),
                response=message_factory.GetMessageClass(found.output_type),
                client_streaming=found.client_streaming,
                server_streaming=found.server_streaming,
                mutation=_is_mutation(name, request.fields_by_name),
                batch_field=items.get(request.full_name, ""),
                coalesced=route is Route.READ and duration is _SHORT and request.full_name in items,
            )
            methods[method.path] = method
    return methods


def _is_mutation(name: str, fields: Mapping[str, object]) -> bool:
    return name in {"DeliverMessages", "Execute", "UploadBlob"} or (
        "request_id" in fields and name != "WaitCommitted"
    )


METHODS: Mapping[str, Method] = _load()
SERVICES: tuple[str, ...] = tuple(dict.fromkeys(method.service for method in METHODS.values()))
_BY_REQUEST = {method.request: method for method in METHODS.values()}
_BY_BATCH_FIELD = {method.batch_field: method for method in METHODS.values() if method.batch_field}


def method_of(request: Message) -> Method:
    """The call that a request belongs to: each call of the API has its own request type."""
    return _BY_REQUEST[type(request)]


def batched_method(field: str) -> Method:
    """The call in a BatchItem."""
    return _BY_BATCH_FIELD[field]


def small_change(method: Method, request: Message) -> bool:
    """Whether it changes so few messages that it travels with others through BatchService: what it
    takes and answers is bounded, and it holds up nobody beside it.
    """
    if not method.may_change_together:
        return False
    chosen = getattr(request, "messages", None)
    return (
        isinstance(chosen, common_pb2.MessageSelector)
        and chosen.HasField("ids")
        and len(chosen.ids.ids) <= SMALL_CHANGE_MAX
    )


def account_of(request: Message) -> str:
    """Field 1 of a request about one account; empty for others."""
    return cast("str", getattr(request, "account_id", ""))


def repeatable(method: Method, request: Message) -> bool:
    """Whether sending it again does nothing twice: it reads, or every part has a request_id."""
    if not method.mutation:
        return True
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return all(delivery.request_id for delivery in request.deliveries)
    return bool(getattr(request, "request_id", b""))


# Levels that wait for replicas until the deadline: a try that is cut short would lower them.
_WAITING_ACKS = frozenset(
    {common_pb2.ACK_LEVEL_REPLICAS, common_pb2.ACK_LEVEL_EACH_ZONE, common_pb2.ACK_LEVEL_ALL}
)


def waits_for_replicas(
    write_options: common_pb2.WriteOptions | None, policy: cluster_pb2.LevelPolicy
) -> bool:
    asked = write_options.ack if write_options is not None else 0
    return (asked or policy.default_ack) in _WAITING_ACKS

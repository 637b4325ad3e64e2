"""The routing table of the public API, built from the method options in the .proto files."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from google.protobuf import message_factory
from google.protobuf.message import Message

from mailraft.v1 import batch_pb2, cluster_pb2, common_pb2, delivery_pb2
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import limits, method_policies, submissions


class Route(enum.Enum):
    """The rule that determines which server handles the calls of an API method."""

    READ = "a replica of the account's shard, chosen by the request's ReadOptions"
    WRITE = "the leader of the account's shard"
    DELIVER = "the leader of each recipient's shard"
    BATCH = "each item of the batch is routed separately"
    SHARD = "any replica of the shard that the request names"
    EVERY_SHARD = "every shard, one after another"
    UPLOAD = "the leader of the shard of the account in the stream's header"
    WATCH = "a replica of each account that the stream subscribes to"
    MAP = "any server that has the cluster map"
    ANY = "any node, which handles the call or redirects it"
    GATEWAY = "any gateway with a gRPC listener, to which nodes and routers forward the call"


class Duration(enum.Enum):
    """The expected running time of an API method, which determines the timeout of an attempt."""

    # A healthy node responds immediately, so reads are batched and soon retried at another replica.
    SHORT = "quick"
    # Even a healthy node may take a long time, so an attempt gets a large share of the deadline.
    LONG = "patient"


# A mutation that names at most this many messages can be batched.
SMALL_CHANGE_MAX = 16
# A read that names more messages or threads is sent on its own, so that it delays no batch.
SMALL_READ_MAX = 32
_PAGE_READS = frozenset({"BatchGetMessages", "BatchGetThreads", "ListMessages"})
# These reads are LINEARIZABLE by default, so they must never fall back to a weaker level.
_STRICT_READS = ("CheckPassword", "GetAlias", "ListAliases", "LookUpName", "WaitCommitted")
# Gateways make these short calls for logins, Sieve, the queue, bounces and APPEND. Only
# AppendMessages has a batch item, but it may wait for merges of threads, and a denied change of a
# document would fail its whole batch. Only submissions use it, in batches of their own. Long calls
# do not qualify, because a tunnel cannot cancel one of its calls.
TUNNELED_METHODS = frozenset(
    {
        "AppendMessages",
        "GetAlias",
        "GetDocuments",
        "GetLoginState",
        "GetMyRights",
        "ListDocuments",
        "ListRights",
        "RecordLogin",
        "WriteDocuments",
    }
)


@dataclass(frozen=True, slots=True, eq=False)
class ApiMethod:
    """One method of the public API, with the properties that routing needs."""

    service: str  # An example is mailraft.v1.MessageService.
    name: str  # An example is GetMessage.
    route: Route
    duration: Duration
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool
    mutation: bool  # The method changes data, and its request has a request_id.
    batch_field: str  # This is its field in BatchItem and BatchResult, or "" if it has none.
    coalesced: bool  # The method is a short read that is batched through BatchService.Execute.
    uses_default_level: bool = False  # Without a level, it reads at the cluster's default.

    @property
    def path(self) -> str:
        """The HTTP/2 path of the method, in the form /package.Service/Method."""
        return f"/{self.service}/{self.name}"

    @property
    def kind(self) -> str:
        """The gRPC call type: unary_unary, unary_stream, stream_unary or stream_stream."""
        sides = self.client_streaming, self.server_streaming
        return "_".join("stream" if streams else "unary" for streams in sides)

    @property
    def may_carry_mail(self) -> bool:
        """Whether a server may expect a request of this method to exceed RPC_MAX_BYTES."""
        return self.route is Route.GATEWAY or self.name in {"AppendMessages", "DeliverMessages"}

    @property
    def is_batchable_mutation(self) -> bool:
        """Whether the method is a short mutation whose small requests can be batched."""
        return self.mutation and self.duration is Duration.SHORT and bool(self.batch_field)


def _build_methods() -> dict[str, ApiMethod]:
    batch_fields = {
        field.message_type.full_name: field.name
        for field in batch_pb2.BatchItem.DESCRIPTOR.fields
        if field.message_type is not None
    }
    methods = {}
    for path, (rpc, policy) in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items():
        if policy.route == MethodPolicy.ROUTE_DIRECT:
            continue
        route = Route[MethodPolicy.Route.Name(policy.route).removeprefix("ROUTE_")]
        batch_field = batch_fields.get(rpc.input_type.full_name, "")
        has_request_id = "request_id" in rpc.input_type.fields_by_name
        methods[path] = ApiMethod(
            service=rpc.containing_service.full_name,
            name=rpc.name,
            route=route,
            duration=Duration.LONG if policy.long_running else Duration.SHORT,
            request=message_factory.GetMessageClass(rpc.input_type),
            response=message_factory.GetMessageClass(rpc.output_type),
            client_streaming=rpc.client_streaming,
            server_streaming=rpc.server_streaming,
            mutation=policy.mutation if policy.HasField("mutation") else has_request_id,
            batch_field=batch_field,
            coalesced=route is Route.READ and not policy.long_running and bool(batch_field),
            uses_default_level="read_options" in rpc.input_type.fields_by_name
            and rpc.name not in _STRICT_READS
            and route is not Route.GATEWAY  # The gateway's own reads fall back.
            and rpc.containing_service.name != "SessionService",  # Sessions are not replicated.
        )
    return methods


METHODS: Mapping[str, ApiMethod] = _build_methods()
SERVICES: tuple[str, ...] = tuple(dict.fromkeys(method.service for method in METHODS.values()))
_BY_REQUEST = {method.request: method for method in METHODS.values()}
_BY_BATCH_FIELD = {method.batch_field: method for method in METHODS.values() if method.batch_field}


def get_method(request: Message) -> ApiMethod:
    """Return the API method of a request. Each method has its own request type."""
    return _BY_REQUEST[type(request)]


def get_batched_method(field: str) -> ApiMethod:
    """Return the API method that corresponds to a field name of BatchItem."""
    return _BY_BATCH_FIELD[field]


def is_small_mutation(method: ApiMethod, request: Message) -> bool:
    """Return True if a mutation names so few messages that it can be batched with other calls.

    The work and the response size of such a mutation are bounded, so it does not delay its batch.
    """
    if not method.is_batchable_mutation:
        return False
    if is_submission(request):
        return True
    selector = getattr(request, "messages", None)
    if not isinstance(selector, common_pb2.MessageSelector):
        return False
    return _selects_at_most(selector, SMALL_CHANGE_MAX)


def is_small_read(method: ApiMethod, request: Any) -> bool:
    """Return True if a read needs about one time slice of a node, and can thus be batched."""
    if method.name not in _PAGE_READS:
        return method.coalesced
    if method.name == "BatchGetMessages":
        return _selects_at_most(request.messages, SMALL_READ_MAX)
    if method.name == "BatchGetThreads":
        return len(request.thread_ids) <= SMALL_READ_MAX
    # A node caches the rows of a listing, but a filter can scan the whole mailbox.
    return request.page_size <= limits.PAGE_SIZE_DEFAULT and not request.HasField("filter")


def _selects_at_most(selector: common_pb2.MessageSelector, count: int) -> bool:
    if selector.HasField("uid_set"):
        return _is_small_uid_set(selector.uid_set, count)
    return selector.HasField("ids") and len(selector.ids.ids) <= count


def is_submission(request: Message) -> bool:
    """Return True for the append with which a gateway accepts a message for sending.

    Without a principal, all such appends of a client are allowed or denied alike.
    """
    return (
        isinstance(request, delivery_pb2.AppendMessagesRequest)
        and len(request.messages) == 1
        and not request.write_options.HasField("principal")
        and not request.messages[0].blob_id
        and any(
            each.name.startswith(submissions.QUEUE_PREFIXES) for each in request.document_changes
        )
    )


def _is_small_uid_set(uid_set: common_pb2.UidSet, count: int) -> bool:
    """Return True if a set, which no node has validated yet, has at most `count` UIDs."""
    bounds = uid_set.ranges
    if len(bounds) > 2 * count or len(bounds) % 2:
        return False
    sizes = [last - first + 1 for first, last in zip(bounds[::2], bounds[1::2], strict=True)]
    return all(size > 0 for size in sizes) and sum(sizes) <= count


def get_account_id(request: Message) -> str:
    """Return the account_id of a request, or "" if the request is not about one account."""
    return cast("str", getattr(request, "account_id", ""))


def is_idempotent(method: ApiMethod, request: Message) -> bool:
    """Return True if a request is safe to send twice: it is a read, or every part has a
    request_id.
    """
    if not method.mutation:
        return True
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return all(delivery.request_id for delivery in request.deliveries)
    return bool(getattr(request, "request_id", b""))


# These levels wait for replicas until the deadline, so a shorter attempt would weaken them.
_WAITING_ACKS = frozenset(
    {common_pb2.ACK_LEVEL_REPLICAS, common_pb2.ACK_LEVEL_EACH_ZONE, common_pb2.ACK_LEVEL_ALL}
)


def waits_for_replicas(
    write_options: common_pb2.WriteOptions | None, policy: cluster_pb2.LevelPolicy
) -> bool:
    requested = write_options.ack if write_options is not None else 0
    return (requested or policy.default_ack) in _WAITING_ACKS

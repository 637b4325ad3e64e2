"""The interface between gRPC handlers and their node, and the adapter from gRPC to a handler.

A handler has the name of its RPC. It is an `async (request, HandlerCall) -> response` function, or
an async generator for a stream of responses. A client-streaming handler receives an iterator of
requests, and an upload handler receives the header before the iterator. Handlers raise
MailraftError or the mailstore's rejection exception. The same handler serves a separate call and a
batch item. A GroupHandler serves all items of its method in a batch at once.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any, Final, NamedTuple, NoReturn, Protocol, runtime_checkable

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message

from mailraft.common.pacing import Pacer
from mailraft.internal.v1 import command_pb2
from mailraft.node.cold.reader import ColdReader
from mailraft.node.common.interfaces import ClusterView, GroupId, ReplicaId, View
from mailraft.node.consensus.quorum_reads import ReplicaPosition
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.peers.agreement import Digests
from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.node.services import convert
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, limits, metadata, method_policies
from mailraft.wire.deadlines import compute_time_budget
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.read_defaults import choose_fallback_error, is_default_read
from mailraft.wire.server import access, call_stats
from mailraft.wire.server.incoming import drain
from mailraft.wire.server.serialized import SerializedResponse

Context = grpc.aio.ServicerContext[Any, Any]

# This works for messages and pre-serialized responses.
_SERIALIZE: Final = methodcaller("SerializeToString")

# The margin keeps a response, gRPC's overhead and the errors of other batch items below
# limits.RPC_MAX_BYTES.
REPLY_MAX_BYTES = limits.RPC_MAX_BYTES - 512 * 1024
# A stream is closed if its client reads no response for this long.
SLOW_READER_TIMEOUT_S = 30.0


class NodeBackend(Protocol):
    """The interface through which the gRPC handlers use their node. It is exported as `Shards`."""

    @property
    def cluster(self) -> ClusterView: ...

    @property
    def node_name(self) -> str: ...

    def replica_for_account(self, account_id: str) -> Replica:
        """Return this node's replica of the account's shard.

        Raises StaleRouteError with the current epoch if the node has no such replica.
        """

    def replicas(self) -> Iterable[Replica]:
        """Return this node's full replicas of mail shards, in no particular order."""

    @property
    def meta(self) -> Replica | None:
        """This node's replica of the meta group, or None if it has none."""

    def body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        """Return a message body in its storage format (mailraft.wire.bodies), or None if it is
        missing.
        """

    def digests(self, group: GroupId) -> Digests:
        """Return the local replica's recent digests, in ascending order of applied index."""

    def differing(self, group: GroupId) -> Collection[ReplicaId]:
        """Return the replicas of a group whose state was found to differ from their peers'."""

    def position(self, group: GroupId) -> ReplicaPosition | None:
        """Return the log position of this node's replica of a group, or None if none is running."""

    async def other_positions(
        self, own: ReplicaPosition, group: GroupId, count: int, *, deadline_s: float
    ) -> list[ReplicaPosition]:
        """Return the log positions of the first `count` other voters of a group that respond.

        The list is shorter if fewer voters respond before the deadline.
        """

    def policy(self) -> cluster_pb2.LevelPolicy:
        """Return the cluster's allowed and default consistency and acknowledgement levels.

        Fields that the cluster has not configured are unset.
        """

    def now_s(self) -> float:
        """Return the time in seconds on the monotonic clock that Replica uses for deadlines."""

    def wall_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the Unix epoch."""

    def stamp_ms(self) -> int:
        """Return the wall-clock time in milliseconds for a command that this node proposes as
        leader.

        Raises NoLeaderError while this node's clock differs too much from those of its peers.
        """

    def settle(self, command: command_pb2.Command) -> None:
        """Copy the cluster settings that affect a command, such as the undelete window, into it."""

    def admit(self, replica: Replica, command: command_pb2.Command) -> None:
        """Raise DiskFullError if there is not enough free disk space to accept a command."""


# Implementations of NodeBackend that were written for an earlier release lack the members below.


def find_replica(node: NodeBackend, shard: GroupId) -> Replica | None:
    """Return a node's full replica of a mail shard, or None if it has none."""
    look_up: Callable[[GroupId], Replica | None] | None = getattr(node, "get_replica", None)
    if look_up is not None:
        return look_up(shard)
    # A NodeBackend of an earlier release can only list its replicas.
    return next((each for each in node.replicas() if each.group == shard), None)


@runtime_checkable
class WitnessHost(Protocol):
    """A NodeBackend that can have witnesses."""

    def witnesses(self) -> Iterable[Replica]:
        """Return this node's witnesses, which know their leaders but serve no request."""


@runtime_checkable
class BodyRepairHost(Protocol):
    """A NodeBackend that can replace a damaged body."""

    async def fetch_body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        """Return another replica's copy of a body, or None if none can be had at the moment."""

    def is_irreparable(self, error: Exception) -> bool:
        """Return whether a read has failed on rows that neither this node nor a peer can supply."""


@runtime_checkable
class ColdStorageHost(Protocol):
    """A NodeBackend that can read the bodies that are in cold storage."""

    cold_reader: ColdReader


@dataclass(frozen=True, slots=True)
class HandlerCall:
    """The context that a handler receives with each request.

    `points` maps a shard and a level that needs a read index to the read point for those reads of
    a batch, or to the error that prevented obtaining it. All items of a batch share the same
    `step`, which decides when they yield to the event loop.
    """

    node: NodeBackend
    deadline_s: float  # This is on the node's monotonic clock, and infinite for a client stream.
    points: Mapping[tuple[GroupId, Hashable], ReadPoint | errors.MailraftError] = field(
        default_factory=dict
    )
    step: Pacer = field(default_factory=Pacer)
    metadata: Iterable[tuple[str, str | bytes]] | None = None  # This is the gRPC metadata.
    # For a delegate, this checks the request against the rights in a view, and returns them.
    authorize_read: Callable[[View], Delegate] | None = None
    # This has the reason for the fallback of a default read, by account.
    fallback_causes: dict[str, errors.MailraftError] = field(default_factory=dict)


class ResponseBudget:
    """Tracks how many more bytes fit in a response. The first item always fits."""

    def __init__(self) -> None:
        self.remaining_bytes = REPLY_MAX_BYTES

    def take(self, size_bytes: int) -> bool:
        first = self.remaining_bytes == REPLY_MAX_BYTES
        self.remaining_bytes -= size_bytes + 8
        return first or self.remaining_bytes >= 0


Handler = Callable[..., Any]
# Given a node's generic gRPC handlers and its stop event, this returns handlers that precede them.
HandlerWrapper = Callable[[Sequence[Any], asyncio.Event], Sequence[Any]]


@dataclass(frozen=True, slots=True)
class GroupHandler:
    """A decorator for a unary handler that serves several requests of its RPC at once.

    `serve_all` returns a response or an exception for each request, in order. A separate call is
    served as a group of one request.
    """

    serve_all: Callable[[Sequence[Any], HandlerCall], Awaitable[Sequence[Message | Exception]]]

    async def __call__(self, request: Message, call: HandlerCall) -> Message:
        [outcome] = await self.serve_all((request,), call)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


class BoundService(NamedTuple):
    """A gRPC service of mailraft.v1 with the handler for each of its methods, by method name."""

    descriptor: ServiceDescriptor
    handlers: Mapping[str, Handler]


def bind_service(name: str, *providers: object) -> BoundService:
    """Find the handler of every RPC of the mailraft.v1 service with the given short name.

    A provider is a module or an object. The handler of an RPC is the provider's attribute that has
    the name of the RPC. Raises LookupError unless every RPC has exactly one handler, apart from
    those that a gateway serves.
    """
    descriptor = method_policies.load_services(method_policies.PUBLIC_PACKAGE)[name]
    handlers = {}
    for method in descriptor.methods:
        if f"/{descriptor.full_name}/{method.name}" in method_policies.load_gateway_methods():
            continue
        matches = {getattr(each, method.name) for each in providers if hasattr(each, method.name)}
        if len(matches) != 1:
            raise LookupError(
                f"the RPC {method.full_name} needs exactly one handler, but has {len(matches)}"
            )
        handlers[method.name] = matches.pop()
    return BoundService(descriptor, handlers)


def to_error(error: Exception, method: str) -> errors.MailraftError:
    """Convert an exception from a handler into the API error that the caller receives."""
    if isinstance(error, MailstoreError):
        return convert.to_api_error(error.to_refusal())
    if isinstance(error, FileDamagedError):
        # The node repairs the file, and a router tries another replica meanwhile.
        return errors.ReplicaLaggingError("this replica cannot read its data at the moment")
    return call_stats.to_error(error, method)


def replace_stale_error(error: Exception, request: Any, call: HandlerCall | None) -> Exception:
    """Return `error`, unless it reports an absence that a default read has not confirmed.

    Damage that cannot be repaired is replaced too, because the caller would keep retrying it.
    """
    node = call.node if call is not None and isinstance(error, FileDamagedError) else None
    if isinstance(node, BodyRepairHost) and node.is_irreparable(error):
        return errors.DataLossError("the data is damaged on disk, and no other replica has it")
    if call is None or not call.fallback_causes or not hasattr(request, "read_options"):
        return error
    cause = call.fallback_causes.get(getattr(request, "account_id", ""))
    if cause is None or not is_default_read(request.read_options, call.node.policy()):
        return error
    if isinstance(error, MailstoreError):
        error = convert.to_api_error(error.to_refusal())
    if not isinstance(error, errors.NotFoundError):
        return error
    # The items of a batch share the cause, whose traceback would grow with each of them.
    return choose_fallback_error(error, copy.copy(cause))


async def run_concurrently(jobs: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently until all have finished. They must handle their own errors."""
    if len(jobs) == 1:  # A task would cost two more iterations of the event loop.
        await jobs[0]
        return
    async with asyncio.TaskGroup() as tasks:
        for job in jobs:
            tasks.create_task(job)


# ---- Adapters from gRPC to handlers --------------------------------------------------------------


def create_grpc_handler(
    service: BoundService, node: NodeBackend
) -> grpc.GenericRpcHandler[Any, Any]:
    """Create the grpc.aio handler that serves all methods of a service on a node."""
    methods = service.descriptor.methods_by_name
    method_handlers = {
        name: _create_method_handler(handler, node, methods[name])
        for name, handler in service.handlers.items()
    }
    return grpc.method_handlers_generic_handler(service.descriptor.full_name, method_handlers)


def _create_method_handler(
    handler: Handler, node: NodeBackend, method: MethodDescriptor
) -> grpc.RpcMethodHandler[Any, Any]:
    deserialize = message_factory.GetMessageClass(method.input_type).FromString
    match method.client_streaming, method.server_streaming:
        case False, False:

            async def unary(request: Message, context: Context) -> Message | SerializedResponse:
                call = None
                try:
                    call = _create_call(request, context, node)
                    response: Message | SerializedResponse = await handler(request, call)
                except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                    await _fail_call(replace_stale_error(error, request, call), method, context)
                return response

            return grpc.unary_unary_rpc_method_handler(unary, deserialize, _SERIALIZE)
        case False, True:

            async def stream(request: Message, context: Context) -> AsyncIterator[Message]:
                call = None
                try:
                    call = _create_call(request, context, node)
                    async for response in handler(request, call):
                        yield response
                except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                    await _fail_call(replace_stale_error(error, request, call), method, context)

            return grpc.unary_stream_rpc_method_handler(stream, deserialize, _SERIALIZE)
        case True, False:
            upload = _wrap_upload(handler, node, method)
            return grpc.stream_unary_rpc_method_handler(upload, deserialize, _SERIALIZE)
        case _:
            bidirectional = _wrap_bidirectional(handler, node, method)
            return grpc.stream_stream_rpc_method_handler(bidirectional, deserialize, _SERIALIZE)


def _wrap_upload(handler: Handler, node: NodeBackend, method: MethodDescriptor) -> Handler:
    async def upload(requests: AsyncIterator[Any], context: Context) -> Message:
        try:
            first = await anext(requests, None)
            if first is None or first.WhichOneof("part") != "header":
                raise errors.BadFieldError(
                    fields={"header": "must be the first message of the upload"}
                )
            metadata.check_account(context.invocation_metadata(), first.header.account_id)
            access.check_stream_request(first.header)
            response: Message = await handler(first.header, requests, HandlerCall(node, math.inf))
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            await drain(requests)
            await _fail_call(error, method, context)
        return response

    return upload


def _wrap_bidirectional(handler: Handler, node: NodeBackend, method: MethodDescriptor) -> Handler:
    async def bidirectional(requests: AsyncIterator[Any], context: Context) -> None:
        received = context.invocation_metadata()
        responses = handler(requests, HandlerCall(node, math.inf, metadata=received))
        try:
            async for response in responses:
                async with asyncio.timeout(SLOW_READER_TIMEOUT_S):
                    await context.write(response)
        except TimeoutError:
            reason = f"{method.name}: the client read no response for {SLOW_READER_TIMEOUT_S:.0f} s"
            await _fail_call(errors.OverloadedError(reason), method, context)
        except errors.MailraftError as error:
            await _fail_call(error, method, context)
        finally:
            await responses.aclose()

    return bidirectional


async def _fail_call(error: Exception, method: MethodDescriptor, context: Context) -> NoReturn:
    """End a call with the API error that corresponds to an exception of its handler."""
    if isinstance(error, grpc.aio.BaseError):  # The call has already been aborted.
        raise error
    if (
        call_stats.get_current_call() is None
    ):  # The server has no Interceptor that would set the status.
        await errors.abort(context, to_error(error, method.full_name))
    raise to_error(error, method.full_name) from None


def _create_call(request: Message, context: Context, node: NodeBackend) -> HandlerCall:
    received = context.invocation_metadata()
    account_id = getattr(request, "account_id", None)
    metadata.check_account(received, account_id)
    current_account.set(account_id or "")
    remaining_s: float | None = context.time_remaining()
    if remaining_s is not None and remaining_s <= 0:
        raise errors.DeadlineExceededError
    deadline_s = node.now_s() + compute_time_budget(remaining_s, request)
    return HandlerCall(node, deadline_s, metadata=received)

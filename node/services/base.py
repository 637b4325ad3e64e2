"""What all services share: the interface of their node, and the way from gRPC to a handler.

A handler has the name of its method and is `async (request, Call) -> response`, or an async
generator for a stream of responses. A method with a stream of requests gets their iterator in place
of the request; an upload gets its header before that. Handlers raise MailraftError, or Refused of
the mailstore. A call in a batch and a call alone run the same code.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import ClusterView, GroupId
from mailraft.node.consensus.quorum_reads import Position
from mailraft.node.mailstore.errors import Refused
from mailraft.node.peers.agreement import DigestSource
from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.node.services import convert
from mailraft.node.services.steps import Step
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, limits, metadata, method_policies
from mailraft.wire.deadlines import passed_on
from mailraft.wire.server import access, observed
from mailraft.wire.server.incoming import drain
from mailraft.wire.server.ready import Ready

Context = grpc.aio.ServicerContext[Any, Any]

_SERIALIZED: Final = methodcaller("SerializeToString")  # of a message, and of what is Ready

# A reply, what grpc adds and the status of a batch's other items stay below limits.RPC_MAX_BYTES.
REPLY_MAX_BYTES = limits.RPC_MAX_BYTES - 512 * 1024
# The stream of a caller that reads nothing for so long ends.
SLOW_READER_S = 30.0


class Node(Protocol):
    """What services ask of the node that they are part of."""

    @property
    def cluster(self) -> ClusterView: ...

    @property
    def node_name(self) -> str: ...

    def replica_for_account(self, account_id: str) -> Replica:
        """This node's replica of the account's shard.

        Raises StaleRouteError with the current epoch when there is none here.
        """

    def replicas(self) -> Iterable[Replica]:
        """Every replica of a mail shard here, in any order."""

    @property
    def meta(self) -> Replica | None:
        """The replica of the meta group here, if there is one."""

    def body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        """A packed body as it is stored (mailraft.wire.bodies); None when it is not there."""

    @property
    def digest_exchange(self) -> DigestSource:
        """The state digests of the local replicas, and the results of comparing them with peers."""

    def position(self, group: GroupId) -> Position | None:
        """How far the replica here is; None where none runs."""

    async def other_positions(
        self, own: Position, group: GroupId, count: int, *, deadline_s: float
    ) -> list[Position]:
        """Of the first `count` other voters that answer; fewer when not so many do in time."""

    def policy(self) -> cluster_pb2.LevelPolicy:
        """Which levels the cluster allows, and its defaults; unset fields where it says nothing."""

    def now_s(self) -> float:
        """The monotonic clock that Replica takes deadlines on."""

    def wall_ms(self) -> int:
        """Milliseconds since the Unix epoch."""

    def stamp_ms(self) -> int:
        """The same, for a command of a leader. Raises NoLeaderError while this clock is off."""

    def settle(self, command: command_pb2.Command) -> None:
        """Put into a command what the cluster's settings have to say to it."""

    def admit(self, replica: Replica, command: command_pb2.Command) -> None:
        """Raises DiskFullError for a command that there is no room for."""


@dataclass(frozen=True, slots=True)
class Call:
    """One call on its way through a handler.

    points: by shard, where the LINEARIZABLE reads of a batch may read
    (read_levels.with_read_indexes). step: all calls of a batch have the same.
    """

    node: Node
    deadline_s: float  # on Node.now_s; infinite for a stream that its caller ends
    points: Mapping[GroupId, ReadPoint | errors.MailraftError] = field(default_factory=dict)
    step: Step = field(default_factory=Step)


class ReplyRoom:
    """What still fits a reply. One item always does."""

    def __init__(self) -> None:
        self.left_bytes = REPLY_MAX_BYTES

    def take(self, size_bytes: int) -> bool:
        first = self.left_bytes == REPLY_MAX_BYTES
        self.left_bytes -= size_bytes + 8
        return first or self.left_bytes >= 0


Handler = Callable[..., Any]


class Service(NamedTuple):
    """A service of mailraft.v1, and a handler for each of its methods, by name."""

    descriptor: ServiceDescriptor
    handlers: Mapping[str, Handler]


def bind_service(name: str, *providers: object) -> Service:
    """Find the handler of every RPC of the mailraft.v1 service with the given short name.

    A provider is a module or an object. The handler of an RPC is the provider's attribute that has
    the name of the RPC. Raises LookupError unless every RPC has exactly one handler.
    """
    descriptor = method_policies.load_services(method_policies.PUBLIC_PACKAGE)[name]
    handlers = {}
    for method in descriptor.methods:
        matches = {getattr(each, method.name) for each in providers if hasattr(each, method.name)}
        if len(matches) != 1:
            raise LookupError(
                f"the RPC {method.full_name} needs exactly one handler, but has {len(matches)}"
            )
        handlers[method.name] = matches.pop()
    return Service(descriptor, handlers)


def to_error(error: Exception, what: str) -> errors.MailraftError:
    """The error that a caller gets for an exception of a handler."""
    if isinstance(error, Refused):
        return convert.refusal(error.to_refusal())
    return observed.to_error(error, what)


# ---- from gRPC to a handler ----------------------------------------------------------------------


def generic_handler(served: Service, node: Node) -> grpc.GenericRpcHandler[Any, Any]:
    """What a grpc.aio server needs to serve it, behind the Interceptor, which turns errors into
    statuses.
    """
    methods = served.descriptor.methods_by_name
    made = {
        name: _method_handler(handler, node, methods[name])
        for name, handler in served.handlers.items()
    }
    return grpc.method_handlers_generic_handler(served.descriptor.full_name, made)


def _method_handler(
    handler: Handler, node: Node, method: MethodDescriptor
) -> grpc.RpcMethodHandler[Any, Any]:
    read = message_factory.GetMessageClass(method.input_type).FromString
    match method.client_streaming, method.server_streaming:
        case False, False:

            async def unary(request: Message, context: Context) -> Message | Ready:
                try:
                    response: Message | Ready = await handler(
                        request, _call(request, context, node)
                    )
                except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                    await _fail_call(error, method, context)
                return response

            return grpc.unary_unary_rpc_method_handler(unary, read, _SERIALIZED)
        case False, True:

            async def stream(request: Message, context: Context) -> AsyncIterator[Message]:
                try:
                    async for response in handler(request, _call(request, context, node)):
                        yield response
                except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                    await _fail_call(error, method, context)

            return grpc.unary_stream_rpc_method_handler(stream, read, _SERIALIZED)
        case True, False:
            upload = _uploading(handler, node, method)
            return grpc.stream_unary_rpc_method_handler(upload, read, _SERIALIZED)
        case _:
            watching = _conversing(handler, node, method)
            return grpc.stream_stream_rpc_method_handler(watching, read, _SERIALIZED)


def _uploading(handler: Handler, node: Node, method: MethodDescriptor) -> Handler:
    async def upload(requests: AsyncIterator[Any], context: Context) -> Message:
        try:
            first = await anext(requests, None)
            if first is None or first.WhichOneof("part") != "header":
                raise errors.BadFieldError(fields={"header": "the first message must be it"})
            _check_account(first.header, context)
            access.check_account(first.header.account_id)
            response: Message = await handler(first.header, requests, Call(node, math.inf))
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            await drain(requests)
            await _fail_call(error, method, context)
        return response

    return upload


def _conversing(handler: Handler, node: Node, method: MethodDescriptor) -> Handler:
    async def converse(requests: AsyncIterator[Any], context: Context) -> None:
        responses = handler(requests, Call(node, math.inf))
        try:
            async for response in responses:
                async with asyncio.timeout(SLOW_READER_S):
                    await context.write(response)
        except TimeoutError:
            reason = f"{method.name}: the client read no response for {SLOW_READER_S:.0f} s"
            await _fail_call(errors.OverloadedError(reason), method, context)
        except errors.MailraftError as error:
            await _fail_call(error, method, context)
        finally:
            await responses.aclose()

    return converse


async def _fail_call(error: Exception, method: MethodDescriptor, context: Context) -> NoReturn:
    """End a call with the API error that corresponds to an exception of its handler."""
    if isinstance(error, grpc.aio.BaseError):  # The call has already been aborted.
        raise error
    if observed.current() is None:  # The server has no Interceptor that would set the status.
        await errors.abort(context, to_error(error, method.full_name))
    raise to_error(error, method.full_name) from None


def _call(request: Message, context: Context, node: Node) -> Call:
    _check_account(request, context)
    remaining_s: float | None = context.time_remaining()
    if remaining_s is not None and remaining_s <= 0:
        raise errors.DeadlineExceededError
    return Call(node, node.now_s() + passed_on(remaining_s))


def _check_account(request: Message, context: Context) -> None:
    account_id = getattr(request, "account_id", None)
    metadata.check_account(context.invocation_metadata(), account_id)

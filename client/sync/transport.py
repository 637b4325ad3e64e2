"""How Client reaches the cluster: one call at a time, for threads and for gevent.

The router's Dispatcher needs an event loop, which a thread patched by gevent cannot run beside its
own. So each call travels alone, by the same rules (mailraft.router.core).
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator
from typing import Any

import grpc

from mailraft.client.content import Upload
from mailraft.client.settings import Settings
from mailraft.client.sync.watch import Watches
from mailraft.client.watching import Watching
from mailraft.router.blocking.nodes import Nodes
from mailraft.router.core.attempts import Goal, Target
from mailraft.router.core.call import Ask, Call
from mailraft.router.core.goals import (
    delivery_goal,
    forwarded,
    goal_of,
    level_of,
    read_anywhere,
    upload_goal,
)
from mailraft.router.core.listing import Listing
from mailraft.router.core.methods import METHODS, Method, Route, method_of
from mailraft.router.core.recipients import Part, split
from mailraft.router.core.table import CLUSTER
from mailraft.v1 import blob_pb2, change_pb2, common_pb2, delivery_pb2
from mailraft.wire import errors, tracing

_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
_UPLOAD = METHODS["/mailraft.v1.BlobService/UploadBlob"]


class Transport:
    """Usable from several threads or greenlets."""

    def __init__(self, settings: Settings) -> None:
        self._nodes = Nodes(settings)
        self._watches = Watches(self._nodes)
        self._direct = settings.direct

    @property
    def dictionary(self) -> int:
        """What all servers can open; none before the first call."""
        return self._nodes.dictionary

    @property
    def feature_level(self) -> int:
        """The cluster's feature level; the first one while the cluster map is not known."""
        return self._nodes.feature_level

    def unary(self, request: Any, deadline_s: float) -> Any:
        """The reply to a request, after as many tries as it takes and the deadline allows."""
        method, end_s = method_of(request), time.monotonic() + deadline_s
        with tracing.calling(method.name):
            if method.route is not Route.EVERY_SHARD or not self._direct:
                return self._ask(method, request, end_s)
            listing = Listing(self._nodes.balancer.table, request, end_s)
            while part := listing.next():
                try:
                    listing.answered(self._ask(method, *part))
                except errors.MailraftError as error:
                    listing.failed(error)
            return listing.page

    def stream(self, request: Any, deadline_s: float) -> Generator[Any, None, None]:
        """The parts of a reply. A failed try is followed by another only before the first part."""
        method, end_s = method_of(request), time.monotonic() + deadline_s

        def begin(ask: Ask) -> tuple[str, Any, Any]:
            address, left_s = ask.place.address, max(0.001, end_s - time.monotonic())
            parts = self._nodes.open(address, method, request, left_s)
            try:
                return address, parts, next(parts, None)
            except grpc.RpcError as error:
                raise self._nodes.failure(address, error) from None

        address, parts, first = self._nodes.run(
            Call(self._nodes.balancer, self._goal(method, request), end_s, stream=True), begin
        )
        try:
            if first is not None:
                yield first
            yield from parts
        except grpc.RpcError as error:
            raise self._nodes.failure(address, error) from None
        finally:
            parts.cancel()

    def watch(self, watching: Watching) -> Generator[change_pb2.WatchResponse, None, None]:
        """Events of the accounts that are asked for, over one stream a node, until closed."""
        yield from self._watches.watch(watching, self._shard_of)

    def upload(self, upload: Upload, deadline_s: float) -> blob_pb2.UploadBlobResponse:
        """One stream, to the leader. The caller resumes what breaks in the middle."""
        header, end_s = upload.header(), time.monotonic() + deadline_s

        def send(ask: Ask) -> blob_pb2.UploadBlobResponse:
            address, left_s = ask.place.address, max(0.001, end_s - time.monotonic())
            stream = itertools.chain((header,), upload.chunks())
            try:
                reply = self._nodes.open(address, _UPLOAD, stream, left_s)
            except grpc.RpcError as error:
                raise self._nodes.failure(address, error) from None
            assert isinstance(reply, blob_pb2.UploadBlobResponse)
            return reply

        goal = forwarded(self._nodes.balancer.table.topology, _UPLOAD, header.header)
        if self._direct:
            shard = self._shard_of(header.header.account_id)
            goal = upload_goal(shard, repeatable=goal.repeatable)
        return self._nodes.run(Call(self._nodes.balancer, goal, end_s, stream=True), send)

    def deliver(
        self,
        delivery: delivery_pb2.Delivery,
        write_options: common_pb2.WriteOptions,
        deadline_s: float,
    ) -> delivery_pb2.DeliveryResult:
        """One result a recipient, in their order. Those of one shard go together."""
        end_s, balancer = time.monotonic() + deadline_s, self._nodes.balancer
        with tracing.calling("deliver"):
            delivery.traceparent = tracing.traceparent()
            parts, results = split(delivery, self._shard_of)
            late: list[tuple[Part, Call]] = []
            for number, part in enumerate(parts):
                # One in trouble may not take the time of those behind it.
                share_s = (end_s - time.monotonic()) / (len(parts) - number)
                goal = delivery_goal(
                    balancer.table.topology, part.shard, write_options, repeatable=part.repeatable
                )
                if not self._direct:
                    goal = goal._replace(target=Target.ANY)
                call = Call(balancer, goal, time.monotonic() + share_s)
                self._deliver(part, call, write_options)
                if part.waiting and time.monotonic() >= call.end_s:
                    late.append((part, call))
            for part, call in late:  # with the time that the others have left
                if time.monotonic() < end_s:
                    call.end_s = end_s
                    self._deliver(part, call, write_options)
            return delivery_pb2.DeliveryResult(recipients=results)

    def apart(self, work: Callable[[], None]) -> None:
        """Work that takes a while."""
        work()

    def pause(self, pause_s: float) -> None:
        """Wait."""
        time.sleep(pause_s)

    def close(self) -> None:
        """Ends all calls and connections."""
        self._nodes.close()

    # ---- inside ----------------------------------------------------------------------------------

    def _ask(self, method: Method, request: Any, end_s: float) -> Any:
        goal = self._goal(method, request)
        hedged = (method.name, level_of(request)) if read_anywhere(goal, method) else None
        call = Call(self._nodes.balancer, goal, end_s, hedged=hedged)
        return self._nodes.run(call, lambda ask: self._nodes.unary(call, ask, method, request))

    def _deliver(self, part: Part, call: Call, write_options: common_pb2.WriteOptions) -> None:
        def send(ask: Ask) -> None:
            request = delivery_pb2.DeliverMessagesRequest(
                deliveries=[part.message()], write_options=write_options
            )
            reply = self._nodes.unary(call, ask, _DELIVER, request)
            part.answered(reply.results[0].recipients)

        try:
            self._nodes.run(call, send)
        except errors.MailraftError as error:
            part.failed(error)

    def _goal(self, method: Method, request: Any) -> Goal:
        if not self._direct:
            return forwarded(self._nodes.balancer.table.topology, method, request)
        return goal_of(self._nodes.balancer.table.topology, method, request)

    def _shard_of(self, account_id: str) -> int:
        """The shard of an account; CLUSTER if the targets find it."""
        return self._nodes.balancer.table.topology.shard_of(account_id) if self._direct else CLUSTER

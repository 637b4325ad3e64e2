"""Connects the real client to the handlers of one simulated node, without a network."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any, cast
from unittest import mock

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor

from mailraft.client import AsyncClient
from mailraft.node.services.base import Handler, HandlerCall, NodeBackend, to_error
from mailraft.node.services.register import create_services
from mailraft.passwords import hashes as passwords
from mailraft.v1 import common_pb2, delivery_pb2
from mailraft.wire import bodies, feature_levels


class DirectClient(AsyncClient):
    """A client without routing, retries or batching, whose calls time out after `wait_s`."""

    def __init__(self, node: NodeBackend, wait_s: float) -> None:
        super().__init__("127.0.0.1:1", insecure=True)
        self._transport = cast("Any", _Transport(node, wait_s))


class _Transport:
    dictionary = bodies.NO_DICTIONARY
    feature_level = feature_levels.LEVEL
    abort_on_close = trace = nullcontext

    def __init__(self, node: NodeBackend, wait_s: float) -> None:
        self.dispatcher = self
        self._node = node
        self._wait_s = wait_s
        # No history logs in, and the decoy hash for unknown accounts takes a sixth of its time.
        with mock.patch.object(passwords, "hash_password", return_value=""):
            services = create_services(node, cast("Any", None), "simulated", asyncio.Event())
        self._methods: dict[str, tuple[MethodDescriptor, Handler]] = {
            method.input_type.full_name: (method, service.handlers[method.name])
            for service in services
            for method in service.descriptor.methods
            if not (method.client_streaming or method.server_streaming)
        }

    async def unary(self, _method: object, request: Any, _deadline_s: float) -> Any:
        method, handle = self._methods[request.DESCRIPTOR.full_name]
        call = HandlerCall(self._node, self._node.now_s() + self._wait_s)
        try:
            reply = await handle(request, call)
        except Exception as error:  # noqa: BLE001 - as behind gRPC
            raise to_error(error, method.full_name) from None
        response = message_factory.GetMessageClass(method.output_type)
        return response.FromString(reply.SerializeToString())

    async def deliver(
        self,
        delivery: delivery_pb2.Delivery,
        write_options: common_pb2.WriteOptions,
        deadline_s: float,
    ) -> delivery_pb2.DeliveryResult:
        request = delivery_pb2.DeliverMessagesRequest(
            deliveries=[delivery], write_options=write_options
        )
        reply: delivery_pb2.DeliverMessagesResponse = await self.unary(None, request, deadline_s)
        return reply.results[0]

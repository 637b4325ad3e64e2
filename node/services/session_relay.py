"""The handlers of SessionService, which relay an operator's queries to the gateways.

The state of a relay is only in memory. Gateways register with several relays, so the loss of one
loses nothing, and they register again with a restarted one (docs/design/access.md). A gateway that
disappears without unregistering or being replaced is still reported for a while, so that an
incomplete result differs from an empty one. Gateway ids are random and only operators can list
them, so a compromised gateway cannot answer for another one.

These alternatives were rejected:

- A port on each gateway would need server certificates, firewall rules and a list of gateways.
- Sessions in the store would cost two Raft writes per connection, and outlive a crashed gateway.
- Commands in documents would have to be polled, and would put lists of sessions into the log and
  the backups.
- A single relay on a leader would forget a frozen gateway at the next election.
- An attribute for the disabled state would be erased by any application that replaces the
  attributes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from mailraft.node.common.limited_accounts import LimitedAccounts
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall, NodeBackend
from mailraft.v1 import cluster_pb2, common_pb2
from mailraft.v1 import session_pb2 as pb
from mailraft.wire import errors, feature_levels, limits
from mailraft.wire.addresses import has_control_characters
from mailraft.wire.server import access

GATEWAYS_MAX: Final = 1_024
CALLS_PER_GATEWAY_MAX: Final = 64
# A gateway that has disappeared without unregistering is reported to operators for this long.
GATEWAY_RETENTION_S: Final = 900.0
# A gRPC listener is still listed for this long, so that calls wait for a gateway that restarts.
LISTENER_RETENTION_S: Final = 30.0
CHECK_INTERVAL_S: Final = 5.0  # A stream checks at this interval that its replica is still here.
QUERY_ID_BYTES: Final = 16
QUERY_MAX_BYTES: Final = 8_192
_NAME_MAX_BYTES: Final = 255


class _RelayRequest(Protocol):
    shard: int

    @property
    def read_options(self) -> common_pb2.ReadOptions: ...


@dataclass(eq=False, slots=True)
class _PendingQuery:
    query: pb.SessionQuery
    result: asyncio.Future[pb.SessionQueryResult]


@dataclass(slots=True)
class _RegisteredGateway:
    instance: pb.GatewayInstance
    last_seen_s: float
    stopped: bool = False
    streams: set[asyncio.Event] = field(default_factory=set)  # Each event wakes one stream.
    pending: list[_PendingQuery] = field(default_factory=list)


class SessionRelay:
    """Holds the streams of the gateways, and the queries that wait for their results."""

    def __init__(
        self, node: NodeBackend, stopping: asyncio.Event, limited_accounts: LimitedAccounts
    ) -> None:
        self._node, self._stopping = node, stopping
        self._limited_accounts = limited_accounts
        self._start_s = node.now_s()
        self._gateways: dict[str, _RegisteredGateway] = {}

    async def ListGateways(
        self, request: pb.ListGatewaysRequest, call: HandlerCall
    ) -> pb.ListGatewaysResponse:
        self._check_available(request, call)
        self._remove_expired()
        now_s = self._node.now_s()
        response = pb.ListGatewaysResponse(uptime_ms=int((now_s - self._start_s) * 1000))
        for each in self._gateways.values():
            status = response.gateways.add(gateway=each.instance, stopped=each.stopped)
            if not each.streams:
                status.disconnected_ms = max(1, int((now_s - each.last_seen_s) * 1000))
        return response

    async def ListGatewayListeners(
        self, request: pb.ListGatewayListenersRequest, call: HandlerCall
    ) -> pb.ListGatewayListenersResponse:
        self._check_available(request, call)
        now_s = self._node.now_s()
        recent = [
            each
            for each in self._gateways.values()
            if each.streams or each.last_seen_s > now_s - LISTENER_RETENTION_S
        ]
        addresses = {each.instance.grpc_address for each in recent}
        levels = [
            each.instance.feature_level or feature_levels.GATEWAY_CALLS
            for each in recent
            if not each.stopped
        ]
        return pb.ListGatewayListenersResponse(
            addresses=sorted(addresses - {""}),
            uptime_ms=int((now_s - self._start_s) * 1000),
            gateway_feature_level=min(levels, default=0),
        )

    async def GetDeliveryCapabilities(
        self, request: cluster_pb2.GetDeliveryCapabilitiesRequest, call: HandlerCall
    ) -> cluster_pb2.GetDeliveryCapabilitiesResponse:
        self._check_available(request, call)
        running = [
            each.instance for each in self._gateways.values() if each.streams and not each.stopped
        ]
        reported = [each.delivery for each in running if each.HasField("delivery")]
        distinct = {each.SerializeToString(): each for each in reported}
        return cluster_pb2.GetDeliveryCapabilitiesResponse(
            settings=distinct.values(), has_older_gateway=len(reported) < len(running)
        )

    async def QueryGateway(
        self, request: pb.QueryGatewayRequest, call: HandlerCall
    ) -> pb.QueryGatewayResponse:
        self._check_available(request, call)
        if len(request.query.id) != QUERY_ID_BYTES:
            raise validate.bad_field_error("query.id", f"must be {QUERY_ID_BYTES} bytes long")
        if request.query.ByteSize() > QUERY_MAX_BYTES:
            raise validate.bad_field_error("query", f"must be at most {QUERY_MAX_BYTES} bytes long")
        gateway = self._gateways.get(request.gateway_id)
        if gateway is None:
            raise validate.bad_field_error("gateway_id", "is not registered with this relay")
        if len(gateway.pending) >= CALLS_PER_GATEWAY_MAX:
            raise errors.OverloadedError("too many queries are waiting for this gateway")
        pending = _PendingQuery(request.query, asyncio.get_running_loop().create_future())
        gateway.pending.append(pending)
        for stream in gateway.streams:
            stream.set()
        try:
            async with asyncio.timeout(call.deadline_s - self._node.now_s()):
                return pb.QueryGatewayResponse(result=await pending.result)
        except TimeoutError:
            return pb.QueryGatewayResponse()
        finally:
            gateway.pending.remove(pending)

    async def WatchSessionQueries(
        self, request: pb.WatchSessionQueriesRequest, call: HandlerCall
    ) -> AsyncGenerator[pb.WatchSessionQueriesResponse]:
        self._check_available(request, call)
        gateway, wakeup = self._register(request.gateway), asyncio.Event()
        gateway.streams.add(wakeup)
        # Every stream sends every pending query, because an earlier stream may be broken.
        sent: set[_PendingQuery] = set()
        stop = asyncio.ensure_future(self._stopping.wait())
        stop.add_done_callback(lambda _: wakeup.set())
        try:
            yield pb.WatchSessionQueriesResponse()
            while (remaining_s := call.deadline_s - self._node.now_s()) > 0:
                self._check_available(request, call)
                wakeup.clear()
                unsent = [each for each in gateway.pending if each not in sent]
                sent = set(gateway.pending)
                for each in unsent:
                    yield pb.WatchSessionQueriesResponse(query=each.query)
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(remaining_s, CHECK_INTERVAL_S)):
                        await wakeup.wait()
        finally:
            stop.cancel()
            gateway.streams.remove(wakeup)
            gateway.last_seen_s = self._node.now_s()

    async def AnswerSessionQuery(
        self, request: pb.AnswerSessionQueryRequest, call: HandlerCall
    ) -> pb.AnswerSessionQueryResponse:
        self._check_available(request, call)
        if gateway := self._gateways.get(request.gateway_id):
            for pending in gateway.pending:
                if pending.query.id == request.query_id and not pending.result.done():
                    pending.result.set_result(request.result)
        return pb.AnswerSessionQueryResponse()

    async def ReportSendingLimit(
        self, request: pb.ReportSendingLimitRequest, call: HandlerCall
    ) -> pb.ReportSendingLimitResponse:
        self._check_available(request, call)
        account_id = request.limited_account
        validate.check_size(account_id, "limited_account", limits.ACCOUNT_ID_MAX_BYTES)
        if has_control_characters(account_id):  # The alarm is printed on terminals.
            raise validate.bad_field_error("limited_account", "must not have control characters")
        self._limited_accounts.add(account_id)
        return pb.ReportSendingLimitResponse()

    async def UnregisterGateway(
        self, request: pb.UnregisterGatewayRequest, call: HandlerCall
    ) -> pb.UnregisterGatewayResponse:
        self._check_available(request, call)
        # The entry is kept, because it overrules the relays that the gateway could not reach.
        if gateway := self._gateways.get(request.gateway_id):
            gateway.stopped = True
        return pb.UnregisterGatewayResponse()

    def _check_available(self, request: _RelayRequest, call: HandlerCall) -> None:
        if self._stopping.is_set():
            raise errors.ShuttingDownError("this node is shutting down")
        feature_levels.require(feature_levels.SESSIONS, self._node.cluster.feature_level)
        read_levels.find_shard_replica(request.shard, request.read_options.require_replica, call)

    def _register(self, instance: pb.GatewayInstance) -> _RegisteredGateway:
        validate.check_size(instance.id, "gateway.id", _NAME_MAX_BYTES)
        validate.check_size(instance.host, "gateway.host", _NAME_MAX_BYTES)
        time_zone = instance.delivery.time_zone
        validate.check_size(time_zone, "gateway.delivery.time_zone", _NAME_MAX_BYTES, minimum=0)
        validate.check_size(instance.restart_key, "gateway.restart_key", _NAME_MAX_BYTES, minimum=0)
        if len(instance.domains) > limits.GATEWAY_DOMAINS_MAX:
            raise validate.bad_field_error(
                "gateway.domains", f"must have at most {limits.GATEWAY_DOMAINS_MAX} entries"
            )
        for domain in instance.domains:
            validate.check_size(domain, "gateway.domains", _NAME_MAX_BYTES, minimum=0)
        if instance.grpc_address:
            _check_listener(instance.grpc_address)
        gateway = self._gateways.get(instance.id)
        if gateway is None:
            self._remove_expired()
            self._retire_predecessor(instance)
            self._reserve_entry()
            instance.DiscardUnknownFields()
            gateway = self._gateways[instance.id] = _RegisteredGateway(instance, self._node.now_s())
        gateway.stopped = False
        return gateway

    def _retire_predecessor(self, instance: pb.GatewayInstance) -> None:
        """Mark the crashed process that a new gateway replaces as stopped, if there is one."""
        for each in self._gateways.values():
            known = each.instance
            is_same = (known.host, known.restart_key) == (instance.host, instance.restart_key)
            if is_same and not each.streams and not each.stopped:
                each.stopped = True
                return

    def _reserve_entry(self) -> None:
        """Evict a disconnected gateway if the table is full, or raise LIMIT_REACHED."""
        if len(self._gateways) < GATEWAYS_MAX:
            return
        candidates = [each for each in self._gateways.values() if not each.streams]
        if not candidates:
            raise errors.LimitReachedError(
                f"at most {GATEWAYS_MAX} gateways can be registered",
                metadata={"limit": "gateways", "max": str(GATEWAYS_MAX)},
            )
        evicted = min(candidates, key=lambda each: (not each.stopped, each.last_seen_s))
        del self._gateways[evicted.instance.id]

    def _remove_expired(self) -> None:
        oldest_s = self._node.now_s() - GATEWAY_RETENTION_S
        self._gateways = {
            key: each
            for key, each in self._gateways.items()
            if each.streams or each.last_seen_s >= oldest_s
        }


def _check_listener(address: str) -> None:
    """Refuse a gRPC listener unless the caller may see other callers' passwords, as routers do."""
    caller = access.get_caller()
    if caller is not None and not caller.role.is_server:
        raise errors.MethodNotAllowedError(
            f"the role {caller.role} may not register a gRPC listener; use the role router or node"
        )
    validate.check_size(address, "gateway.grpc_address", _NAME_MAX_BYTES)

"""Tests of which calls hold a seat and when, with the interceptor but without a gRPC server."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from mailraft.client.ids import RequestIdGenerator
from mailraft.router.server import buffered_uploads, handlers
from mailraft.v1 import blob_pb2
from mailraft.wire import errors, feature_levels, limits, metadata
from mailraft.wire.fairness import fair_queue, seat_limit, usage
from mailraft.wire.memory import MIB, process_budget
from mailraft.wire.server import access, admission, call_memory, incoming, receiving
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import (
    RESERVED_CALLS,
    AdmissionControl,
    CallerLimiter,
    CallerLimits,
)
from memory_pressure import limit_memory

READ = "/mailraft.v1.MessageService/GetMessage"
MAP = "/mailraft.v1.ClusterService/GetClusterMap"
HEALTH = "/grpc.health.v1.Health/Check"
STATUS = "/mailraft.v1.AdminService/GetClusterStatus"
DELIVER = "/mailraft.v1.MessageService/DeliverMessages"
UPLOAD = "/mailraft.v1.BlobService/UploadBlob"
DOWNLOAD = "/mailraft.v1.BlobService/DownloadBlob"
WATCH = "/mailraft.v1.MessageService/Watch"
SERVICE = "service/shop"


class Context:
    """The context of a call whose requests arrive when the test sends them."""

    def __init__(self, caller=SERVICE, metadata=()):
        self.caller = caller
        self.metadata = metadata
        self.requests = asyncio.Queue()
        self.status = None

    def auth_context(self):
        role, name = self.caller.split("/")
        subject = f"CN={name},OU={role}"
        return {"x509_common_name": [name.encode()], "x509_subject": [subject.encode()]}

    def peer(self):
        return f"connection of {self.caller}"

    def invocation_metadata(self):
        return self.metadata

    def time_remaining(self):
        return 30.0

    def code(self):
        return self.status

    async def read(self):
        return await self.requests.get()

    async def abort(self, code, *_):
        self.status = code
        raise grpc.aio.AbortError

    async def send(self, request):
        """Let a request arrive, or with None the end of the stream."""
        self.requests.put_nowait(None if request is None else request.SerializeToString())
        await settle()


class Server:
    """An interceptor whose unary handlers respond when the test releases them."""

    def __init__(self):
        control = AdmissionControl(1_000, 1_000)
        callers = CallerLimiter(CallerLimits())
        self.interceptor = Interceptor(lambda _: None, callers, admission=control)
        self.queue = self.interceptor.admission.queue
        self.released = asyncio.Event()
        self.started = 0
        self.tasks = []

    async def intercept(self, path, handler):
        """Return the function with which gRPC would serve a method."""

        async def find_handler(_):
            return handler

        details = SimpleNamespace(method=path, invocation_metadata=())
        wrapped = await self.interceptor.intercept_service(find_handler, details)
        return wrapped.stream_unary or wrapped.stream_stream

    async def start(self, path, handler, context):
        """Start a call that has a single response."""
        serve = await self.intercept(path, handler)
        self.tasks.append(asyncio.create_task(serve(None, context)))
        await settle()
        return self.tasks[-1]

    async def call(self, context, path=READ, *, is_sent=True):
        """Start a unary call."""
        if is_sent:
            context.requests.put_nowait(b"")
        handler = grpc.unary_unary_rpc_method_handler(self._respond)
        return await self.start(path, handler, context)

    async def upload(self, receive, context, size_bytes=0):
        """Start an upload, and send its header."""
        parse = blob_pb2.UploadBlobRequest.FromString
        handler = grpc.stream_unary_rpc_method_handler(receive, parse)
        task = await self.start(UPLOAD, handler, context)
        header = blob_pb2.UploadHeader(account_id="alice", request_id=RequestIdGenerator().next())
        header.size_bytes = size_bytes
        await context.send(blob_pb2.UploadBlobRequest(header=header))
        return task

    async def start_reading(self, path, context):
        """Start an upload or a watch that waits for its first message. A watch reads two."""

        async def receive(requests, _context):
            await anext(requests)

        async def echo(requests, _context):
            await anext(requests)
            yield await anext(requests)

        if path == UPLOAD:
            await self.start(path, grpc.stream_unary_rpc_method_handler(receive), context)
            return
        serve = await self.intercept(path, grpc.stream_stream_rpc_method_handler(echo))
        self.tasks.append(asyncio.ensure_future(anext(serve(None, context))))
        await settle()

    async def _respond(self, request, _context):
        self.started += 1
        await self.released.wait()
        return request


async def settle():
    """Let all tasks run until they wait for the test."""
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.fixture
async def server(monkeypatch):
    """Yield a server with one seat per bulkhead, and check that its calls release everything."""
    monkeypatch.setattr(fair_queue, "BULKHEAD_SEATS_MIN", 1)
    for name in ("PROBE_MIN_S", "PROBE_MAX_S", "ROUND_MIN_S"):
        monkeypatch.setattr(seat_limit, name, 3_600)
    monkeypatch.setattr(receiving, "SLOW_S", math.inf)
    reserved_bytes = process_budget.reserved_bytes
    created = Server()
    yield created
    for task in created.tasks:
        task.cancel()
    await asyncio.gather(*created.tasks, return_exceptions=True)
    assert not created.queue.count_calls()
    assert process_budget.reserved_bytes == reserved_bytes


async def test_an_upload_has_a_seat_only_while_the_server_works_on_a_part(server):
    """A slow sender must not keep a seat, and a fast one must not bypass the queue."""
    during_work = []

    async def receive(requests, _context):
        async for _ in requests:
            during_work.append(server.queue.count_calls())
            await asyncio.sleep(0)

    context = Context()
    await server.upload(receive, context)
    assert not server.queue.count_calls()
    await context.send(blob_pb2.UploadBlobRequest(chunk={"data": b"x"}))
    assert not server.queue.count_calls()
    assert during_work == [{(SERVICE, "alice"): (1, 0)}] * 2


async def test_a_refusal_by_a_handler_is_counted_for_its_caller(server):
    """An account's share of the uploads is checked after the admission."""

    async def refuse(requests, _context):
        await anext(requests)
        raise errors.OverloadedError("the account has used its share")

    totals = usage.process_usage.find_totals(SERVICE)
    refusals = totals.refusals
    context = Context()
    await server.upload(refuse, context)
    assert context.status is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert totals.refusals == refusals + 1


async def test_a_download_has_a_seat_only_while_the_server_works_on_a_part(server):
    """A slow receiver must not keep a seat, and a fast one must not bypass the queue."""

    async def download(_request, _context):
        for _ in range(2):
            yield server.queue.count_calls()

    parse = blob_pb2.DownloadBlobRequest.FromString
    serve = await server.intercept(DOWNLOAD, grpc.unary_stream_rpc_method_handler(download, parse))
    context = Context()
    await context.send(blob_pb2.DownloadBlobRequest(account_id="alice"))
    seats = [(each, server.queue.count_calls()) async for each in serve(None, context)]
    assert seats == [({(SERVICE, "alice"): (1, 0)}, {})] * 2


async def test_a_buffered_upload_has_no_seat_while_it_waits_for_memory(server):
    """The upload that has the memory needs seats to complete and to release it."""

    async def receive(requests, _context):
        first = await anext(requests)
        return await buffered_uploads.receive_blob(first.header, requests)

    chunk = blob_pb2.UploadBlobRequest(chunk={"data": b"x" * limits.CHUNK_BYTES})
    count = buffered_uploads.SMALL_BLOB_BYTES // limits.CHUNK_BYTES + 2
    contexts = [Context(), Context()]
    with limit_memory():
        for context in contexts:
            await server.upload(receive, context)
            for _ in range(count):
                await context.send(chunk)
        assert call_memory.BUFFERED_UPLOADS.used_bytes == limits.UPLOAD_MAX_BYTES
        assert not server.queue.count_calls()
        for context in contexts:
            await context.send(None)
        blobs = await asyncio.gather(*server.tasks)
    assert [len(each.data) for each in blobs] == [count * limits.CHUNK_BYTES] * 2


@pytest.mark.parametrize("size_bytes", [0, 2 * limits.CHUNK_BYTES])
async def test_a_buffered_upload_is_stored_with_a_seat(server, monkeypatch, size_bytes):
    """Otherwise, a caller that omits the checksum would bypass the queue."""
    during_work = []

    async def forward(_dispatcher, _first, chunks, _end_s):
        during_work.extend([server.queue.count_calls() async for _ in chunks])
        return blob_pb2.UploadBlobResponse()

    monkeypatch.setattr(buffered_uploads, "upload", forward)
    context = Context()
    dispatcher = Mock()
    dispatcher.table.topology.feature_level = feature_levels.UPLOAD_EVICTION
    task = await server.upload(handlers._make_upload_handler(dispatcher), context, size_bytes)
    for _ in range(2):
        await context.send(blob_pb2.UploadBlobRequest(chunk={"data": b"x" * limits.CHUNK_BYTES}))
    await context.send(None)
    await task
    assert during_work == [{(SERVICE, "alice"): (1, 0)}] * 2


@pytest.mark.parametrize(
    ("path", "caller", "has_begun", "expected"),
    [
        (UPLOAD, SERVICE, False, [0, 4, 6, 6]),
        (WATCH, SERVICE, False, [0, 4, 6, 6]),
        (WATCH, SERVICE, True, [0, 0, 4, 4]),
        (UPLOAD, "router/r1", False, [0, 0, 0, 0]),
    ],
)
async def test_streams_whose_messages_fill_the_budget_are_refused(
    server, monkeypatch, path, caller, has_begun, expected
):
    """Those of the caller that has most go first. A begun watch may be idle, so it goes later."""
    monkeypatch.setattr(receiving, "REFUSAL_AGE_MIN_S", -1)
    contexts = [Context(caller) for _ in range(7)]
    quiet = Context("service/quiet")
    refused = []
    with limit_memory():
        process_budget.update(100 * MIB)
        for context in (*contexts, quiet):
            await server.start_reading(path, context)
            if has_begun:
                await context.send(blob_pb2.UploadBlobRequest())
        for resident_mib in (700, 750, 800, 800):
            process_budget.update(resident_mib * MIB)
            await settle()
            refused.append(sum(each.status is not None for each in contexts))
    assert refused == expected
    assert {each.status for each in contexts} <= {None, errors.OverloadedError().code}
    assert quiet.status is None


async def test_a_watch_is_not_refused_for_memory_that_was_used_before(server, monkeypatch):
    """A process whose caches fill its budget must not end its idle streams again and again."""
    monkeypatch.setattr(receiving, "REFUSAL_AGE_MIN_S", -1)
    contexts = [Context() for _ in range(4)]
    with limit_memory():
        for resident_mib, context in zip((100, 800, 800, 800), contexts, strict=True):
            process_budget.update(resident_mib * MIB)
            await server.start_reading(WATCH, context)
        process_budget.update(820 * MIB)
        await settle()
    assert [each.status for each in contexts] == [None] * 4


@pytest.mark.parametrize(("caller", "started"), [("node/n1", 2), ("service/other", 1)])
async def test_only_a_node_can_forward_a_call_past_the_queue(server, caller, started):
    """A forwarded call has a seat at its first node, which may be the one that it would need."""
    await server.call(Context())
    await server.call(Context(caller, access.FORWARDED_METADATA))
    assert server.started == started


async def test_the_call_of_a_router_waits_without_being_refused(server, monkeypatch):
    """A router's batch contains the calls of several callers, so only the router refuses them."""
    monkeypatch.setattr(fair_queue, "WAIT_FRACTION", 0)
    await server.call(Context())
    routed = await server.call(Context("router/r1"))
    direct = await server.call(Context("service/other"))
    with pytest.raises(grpc.aio.AbortError):
        await direct
    assert not routed.done()
    server.released.set()
    assert await routed == b""


async def test_only_the_work_of_an_overloaded_caller_is_refused_unread(server, monkeypatch):
    """The caller still gets the map, with which it can find a server that has capacity."""
    monkeypatch.setattr(fair_queue, "WAIT_FRACTION", 0)
    await server.call(Context())
    await server.call(Context(), MAP)
    for _ in range(fair_queue.MISSES_MIN):
        await asyncio.wait([await server.call(Context())])
    for _ in range(admission.UNREAD_MAX):
        await server.call(Context(), is_sent=False)

    context = Context()
    refused = await server.call(context)
    assert refused.done()
    assert context.status is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert context.requests.qsize() == 1
    assert server.interceptor.refuse_unread(MAP, Context()) is None
    assert server.interceptor.refuse_unread(READ, Context("service/other")) is None


async def test_a_full_server_refuses_further_calls_unread(server):
    """A refusal by the handler would cost as much time as serving a small call."""
    interceptor = server.interceptor
    control = interceptor.admission.control
    await server.call(Context("service/other"), MAP)
    while not control.is_full(1):
        control.enter(streaming=False)
    assert interceptor.refuse_unread(READ, Context()) is None
    await asyncio.wait([await server.call(Context())])

    status = interceptor.refuse_unread(READ, Context())
    error = errors.from_rpc_error(SimpleNamespace(trailing_metadata=lambda: status.trailers))
    assert isinstance(error, errors.OverloadedError)
    assert "limit of concurrent calls" in error.message
    assert error.retry_after_ms >= fair_queue.RETRY_AFTER_MIN_MS
    assert control.rejected == 2

    control.leave(streaming=False)
    assert interceptor.refuse_unread(READ, Context()) is None


@pytest.mark.parametrize("delay_ms", [50, 100, 1_230])
async def test_an_unread_refusal_does_not_shorten_the_retry_delay(server, monkeypatch, delay_ms):
    """A delay that is rounded down to zero would let clients retry a full server at once."""
    control = server.interceptor.admission.control
    monkeypatch.setattr(control, "record_rejection", lambda: delay_ms)
    while not control.is_full(1):
        control.enter(streaming=False)
    await asyncio.wait([await server.call(Context())])

    status = server.interceptor.refuse_unread(READ, Context())
    error = errors.from_rpc_error(SimpleNamespace(trailing_metadata=lambda: status.trailers))
    assert error.retry_after_ms >= delay_ms


async def test_a_router_is_not_refused_for_the_overload_of_one_of_its_callers(server, monkeypatch):
    """Its connection carries the calls of several callers, so a refusal must not tie it to one."""
    control = server.interceptor.admission.control
    while not control.is_full(1):
        control.enter(streaming=False)
    refused = Context("router/r1", [(access.PRINCIPAL_KEY, SERVICE)])
    await asyncio.wait([await server.call(refused)])
    assert refused.status is grpc.StatusCode.RESOURCE_EXHAUSTED
    while control.calls:
        control.leave(streaming=False)

    monkeypatch.setattr(admission, "UNREAD_MAX", 0)
    monkeypatch.setattr(server.queue, "is_overloaded", lambda caller: caller == SERVICE)
    await server.call(Context())
    server.released.set()
    routed = await server.call(Context("router/r1", [(access.PRINCIPAL_KEY, "service/other")]))
    assert await routed == b""


@pytest.mark.parametrize(
    ("caller", "path"), [(SERVICE, MAP), (SERVICE, HEALTH), ("operator/admin", STATUS)]
)
async def test_calls_that_deal_with_an_overload_have_a_reserve(server, caller, path):
    """They are admitted when the server and the caller are at their limits, up to a bound."""
    admitting = server.interceptor.admission
    role, name = caller.split("/")
    caller_usage = admitting.callers.get_usage(access.Principal(access.Role(role), name))
    caller_usage.calls = CallerLimits().calls_max + RESERVED_CALLS - 1
    while not admitting.control.is_full(1):
        admitting.control.enter(streaming=False)
    await server.call(Context(caller), path)
    assert server.started == 1

    surplus = Context(caller)
    await asyncio.wait([await server.call(surplus, path)])
    assert surplus.status == grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_the_reserve_of_a_server_is_bounded(server):
    """Many callers together must not exceed it either."""
    control = server.interceptor.admission.control
    while not control.is_full(1):
        control.enter(streaming=False)
    control.calls += RESERVED_CALLS
    context = Context()
    await asyncio.wait([await server.call(context, MAP)])
    assert context.status == grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_full_server_still_accepts_streams(server):
    """Streams have a limit of their own."""
    control = server.interceptor.admission.control
    while not control.is_full(1):
        control.enter(streaming=False)
    await asyncio.wait([await server.call(Context())])
    context = Context()
    await server.start_reading(UPLOAD, context)
    assert context.status is None
    assert control.streams == 1


async def test_calls_that_pile_up_unread_are_refused_before_any_has_expired(server, monkeypatch):
    """These calls never reach the queue for seats, so only their reads can reveal the overload."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(admission, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(receiving, "SLOW_S", 3_600)
    monkeypatch.setattr(fair_queue, "UNREAD_OVERLOADED_S", 3_600)
    server.released.set()
    unread = []
    while not server.interceptor.refuse_unread(READ, Context()) and clock.now_s < 30:
        clock.now_s += 0.2
        for context in (Context(), Context()):
            unread.append(context)
            await server.call(context, is_sent=False)
        await unread.pop(0).send(blob_pb2.GetBlobRequest())
    assert clock.now_s < 30


async def test_a_call_that_has_waited_releases_its_memory(server):
    """The pool for waiting calls would otherwise fill up, and then refuse all of them."""
    used_bytes = call_memory.QUEUED.used_bytes
    await server.call(Context())
    await server.call(Context())
    assert call_memory.QUEUED.used_bytes == used_bytes + call_memory.QUEUED_BYTES
    server.released.set()
    await asyncio.gather(*server.tasks)
    assert call_memory.QUEUED.used_bytes == used_bytes


async def start_unread_deliveries(server, count):
    """Start deliveries that do not arrive, and so take all places for reading, and return them."""
    contexts = [Context() for _ in range(receiving.MAIL_RECEIVES_MAX + count)]
    for context in contexts:
        await server.call(context, DELIVER, is_sent=False)
    server.released.set()
    return contexts


async def test_a_delivery_that_is_declared_as_small_does_not_wait_for_large_ones(server):
    """The declaration lowers the size limit, so it is no way around the limits of large ones."""
    await start_unread_deliveries(server, 3)
    await server.call(Context(), DELIVER)
    assert server.started == 0
    await server.call(Context(metadata=metadata.SMALL_REQUEST_METADATA), DELIVER)
    assert server.started == 1
    large = Context(metadata=metadata.SMALL_REQUEST_METADATA)
    large.requests.put_nowait(bytes(incoming.REQUEST_MAX_BYTES + 1))
    await server.call(large, DELIVER, is_sent=False)
    assert (large.status, server.started) == (errors.LimitReachedError.code, 1)


@pytest.mark.parametrize("difference", ["method", "connection", "account"])
async def test_the_unread_requests_of_a_caller_take_turns(server, difference):
    """A plain stub's small request waits for one of the large ones, instead of all twenty."""
    large = await start_unread_deliveries(server, 20)
    small = Context(metadata=[(metadata.ACCOUNT_KEY, "bob")] if difference == "account" else ())
    if difference == "connection":
        small.peer = lambda: "another connection"
    path = DELIVER.replace("Deliver", "Append") if difference == "method" else DELIVER
    task = await server.call(small, path)
    assert not task.done()
    for context in large[:2]:
        await context.send(blob_pb2.UploadBlobRequest())
    await settle()
    assert task.result() == b""


async def test_a_short_queue_does_not_need_the_memory_of_the_long_ones(server):
    """A caller with few waiting calls must not be refused because others have filled the pool."""
    await server.call(Context())
    contexts = [Context() for _ in range(admission.SHORT_QUEUE_MAX + 1)]
    with limit_memory("queued_requests"):
        for context in contexts:
            await server.call(context)
    statuses = [each.status for each in contexts]
    assert statuses == [None] * admission.SHORT_QUEUE_MAX + [grpc.StatusCode.RESOURCE_EXHAUSTED]


async def test_calls_that_arrive_together_count_before_their_tasks_start(server, monkeypatch):
    """One long iteration of the event loop would otherwise accept any number of them."""
    monkeypatch.setattr(fair_queue, "WAIT_FRACTION", 0)
    await server.call(Context())
    for _ in range(fair_queue.MISSES_MIN):
        await asyncio.wait([await server.call(Context())])
    for _ in range(2):
        statuses = [server.interceptor.refuse_unread(READ, Context()) for _ in range(100)]
        assert statuses.count(None) == admission.UNREAD_MAX
        await asyncio.sleep(0)


async def test_beside_a_quiet_caller_an_overloaded_one_is_read_only_as_far_as_it_has_seats():
    """Such a refusal does not prolong the overload, and the limit ends with the protection."""
    now_s = 0.0
    shared = admission.Admission(CallerLimiter(CallerLimits()), AdmissionControl(100, 100))
    queue = shared.queue = fair_queue.FairQueue(now=lambda: now_s)
    shared.remember_peer(SERVICE, Context(), is_from_server=False)
    method = admission.MethodAdmission(shared, READ, streaming=False)

    def count_accepted():
        shared.accepted.clear()
        return [method.refuse_unread(Context()) for _ in range(20)].count(None)

    seats = [queue.admit(SERVICE, "alice", READ, math.inf) for _ in range(fair_queue.QUIET_RATIO)]
    queue.admit("service/quiet", "bob", READ, math.inf).release()
    seats.append(queue.admit(SERVICE, "alice", READ, math.inf))
    assert count_accepted() == 20

    queue.record_unread_refusal(SERVICE)
    now_s += 0.75 * fair_queue.UNREAD_OVERLOADED_S
    assert count_accepted() == fair_queue.BUSY_SEATS_MIN
    now_s += 0.75 * fair_queue.UNREAD_OVERLOADED_S
    assert count_accepted() == 20

    now_s += fair_queue.QUIET_S
    queue.record_unread_refusal(SERVICE)
    assert count_accepted() == 20
    for each in seats:
        each.release()


async def test_the_seats_of_a_call_follow_the_size_of_its_request():
    """The queue learns the size of the request that the interceptor has read."""
    server = Server()
    server.released.set()
    server.queue.admit = Mock(wraps=server.queue.admit)
    context = Context()
    context.requests.put_nowait(bytes(700))
    await (await server.call(context, is_sent=False))
    assert server.started == 1
    assert server.queue.admit.call_args.kwargs["size_bytes"] == 700


@pytest.mark.parametrize(
    ("busy", "quiet", "is_limited"),
    [
        ("service/busy", "gateway/g1", True),
        ("service/busy", "router/r1", False),
        ("router/r1", "service/quiet", False),
        ("gateway/g1", "service/quiet", False),
    ],
)
async def test_routers_and_gateways_keep_their_seats(monkeypatch, busy, quiet, is_limited):
    """They have queues of their own, and a router's few calls can be large batches."""
    monkeypatch.setattr(seat_limit, "PROBE_MIN_S", 3_600)
    shared = admission.Admission(CallerLimiter(CallerLimits()), AdmissionControl(100, 100))
    method = admission.MethodAdmission(shared, READ, streaming=False)
    calls = []
    for name in (*[busy] * fair_queue.QUIET_RATIO, quiet, busy):
        role, _, rest = name.partition("/")
        caller = access.Principal(access.Role(role), rest)
        context = SimpleNamespace(invocation_metadata=tuple)
        calls.append(method.open(caller, caller, context))
        method._take_seat(calls[-1], SimpleNamespace(account_id="alice"), 60)
    is_waiting = calls[-1].seat.started_s is None
    for each in calls:
        each.close()
    assert is_waiting == is_limited


async def test_a_trickling_upload_times_out(server, clock, monkeypatch):
    """The waits for the chunks add up, although each is shorter than the grace period."""

    async def receive(requests, _context):
        return [each async for each in requests]

    monkeypatch.setattr(incoming, "time", clock)
    context = Context()
    await server.upload(receive, context)
    for _ in range(2):
        clock.advance(incoming.UPLOAD_GRACE_S - 1)
        await context.send(blob_pb2.UploadBlobRequest(chunk={"data": b"x"}))
    assert context.status is grpc.StatusCode.DEADLINE_EXCEEDED

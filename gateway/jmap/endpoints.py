"""The resources of the server, which serve the requests of users who have logged in."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import Final
from urllib.parse import parse_qsl, quote

from mailraft.client import AsyncClient, ObjectType, errors
from mailraft.gateway.common.admission import CommandSeat, GatewayAdmission
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import Spool, SpoolBudget, SpooledMessage
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.buffers import AccountBuffers, BufferPool, BufferReservation
from mailraft.gateway.jmap.core.call import JSON_MEMORY_FACTOR, JmapContext
from mailraft.gateway.jmap.core.errors import HttpProblemError, MethodError
from mailraft.gateway.jmap.core.request import parse_request
from mailraft.gateway.jmap.core.user import JmapUser
from mailraft.gateway.jmap.dispatch import MethodDispatcher
from mailraft.gateway.jmap.exchange import JSON_TYPE, HttpExchange, fill_spool
from mailraft.gateway.jmap.logins import PROTOCOL, JmapLogins
from mailraft.gateway.jmap.methods.blobs import JmapBlob, store_blob
from mailraft.gateway.jmap.push import PushRequest, PushStream
from mailraft.gateway.jmap.session import describe_session
from mailraft.gateway.jmap.settings import JmapOptions

_HOST: Final = re.compile(r"(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?")
_MEDIA_TYPE: Final = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+(?: *;[ -~]*)?", re.ASCII)
_DEFAULT_TYPE: Final = "application/octet-stream"
_REQUEST_BASE_BYTES: Final = 128 * 1024
_SPOOLED_MIN_BYTES: Final = 512 * 1024
_INLINE_MAX_BYTES: Final = 64 * 1024  # A larger request is parsed in a thread.


class JmapEndpoints:
    """Serves the session, the API, uploads, downloads and push streams."""

    def __init__(
        self,
        client: AsyncClient,
        options: JmapOptions,
        logins: JmapLogins,
        spools: SpoolBudget,
        metrics: GatewayMetrics,
        admission: GatewayAdmission,
    ) -> None:
        self._admission = admission
        self._options = options
        self._logins = logins
        self._spools = spools
        self._metrics = metrics
        self.watching = AccountWatchRegistry(client, list(ObjectType))
        self.streams: set[PushStream] = set()
        # A request waits for the memory of a message while it holds its own.
        self._request_buffers = BufferPool("jmap_requests", options.buffer_bytes // 2)
        self._message_buffers = BufferPool("jmap_messages", options.buffer_bytes // 2)
        self._requests = self._create_limit(
            limits.CONCURRENT_REQUESTS_MAX, "requests", "maxConcurrentRequests"
        )
        self._uploads = self._create_limit(
            limits.CONCURRENT_UPLOADS_MAX, "uploads", "maxConcurrentUpload"
        )
        self._downloads = self._create_limit(limits.CONCURRENT_DOWNLOADS_MAX, "downloads")
        self._pushes = self._create_limit(limits.PUSH_STREAMS_MAX, "push streams")

    def _create_limit(self, maximum: int, noun: str, name: str = "") -> ConnectionLimit:
        def refuse(detail: str) -> HttpProblemError:
            self._admission.queue.record_refusal(PROTOCOL)
            if name:
                return HttpProblemError(429, detail, "limit", limit=name)
            return HttpProblemError(429, detail)

        return ConnectionLimit(maximum, f"concurrent {noun} of this user", refuse)

    def get_url(self, exchange: HttpExchange) -> str:
        """Return the base URL under which the client reaches the server."""
        if self._options.url:
            return self._options.url
        host = exchange.request.headers.get("Host", "")
        if not _HOST.fullmatch(host):
            raise HttpProblemError(400, "the field Host is missing or invalid")
        return f"{'https' if exchange.peer.encrypted else 'http'}://{host}"

    async def serve_session(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Send the Session object (RFC 8620 section 2)."""
        with await self._take_seat(user, "session"):
            await user.refresh(max_age_s=0)
        await exchange.send_json(describe_session(user, self.get_url(exchange)))

    async def serve_api(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Run a Request object (RFC 8620 section 3)."""
        if exchange.request.content_type != "application/json":
            raise HttpProblemError(400, "the Content-Type must be application/json", "notJSON")
        detail = f"a request can have at most {limits.REQUEST_MAX_BYTES} bytes"
        too_large = HttpProblemError(400, detail, "limit", limit="maxSizeRequest")
        name = user.own.name
        with (
            self._requests.acquire(name),
            self._spools.open(name) as body,
            self._spools.open(name) as output,
        ):
            await exchange.receive(body, limits.REQUEST_MAX_BYTES, too_large)
            with await self._take_seat(user, "api"):
                response = await self._run_within_buffers(user, body, output)
            if response:
                await exchange.send(response, JSON_TYPE)
            else:
                await exchange.send_spool(output, JSON_TYPE)

    async def serve_upload(self, exchange: HttpExchange, user: JmapUser, account_id: str) -> None:
        """Store a blob (RFC 8620 section 6.1)."""
        account = await _open_account(user, account_id)
        detail = f"an upload can have at most {limits.UPLOAD_MAX_BYTES} bytes"
        too_large = HttpProblemError(413, detail, "limit", limit="maxSizeUpload")
        with self._uploads.acquire(user.own.name), self._spools.open(user.own.name) as spool:
            await exchange.receive(spool, limits.UPLOAD_MAX_BYTES, too_large)
            size_bytes = len(spool)
            with await self._take_seat(user, "upload"):
                async with self._spools.slots.hold_client_upload(user.own.name):
                    with SpooledMessage([spool.get_extent_from(0)]).open() as file:
                        blob_id = await store_blob(account, file)
        media_type = exchange.request.headers.get("Content-Type") or _DEFAULT_TYPE
        await exchange.send_json(
            {"accountId": account_id, "blobId": blob_id, "type": media_type, "size": size_bytes}
        )

    async def serve_download(
        self, exchange: HttpExchange, user: JmapUser, account_id: str, blob_id: str, name: str
    ) -> None:
        """Send a blob as a file to save (RFC 8620 section 6.2)."""
        # A client that does not escape the type means a plus sign, as in image/svg+xml.
        query = exchange.request.rel_url.raw_query_string.replace("+", "%2B")
        media_type = dict(parse_qsl(query)).get("type", _DEFAULT_TYPE)
        if not _MEDIA_TYPE.fullmatch(media_type):
            raise HttpProblemError(400, "type is not a media type")
        escaped_name = quote(name, safe="", errors="replace")
        fields = {
            "Content-Type": media_type,
            "Content-Disposition": f"attachment; filename*=UTF-8''{escaped_name}",
            "Cache-Control": "private, immutable, max-age=31536000",
        }
        with (
            self._downloads.acquire(user.own.name),
            await self._take_seat(user, "download") as seat,
        ):
            blob = await JmapBlob.find(await _open_account(user, account_id), blob_id)
            if blob.is_streamed:
                await self._send_blob(exchange, blob, fields, seat)
                return
            with self._spools.open(user.own.name) as spool:
                async with blob.hold(self._get_message_buffers(user)) as content:
                    await fill_spool(spool, content)
                del content
                seat.release()
                await exchange.send_spool(spool, fields)

    async def serve_events(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Send a stream of state changes (RFC 8620 section 7.3)."""
        request = PushRequest.parse(exchange.request.query)
        reservation = BufferReservation(self._request_buffers)
        using = frozenset(limits.CAPABILITIES)
        context = JmapContext(user, using, {}, self._get_message_buffers(user), reservation)
        stream = PushStream(context, request, self.watching, self._admission.create_seat(PROTOCOL))
        with self._pushes.acquire(user.own.name), closing(stream):
            disconnection = asyncio.create_task(exchange.connection.closed.wait())
            disconnection.add_done_callback(lambda _: stream.close())
            self.streams.add(stream)
            try:
                await stream.start(exchange.request.headers.get("Last-Event-ID"))
                # The second field keeps nginx from holding the events back.
                await exchange.begin(
                    {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
                )
                await stream.run(exchange.write, partial(self._check_login, exchange, user))
            finally:
                self.streams.remove(stream)
                disconnection.cancel()

    async def _take_seat(self, user: JmapUser, kind: str) -> CommandSeat:
        seat = self._admission.create_seat(PROTOCOL)
        await seat.take(user.own.name, kind)
        return seat

    def _get_message_buffers(self, user: JmapUser) -> AccountBuffers:
        return AccountBuffers(self._message_buffers, user.own.name)

    async def _run_within_buffers(self, user: JmapUser, body: Spool, output: Spool) -> bytes:
        """Run a request, and return its response unless that is so large that it is in `output`."""
        size_bytes = _REQUEST_BASE_BYTES + JSON_MEMORY_FACTOR * len(body)
        async with self._request_buffers.reserve(user.own.name, size_bytes) as reservation:
            response = await self._run(user, body.read(0, len(body)), reservation)
            # The result of a write must not be lost because the spools are full.
            if len(response) <= _SPOOLED_MIN_BYTES:
                return response
            await fill_spool(output, response)
            return b""

    async def _send_blob(
        self, exchange: HttpExchange, blob: JmapBlob, fields: Mapping[str, str], seat: CommandSeat
    ) -> None:
        async with aclosing(blob.stream()) as chunks:
            first = await anext(chunks, b"")  # A missing part must fail before the header.
            seat.pause()
            await exchange.begin(fields, None if blob.part_ids else blob.stored_bytes)
            await exchange.write(first)
            await seat.checkpoint()
            async for chunk in chunks:
                seat.pause()
                await exchange.write(chunk)
                await seat.checkpoint()

    async def _run(self, user: JmapUser, body: bytes, reservation: BufferReservation) -> bytes:
        if len(body) > _INLINE_MAX_BYTES:
            request = await asyncio.to_thread(parse_request, body)
        else:
            request = parse_request(body)
        created_ids = request.created_ids or {}
        buffers = self._get_message_buffers(user)
        context = JmapContext(user, request.using, created_ids, buffers, reservation)
        return await MethodDispatcher(context, self._metrics).run(request)

    async def _check_login(self, exchange: HttpExchange, user: JmapUser) -> None:
        with suppress(errors.MailraftError):  # An outage does not show that the login is invalid.
            authorization = exchange.request.headers["Authorization"]
            await self._logins.authenticate(authorization, exchange.peer.address)
            await user.refresh()


async def _open_account(user: JmapUser, account_id: str) -> JmapAccount:
    try:
        return await user.open_account(account_id)
    except MethodError as error:
        raise HttpProblemError(404, str(error)) from None

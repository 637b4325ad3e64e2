"""The resources of the server, which serve the requests of users who have logged in."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator, Mapping
from contextlib import aclosing, closing, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, quote

from mailraft.client import AsyncClient, ObjectType, errors
from mailraft.gateway.common.admission import CommandSeat
from mailraft.gateway.common.spool import Spool, SpoolBudget, SpooledMessage
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.jmap.api import JmapApi, request_too_large
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.errors import HttpProblemError, MethodError
from mailraft.gateway.jmap.core.user import JmapUser
from mailraft.gateway.jmap.exchange import HttpExchange, fill_spool, read_spool
from mailraft.gateway.jmap.logins import JmapLogins
from mailraft.gateway.jmap.methods.blobs import JmapBlob, store_blob
from mailraft.gateway.jmap.push.changes import ChangeFollower
from mailraft.gateway.jmap.push.streams import PushRequest, send_events
from mailraft.gateway.jmap.session import describe_session
from mailraft.gateway.jmap.settings import JmapOptions

if TYPE_CHECKING:
    from mailraft.gateway.jmap.websocket.connection import JmapWebSocket

log = logging.getLogger(__name__)

_HOST: Final = re.compile(r"(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?")
_MEDIA_TYPE: Final = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+(?: *;[ -~]*)?", re.ASCII)
_DEFAULT_TYPE: Final = "application/octet-stream"


class JmapEndpoints:
    """Serves the session, the API, uploads, downloads, push streams and WebSockets."""

    def __init__(
        self,
        client: AsyncClient,
        options: JmapOptions,
        logins: JmapLogins,
        spools: SpoolBudget,
        api: JmapApi,
    ) -> None:
        self._options = options
        self._logins = logins
        self._spools = spools
        self._api = api
        self.watching = AccountWatchRegistry(client, list(ObjectType))
        self.streams: set[ChangeFollower | JmapWebSocket] = set()
        self._uploads = api.create_limit(
            limits.CONCURRENT_UPLOADS_MAX, "uploads", "maxConcurrentUpload"
        )
        self._downloads = api.create_limit(limits.CONCURRENT_DOWNLOADS_MAX, "downloads")
        self._pushes = api.create_limit(limits.PUSH_STREAMS_MAX, "push streams and WebSockets")
        # Before 0.8.0, any extra with aiohttp was enough for JMAP.
        self._has_websocket = find_spec("wsproto") is not None
        if not self._has_websocket:
            log.warning("JMAP has no WebSocket, because the extra mailraft[jmap] is not installed")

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
        with await self._api.take_seat(user, "session"):
            await user.refresh(max_age_s=0)
            if sender := user.services.push:
                with suppress(errors.MailraftError):  # The state changes once the key is known.
                    await sender.get_key()
        session = describe_session(user, self.get_url(exchange), has_websocket=self._has_websocket)
        await exchange.send_json(session)

    async def serve_api(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Run a Request object (RFC 8620 section 3)."""
        if exchange.request.content_type != "application/json":
            raise HttpProblemError(400, "the Content-Type must be application/json", "notJSON")
        name = user.own.name
        with (
            self._api.requests.acquire(name),
            self._spools.open(name) as body,
            self._spools.open(name) as output,
        ):
            await exchange.receive(body, limits.REQUEST_MAX_BYTES, request_too_large())
            response = await self._api.run(user, body, output)
            if response:
                await exchange.send_api_response([response], len(response))
            else:
                await exchange.send_api_response(read_spool(output), len(output))

    async def serve_upload(self, exchange: HttpExchange, user: JmapUser, account_id: str) -> None:
        """Store a blob (RFC 8620 section 6.1)."""
        account = await _open_account(user, account_id)
        detail = f"an upload can have at most {limits.UPLOAD_MAX_BYTES} bytes"
        too_large = HttpProblemError(413, detail, "limit", limit="maxSizeUpload")
        with self._uploads.acquire(user.own.name), self._spools.open(user.own.name) as spool:
            await exchange.receive(spool, limits.UPLOAD_MAX_BYTES, too_large)
            size_bytes = len(spool)
            with await self._api.take_seat(user, "upload", size_bytes):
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
            "Accept-Ranges": "bytes",
            "Access-Control-Expose-Headers": "Accept-Ranges, Content-Range, ETag",
        }
        with (
            self._downloads.acquire(user.own.name),
            await self._api.take_seat(user, "download") as seat,
        ):
            blob = await JmapBlob.find(await _open_account(user, account_id), blob_id)
            fields["ETag"] = f'"{blob_id}"'
            # The size of a part is known only when all of it has been decoded.
            needs_size = exchange.request.method == "HEAD" or "Range" in exchange.request.headers
            if blob.is_streamed and not (blob.part_ids and needs_size):
                await self._send_blob(exchange, blob, fields, seat)
                return
            with self._spools.open(user.own.name) as spool:
                await self._spool_blob(user, blob, spool)
                seat.release()
                offsets = exchange.select_range(len(spool), fields["ETag"])
                await exchange.begin_range(fields, offsets, len(spool))
                if exchange.request.method != "HEAD":
                    for chunk in read_spool(spool, offsets):
                        await exchange.write(chunk)

    async def serve_events(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Send a stream of state changes (RFC 8620 section 7.3)."""
        request = PushRequest.parse(exchange.request.query)
        follower = self._api.create_follower(user, self.watching)
        follower.on_outage = follower.close  # JMAP has no event that reports a delay.
        with self._hold_stream(exchange, user, follower):
            await follower.start(request.types, exchange.request.headers.get("Last-Event-ID"))
            # The second field keeps nginx from holding the events back.
            await exchange.begin({"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
            check_login = partial(self._check_login_if_possible, exchange, user)
            await send_events(follower, request, exchange.write, check_login)

    async def serve_websocket(self, exchange: HttpExchange, user: JmapUser) -> None:
        """Upgrade the connection, and serve its requests and push notifications (RFC 8887)."""
        if not self._has_websocket:
            raise HttpProblemError(404, "this server has no WebSocket")
        from mailraft.gateway.jmap.websocket import connection, frames  # noqa: PLC0415

        websocket = connection.JmapWebSocket(
            frames.FramedConnection(exchange),
            user,
            self._api,
            self._spools,
            self.watching,
            partial(self._check_login, exchange, user),
        )
        with self._hold_stream(exchange, user, websocket):
            await websocket.run()

    @contextmanager
    def _hold_stream(
        self, exchange: HttpExchange, user: JmapUser, stream: ChangeFollower | JmapWebSocket
    ) -> Iterator[None]:
        """Count a stream for its user, and close it when the client goes or the server stops."""
        with self._pushes.acquire(user.own.name), closing(stream):
            disconnection = asyncio.create_task(exchange.connection.closed.wait())
            disconnection.add_done_callback(lambda _: stream.close())
            self.streams.add(stream)
            try:
                yield
            finally:
                self.streams.remove(stream)
                disconnection.cancel()

    async def _spool_blob(self, user: JmapUser, blob: JmapBlob, spool: Spool) -> None:
        if not blob.is_streamed:
            async with blob.hold(self._api.get_message_buffers(user)) as content:
                await fill_spool(spool, content)
            return
        async with aclosing(blob.stream()) as chunks:
            async for chunk in chunks:
                await spool.write(chunk)

    async def _send_blob(
        self, exchange: HttpExchange, blob: JmapBlob, fields: Mapping[str, str], seat: CommandSeat
    ) -> None:
        if exchange.request.method == "HEAD":
            await exchange.begin(fields, blob.stored_bytes)
            return
        offsets = exchange.select_range(blob.stored_bytes, fields["ETag"])
        async with aclosing(blob.stream(offsets)) as chunks:
            first = await anext(chunks, b"")  # A missing part must fail before the header.
            seat.pause()
            size_bytes = None if blob.part_ids else blob.stored_bytes
            await exchange.begin_range(fields, offsets, size_bytes)
            await exchange.write(first)
            await seat.checkpoint()
            async for chunk in chunks:
                seat.pause()
                await exchange.write(chunk)
                await seat.checkpoint()

    async def _check_login(self, exchange: HttpExchange, user: JmapUser) -> None:
        authorization = exchange.request.headers["Authorization"]
        await self._logins.authenticate(authorization, exchange.peer.address)
        await user.refresh()

    async def _check_login_if_possible(self, exchange: HttpExchange, user: JmapUser) -> None:
        with suppress(errors.MailraftError):  # An outage does not show that the login is invalid.
            await self._check_login(exchange, user)


async def _open_account(user: JmapUser, account_id: str) -> JmapAccount:
    try:
        return await user.open_account(account_id)
    except MethodError as error:
        raise HttpProblemError(404, str(error)) from None

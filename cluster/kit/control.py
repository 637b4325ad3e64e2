"""The HTTP API with which a test in any language controls the kit.

Its URL ends in a random segment. Without it, any web page that the developer visits could read the
mail or reset the cluster, and a stale URL could reach the kit of another test run.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from mailraft.client import errors
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.kit.cluster import KitCluster
from mailraft.cluster.kit.errors import BadKitRequestError, KitTimeoutError
from mailraft.cluster.kit.faults import NodeFault
from mailraft.cluster.kit.message_view import describe_message
from mailraft.cluster.kit.relay import MESSAGES_MAX
from mailraft.cluster.kit.waiting import DEADLINE_S
from mailraft.cluster.local.ports import LOOPBACK

# The waits within a request have shorter deadlines, and errors that say more.
REQUEST_DEADLINE_S: Final = 150.0
SHUTDOWN_GRACE_S: Final = 0.1
_FAULTS: Final[dict[str, NodeFault]] = {"kill": "killed", "freeze": "frozen"}


class KitControl:
    """The handlers of the API. `addresses` describes the kit to a test."""

    def __init__(self, cluster: KitCluster) -> None:
        local = cluster.local
        self.addresses = {
            "url": "",
            "server": local.router_address,
            "certs": str(local.certs_folder),
            "imap": local.imap_address,
            "pop3": local.pop3_address,
            "jmap": local.jmap_session_url,
            "lmtp": local.lmtp_address,
            "managesieve": local.sieve_address,
            "logs": str(local.logs_folder),
        }
        self._cluster = cluster
        self._change_lock = asyncio.Lock()

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Serve the API on a free loopback port during the block."""
        prefix = f"/{secrets.token_hex(16)}"
        application = web.Application(middlewares=[_report_errors, self._explain_by_crash])
        application.add_routes(
            [
                web.get(prefix, self._describe),
                web.get(prefix + "/messages", self._list_messages),
                web.post(prefix + "/reset", self._reset),
                web.post(prefix + "/retry", self._retry),
                web.post(prefix + "/nodes/{node}/{action:kill|freeze}", self._inject_fault),
                web.post(prefix + "/recover", self._recover),
            ]
        )
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_GRACE_S)
        await runner.setup()
        try:
            await web.TCPSite(runner, LOOPBACK, 0).start()
            self.addresses["url"] = f"http://{LOOPBACK}:{runner.addresses[0][1]}{prefix}"
            yield
        finally:
            await runner.cleanup()

    @web.middleware
    async def _explain_by_crash(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Report a crashed server in place of the timeout that it has caused."""
        try:
            return await handler(request)
        except KitTimeoutError, errors.MailraftError:
            self._cluster.faults.check_no_crash()
            raise

    async def _describe(self, request: web.Request) -> web.Response:
        return web.json_response(self.addresses)

    async def _list_messages(self, request: web.Request) -> web.Response:
        if unknown := sorted(request.query.keys() - {"count", "timeout_s"}):
            raise BadKitRequestError(f"unknown parameter {unknown[0]!r}", "use count or timeout_s")
        count = _parse_count(request.query.get("count", "0"))
        timeout_s = _parse_timeout(request.query.get("timeout_s", str(DEADLINE_S)))
        messages = await self._cluster.list_messages(count, timeout_s)
        # Parsing large messages would keep the relay from answering.
        described = await asyncio.to_thread(list, map(describe_message, messages))
        return web.json_response({"messages": described})

    async def _reset(self, request: web.Request) -> web.Response:
        async with self._change_lock:
            await self._cluster.reset()
        return web.json_response({})

    async def _retry(self, request: web.Request) -> web.Response:
        async with self._change_lock:
            await self._cluster.retry_deferred()
        return web.json_response({})

    async def _inject_fault(self, request: web.Request) -> web.Response:
        fault = _FAULTS[request.match_info["action"]]
        async with self._change_lock:
            node = await self._cluster.faults.inject(fault, request.match_info["node"])
        return web.json_response({"node": node})

    async def _recover(self, request: web.Request) -> web.Response:
        async with self._change_lock:
            await self._cluster.faults.recover()
        return web.json_response({})


def _parse_count(text: str) -> int:
    try:
        count = int(text)
    except ValueError:
        count = -1
    if not 0 <= count <= MESSAGES_MAX:
        raise BadKitRequestError(f"count must be an integer from 0 to {MESSAGES_MAX}, not {text!r}")
    return count


def _parse_timeout(text: str) -> float:
    try:
        timeout_s = float(text)
    except ValueError:
        timeout_s = math.nan
    if not 0 < timeout_s <= DEADLINE_S:
        raise BadKitRequestError(
            f"timeout_s must be a number above 0 and at most {DEADLINE_S:g}, not {text!r}"
        )
    return timeout_s


@web.middleware
async def _report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        async with asyncio.timeout(REQUEST_DEADLINE_S):
            return await handler(request)
    except web.HTTPClientError as error:
        text = f"the test kit has no request {request.method} {request.path}"
        return _format_error(error.status, text)
    except BadKitRequestError as error:
        return _format_error(HTTPStatus.BAD_REQUEST, error.message, error.hint)
    except KitTimeoutError as error:
        return _format_error(HTTPStatus.GATEWAY_TIMEOUT, error.message)
    except TimeoutError:
        text = f"timed out after {REQUEST_DEADLINE_S:g} s: the cluster does not respond"
        return _format_error(HTTPStatus.GATEWAY_TIMEOUT, text)
    except ClusterError as error:
        return _format_error(HTTPStatus.SERVICE_UNAVAILABLE, error.message, error.hint)
    except errors.MailraftError as error:
        return _format_error(HTTPStatus.SERVICE_UNAVAILABLE, str(error))
    except Exception:  # noqa: BLE001
        # The developer sees the failed test, but may never see the output of the kit.
        text = f"internal error of the test kit: {traceback.format_exc()}"
        return _format_error(HTTPStatus.INTERNAL_SERVER_ERROR, text)


def _format_error(status: int, message: str, hint: str = "") -> web.Response:
    text = f"{message}: {hint}" if hint else message
    return web.json_response({"error": text}, status=status)

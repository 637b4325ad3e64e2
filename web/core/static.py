"""Serves the style sheet and the icon. No part of a request is used as a file name."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

from aiohttp import web

from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes

ROUTES: Final = WebRoutes()


def _add_file(name: str, content_type: str) -> None:
    content = (Path(__file__).parents[1] / "static" / name).read_bytes()
    etag = f'"{hashlib.sha256(content).hexdigest()[:16]}"'
    headers = {"ETag": etag, "Cache-Control": "max-age=300"}

    @ROUTES.get(f"/static/{name}", RouteAccess.PUBLIC)
    async def serve_file(context: WebContext) -> web.Response:
        if etag in context.request.headers.get("If-None-Match", ""):
            return web.Response(status=304, headers=headers)
        return web.Response(body=content, content_type=content_type, headers=headers)


_add_file("style.css", "text/css")
_add_file("icon.svg", "image/svg+xml")

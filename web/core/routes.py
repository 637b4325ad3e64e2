"""Declares routes, each with its access rule."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple

from aiohttp import web

from mailraft.web.core.caller import RouteAccess
from mailraft.web.core.context import WebContext

__all__ = ["RouteAccess", "WebHandler", "WebRoute", "WebRoutes"]

WebHandler = Callable[[WebContext], Awaitable[web.Response]]


class WebRoute(NamedTuple):
    """A method and a path in aiohttp's syntax. Its requests are audited unless it is read-only."""

    method: str
    path: str
    access: RouteAccess
    handler: WebHandler
    read_only: bool
    takes_files: bool = False

    @property
    def name(self) -> str:
        """The name of the route in logs and metrics, which contains nothing from a request."""
        return f"{self.method} {self.path}"


class WebRoutes:
    """A table of routes, with the Jinja filters of their templates. It starts with `others`."""

    def __init__(self, *others: WebRoutes) -> None:
        self._routes: list[WebRoute] = [route for each in others for route in each]
        self.filters: dict[str, Callable[..., Any]] = {
            name: function for each in others for name, function in each.filters.items()
        }

    def __iter__(self) -> Iterator[WebRoute]:
        return iter(self._routes)

    def add[H: WebHandler](
        self,
        method: str,
        path: str,
        access: RouteAccess,
        *,
        read_only: bool | None = None,
        takes_files: bool = False,
    ) -> Callable[[H], H]:
        """Return a decorator that adds a handler. By default, only GET is read-only."""

        def register(handler: H) -> H:
            is_read_only = method == "GET" if read_only is None else read_only
            self._routes.append(WebRoute(method, path, access, handler, is_read_only, takes_files))
            return handler

        return register

    def get[H: WebHandler](self, path: str, access: RouteAccess) -> Callable[[H], H]:
        """Return a decorator that adds a handler for GET and HEAD."""
        return self.add("GET", path, access)

    def post[H: WebHandler](
        self, path: str, access: RouteAccess, *, read_only: bool = False, takes_files: bool = False
    ) -> Callable[[H], H]:
        """Return a decorator that adds a handler for POST."""
        return self.add("POST", path, access, read_only=read_only, takes_files=takes_files)

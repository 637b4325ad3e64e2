"""Declares operations once, for the routes, the validation and the OpenAPI document."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, get_args, get_type_hints
from urllib.parse import quote

from mailraft.accounts.administration.context import AdminContext
from mailraft.client import errors
from mailraft.web.api.requests import RequestModel
from mailraft.web.api.resources import ResourceModel
from mailraft.web.records.store import WebRecordStore

BASE_PATH: Final = "/api/v1"
PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")


@dataclass(frozen=True, slots=True)
class ApiCall:
    """An authenticated request.

    `if_match` is None if the request is unconditional. `request_id` is the same for all
    attempts with one Idempotency-Key. `is_resumed` means that an earlier attempt was interrupted.
    """

    admin: AdminContext
    records: WebRecordStore
    path: Mapping[str, str]
    if_match: tuple[str, ...] | None = None
    request_id: str = ""
    is_resumed: bool = False

    def match(self, etag: str) -> str:
        """Check If-Match against the current etag, and return the etag that a change requires."""
        if self.if_match is None or self.if_match == ("*",):
            return ""
        if format_etag(etag) not in self.if_match:
            raise errors.EtagMismatchError("the resource has changed since it was read")
        return etag


@dataclass(frozen=True, slots=True)
class ApiResult[Body: ResourceModel | None]:
    """A successful response. It has a `location` if it has created a resource."""

    body: Body
    etag: str = ""
    location: str = ""

    @property
    def status(self) -> HTTPStatus:
        """The status code of the response."""
        if self.body is None:
            return HTTPStatus.NO_CONTENT
        return HTTPStatus.CREATED if self.location else HTTPStatus.OK


type ApiHandler = Callable[..., Awaitable[ApiResult[Any]]]


@dataclass(frozen=True, slots=True)
class ApiOperation:
    """One method of one path. The name and the docstring of its handler are public."""

    method: str
    path: str
    tag: str
    handler: ApiHandler
    query: type[RequestModel] | None
    body: type[RequestModel] | None
    result: type[ResourceModel] | None
    has_etag: bool
    may_create: bool
    may_be_empty: bool = False
    is_preview: bool = False

    @property
    def checks_change(self) -> bool:
        """Whether the operation can refuse a change. A preview gets the error of its change."""
        return self.method != "GET" or self.is_preview

    @property
    def accepts_if_match(self) -> bool:
        """Whether the operation can be made conditional."""
        return self.has_etag and self.method not in ("GET", "POST")


class OperationGroup(list[ApiOperation]):
    """The operations that the OpenAPI document lists under one tag."""

    def __init__(self, tag: str) -> None:
        super().__init__()
        self._tag = tag

    def add[Handler: ApiHandler](
        self,
        method: str,
        path: str,
        *,
        has_etag: bool = False,
        may_create: bool = False,
        is_preview: bool = False,
    ) -> Callable[[Handler], Handler]:
        """Declare a handler. The annotations of `query`, `body` and its result name the models."""

        def register(handler: Handler) -> Handler:
            hints = get_type_hints(handler)
            (result,) = get_args(hints["return"])
            may_be_empty = type(None) in get_args(result)
            if may_be_empty:
                result = get_args(result)[0]
            models = hints.get("query"), hints.get("body"), None if result is type(None) else result
            self.append(
                ApiOperation(
                    method,
                    BASE_PATH + path,
                    self._tag,
                    handler,
                    *models,
                    has_etag,
                    may_create,
                    may_be_empty,
                    is_preview,
                )
            )
            return handler

        return register


def format_etag(etag: str) -> str:
    """Return a strong entity tag (RFC 9110 section 8.8.3)."""
    return f'"{quote(etag, safe="")}"'


def build_location(*segments: str) -> str:
    """Return the path of a resource, in which each name is exactly one segment."""
    return "/".join((BASE_PATH, *(quote(each, safe="@") for each in segments)))

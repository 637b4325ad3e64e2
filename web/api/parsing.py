"""Validates the query string, the body and the headers of a request."""

from __future__ import annotations

import re
from typing import Final

from pydantic import ValidationError

from mailraft.web.api.operations import ApiOperation
from mailraft.web.api.requests import RequestModel
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError

KEY_HEADER: Final = "Idempotency-Key"
KEY_PATTERN: Final = re.compile("[!-~]{1,255}")
_MEDIA_TYPES: Final = ("application/json", "application/merge-patch+json")
_PROBLEMS_MAX: Final = 20
_FIELD_MAX_LENGTH: Final = 100


def parse_arguments(operation: ApiOperation, context: WebContext) -> dict[str, RequestModel]:
    """Return the `query` and the `body` that a handler takes. Raises WebError."""
    for name in context.query:
        if len(context.query.getall(name)) > 1:
            raise _build_error({name: "The parameter must occur only once"})
    if operation.body and context.body and context.request.content_type not in _MEDIA_TYPES:
        raise WebError(415, "The request needs the header Content-Type: application/json.")
    try:
        # Every operation refuses unknown parameters, so that `?dry_run=1` deletes nothing.
        query = (operation.query or RequestModel).model_validate(dict(context.query))
        arguments = {"query": query} if operation.query else {}
        if operation.body:
            arguments["body"] = operation.body.model_validate_json(context.body)
    except ValidationError as error:
        # The input is left out, because it can be a password.
        found = error.errors(include_input=False, include_url=False)[:_PROBLEMS_MAX]
        raise _build_error({".".join(map(str, e["loc"])): e["msg"] for e in found}) from None
    return arguments


def parse_idempotency_key(context: WebContext) -> str:
    """Return the Idempotency-Key of a request, or "" if it has none."""
    keys = context.request.headers.getall(KEY_HEADER, [])
    if keys and not KEY_PATTERN.fullmatch(" ".join(keys)):
        raise _build_error({KEY_HEADER: "The key must have 1 to 255 visible ASCII characters"})
    return "".join(keys)


def parse_if_match(operation: ApiOperation, context: WebContext) -> tuple[str, ...] | None:
    """Return the entity tags of If-Match, or None if the request is unconditional."""
    lines = context.request.headers.getall("If-Match", [])
    if not lines or operation.method == "GET":
        return None
    tags = tuple(each.strip() for each in ",".join(lines).split(","))
    if not operation.accepts_if_match and tags != ("*",):
        raise WebError(412, "This operation has no ETag, so If-Match cannot be met.")
    return tags


def _build_error(problems: dict[str, str]) -> WebError:
    listed = [
        {"field": name[:_FIELD_MAX_LENGTH], "detail": text} for name, text in problems.items()
    ]
    detail = "; ".join(f"{each['field'] or 'body'}: {each['detail']}" for each in listed)
    return WebError(400, detail, code="MALFORMED_REQUEST", errors=listed)

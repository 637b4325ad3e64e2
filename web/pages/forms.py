"""Reads the fields of a form, and shows a rejected form again with its input and its error."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Final

from aiohttp import web

from mailraft.accounts.addresses.typed import extract_address, split_list
from mailraft.accounts.administration.errors import AdministrationError
from mailraft.common.errors import ClusterError
from mailraft.common.sizes import explain_number, find_ambiguity, parse_size
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import convert_error
from mailraft.web.core.routes import WebHandler
from mailraft.web.pages.formats import (
    format_sentence,
)
from mailraft.web.pages.problems import format_problem
from mailraft.wire.errors import EtagMismatchError, MailraftError, OverQuotaError

PAGE_ROWS: Final = 50
LISTED_VALUES_MAX: Final = 1000
_NO_LIMIT: Final = ("unlimited", "no limit")

_OUTDATED_FORM = "Somebody has changed this in the meantime, so nothing was saved. Open it again."


class FormError(Exception):
    """A form is rejected because of one field, or as a whole if `field` is empty."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field, self.message = field, message


@contextmanager
def attribute_to(field: str) -> Iterator[None]:
    """Convert a refusal to an error of a field, unless it names another field itself."""
    try:
        yield
    except AdministrationError as error:
        raise FormError(error.field or field, format_problem(error.message)) from None
    except OverQuotaError:
        message = "This does not fit into the quota. Delete other mail, or ask for more storage."
        raise FormError(field, message) from None
    except (ClusterError, MailraftError) as error:
        converted = convert_error(error)
        if converted.status >= 500:
            raise converted from None
        raise FormError(field, format_problem(converted.detail)) from None


def redisplay(
    show: Callable[[WebContext, FormError], Awaitable[web.Response]],
) -> Callable[[WebHandler], WebHandler]:
    """Return a decorator for a form's handler, which calls `show` if the form is rejected."""

    def decorate(handler: WebHandler) -> WebHandler:
        @wraps(handler)
        async def handle(context: WebContext) -> web.Response:
            try:
                with attribute_to(""):
                    try:
                        return await handler(context)
                    except EtagMismatchError:
                        raise FormError("", _OUTDATED_FORM) from None
            except FormError as error:
                return await show(context, error)

        return handle

    return decorate


def render_form(
    context: WebContext,
    template: str,
    error: FormError | None,
    saved: Mapping[str, str] | None = None,
    /,
    **values: object,
) -> web.Response:
    """Render a page whose fields hold the `saved` values, or the input of a rejected form."""
    fields, errors = dict(saved or {}), {}
    if error is not None:
        fields.update(context.form.items())
        errors[error.field if error.field in context.form else ""] = error.message
    return context.render(template, 422 if error else 200, values=fields, errors=errors, **values)


def get_search(context: WebContext) -> str:
    """Return the text of the page's search field."""
    return context.query.get("search", "").strip()


def read_text(context: WebContext, field: str) -> str:
    """Return the text of a required field, without surrounding spaces."""
    if text := context.form.get(field, "").strip():
        return text
    raise FormError(field, "Fill in this field.")


def read_address(context: WebContext, field: str) -> str:
    """Return the name or the address in a required field, without a display name."""
    return extract_address(read_text(context, field))


def read_checkbox(context: WebContext, field: str) -> bool:
    """Return whether a checkbox is checked. A hidden field sends an empty value before it."""
    return any(context.form.getall(field, ()))


def read_list(context: WebContext, field: str) -> list[str]:
    """Return the names or addresses in a field, without their display names."""
    parts = split_list(context.form.get(field, ""))
    if len(parts) > LISTED_VALUES_MAX:
        raise FormError(field, f"Enter at most {LISTED_VALUES_MAX:,} lines.")
    return [extract_address(each) for each in parts]


def read_count(context: WebContext, field: str) -> int | None:
    """Return the number in a field, or None if the field is empty."""
    text = context.form.get(field, "").strip()
    if not re.fullmatch(r"[0-9]{0,16}", text):
        raise FormError(field, "Enter a whole number in digits only, such as 1000.")
    return int(text) if text else None


def read_size(context: WebContext, field: str) -> int | None:
    """Return the size in a field in bytes, or None if the field is empty."""
    text = context.form.get(field, "").strip()
    if text.lower() in _NO_LIMIT:
        return 0
    advice = "Enter a size with a unit, such as 500 MB or 1.5 GB"
    try:
        size_bytes = parse_size(text) if text else None
    except ValueError:
        raise FormError(field, f"{advice}{explain_number(text)}.") from None
    # Whoever enters "5" does not mean five bytes, which would reject all mail.
    if size_bytes and text.isdigit():
        raise FormError(field, f"{advice}.")
    if ambiguity := find_ambiguity(text):
        raise FormError(field, format_sentence(f"{ambiguity}, and otherwise at most two decimals"))
    return size_bytes

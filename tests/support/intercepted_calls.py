"""Runs test code between the calls that a task makes with any AsyncClient."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from unittest import mock

from mailraft.client import AsyncClient

_is_inside_hook = ContextVar("is_inside_hook", default=False)


class Killed(Exception):
    """The process under test has been killed, so none of its later calls is sent."""


@contextmanager
def intercept_calls(before, after=None):
    """Await the hooks with each request about an account, except those of the hooks themselves."""
    call = AsyncClient._call

    async def run(hook, request):
        if hook is not None and not _is_inside_hook.get():
            token = _is_inside_hook.set(True)
            try:
                await hook(request)
            finally:
                _is_inside_hook.reset(token)

    async def intercepted(self, request, *arguments):
        await run(before, request)
        response = await call(self, request, *arguments)
        await run(after, request)
        return response

    with mock.patch.object(AsyncClient, "_call", intercepted):
        yield


@contextmanager
def record_calls():
    """Yield a list that receives the method name of each request about an account."""
    names = []

    async def record(request):
        names.append(type(request).__name__.removesuffix("Request"))

    with intercept_calls(record):
        yield names


@contextmanager
def kill_at_call(number, *, after=False, meanwhile=None):
    """Raise Killed before or after the call with this number, and before every later call."""
    count = 0

    async def before_call(request):
        nonlocal count
        count += 1
        if count >= number + after:
            raise Killed
        if meanwhile is not None:
            await meanwhile(request)

    async def after_call(_):
        if count >= number:
            raise Killed

    with intercept_calls(before_call, after_call):
        yield

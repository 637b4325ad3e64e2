"""The busy users. Each runs in a process of its own, and repeats some calls concurrently."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from typing import NoReturn

import aiohttp
import grpc
import uvloop

from bench.harness import pin_process
from bench.neighbours.callers import (
    DEADLINE_S,
    CallRefusedError,
    ClusterAccess,
    ImapCaller,
    JmapCaller,
    LmtpCaller,
    StubCaller,
    create_message,
)
from mailraft.client import AsyncClient, errors

BUSY = "busy"  # This is the name of a service, and of an account with a large inbox.
CROWD = tuple(f"user{number}" for number in range(20))
CALL_ERRORS = (CallRefusedError, grpc.RpcError, aiohttp.ClientError, errors.MailraftError)
_MEGABYTE = 1_000_000
_FAILURE_PAUSE_S = 0.1

Call = Callable[[], Awaitable[object]]


async def _repeat_stub_call(
    method: Callable[[StubCaller, str], Awaitable[None]],
    count: int,
    access: ClusterAccess,
    deadline_s: float = DEADLINE_S,
) -> list[Call]:
    return [partial(method, StubCaller(access, BUSY, deadline_s), BUSY)] * count


async def _make_mixed_call(caller: StubCaller, _: str) -> None:
    """Make a call for any account, with the weights of the load test."""
    methods = (caller.read, caller.deliver, caller.list_threads, caller.flag)
    [method] = random.choices(methods, (40, 31, 16, 8))
    await method(random.choice(CROWD))


async def _deliver_with_client(count: int, access: ClusterAccess) -> list[Call]:
    client = AsyncClient(access.router, certs=access.certs, name=BUSY, deadline_s=DEADLINE_S)
    return [lambda: client.deliver(create_message(), to=[BUSY])] * count


async def _deliver_over_lmtp(count: int, size_bytes: int, access: ClusterAccess) -> list[Call]:
    callers = [await LmtpCaller.connect(access.lmtp) for _ in range(count)]
    await asyncio.gather(*(each.greet() for each in callers))
    return [partial(each.deliver, BUSY, size_bytes) for each in callers]


async def _repeat_imap_command(command: str, access: ClusterAccess) -> list[Call]:
    callers = [await ImapCaller.connect(access.imap) for _ in range(8)]
    await asyncio.gather(*(each.select_inbox(BUSY) for each in callers))
    return [partial(each.run_command, command) for each in callers]


async def _list_over_jmap(
    limit: int, access: ClusterAccess, *, with_bodies: bool = False
) -> list[Call]:
    caller = JmapCaller(BUSY)
    await caller.read_session(access.jmap_session_url)
    return [partial(caller.list_emails, limit, with_bodies=with_bodies)] * 8


# The readers come first, so that they find the same mail in every run.
WORKLOADS: Mapping[str, Callable[[ClusterAccess], Awaitable[list[Call]]]] = {
    "jmap-pages": partial(_list_over_jmap, 500),
    "jmap-bodies": partial(_list_over_jmap, 50, with_bodies=True),
    "imap-download": partial(_repeat_imap_command, "FETCH 1:* BODY.PEEK[]"),
    "imap-envelopes": partial(_repeat_imap_command, "FETCH 1:* (FLAGS ENVELOPE BODYSTRUCTURE)"),
    "imap-searches": partial(_repeat_imap_command, "SEARCH BODY xyz"),
    "grpc-searches": partial(_repeat_stub_call, StubCaller.search, 32),
    "grpc-pages": partial(_repeat_stub_call, partial(StubCaller.list_threads, limit=500), 32),
    "grpc-mixed": partial(_repeat_stub_call, _make_mixed_call, 200),
    "grpc-expiring": partial(_repeat_stub_call, StubCaller.deliver, 400, deadline_s=0.2),
    "client-deliveries": partial(_deliver_with_client, 256),
    "lmtp-sessions": partial(_deliver_over_lmtp, 200, 0),
    "grpc-attachments": partial(
        _repeat_stub_call, partial(StubCaller.deliver, attachment_bytes=3 * _MEGABYTE), 8
    ),
    "lmtp-attachments": partial(_deliver_over_lmtp, 8, 10 * _MEGABYTE),
}


def run_workload(name: str, core: int, access: ClusterAccess, successes: Synchronized[int]) -> None:
    """Run a workload on a core until the process is killed, and count its successful calls."""
    pin_process(os.getpid(), core)

    async def repeat(call: Call) -> NoReturn:
        while True:
            with suppress(*CALL_ERRORS):
                await call()
                successes.value += 1
                continue
            await asyncio.sleep(_FAILURE_PAUSE_S)

    async def run() -> None:
        await asyncio.gather(*map(repeat, await WORKLOADS[name](access)))

    uvloop.run(run())

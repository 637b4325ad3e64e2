"""The faults that stop or suspend processes, or that disconnect gateways from their relay."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from tests.driver.actions.context import FaultContext

from mailraft.cluster.local.child import ChildProcess


async def kill(context: FaultContext, victims: Sequence[ChildProcess]) -> None:
    """Send SIGKILL to the victims, and wait until they have exited."""
    context.stopped += victims
    # All victims receive the signal before the first one is awaited.
    for child in victims:
        child.kill_soon()
    for child in victims:
        await asyncio.to_thread(child.kill)


async def terminate(context: FaultContext, victims: Sequence[ChildProcess]) -> None:
    """Send SIGTERM to a process, which must then exit."""
    [child] = victims
    context.stopped.append(child)
    child.terminate()
    assert await child.wait_stopped(context.target.deadline_s), f"{child.name} ignores SIGTERM"


async def freeze(context: FaultContext, victims: Sequence[ChildProcess]) -> None:
    """Suspend a process for the duration of an outage."""
    [child] = victims
    child.freeze()
    try:
        await context.wait_for_outage()
    finally:
        child.resume()


async def kill_during_smtp(context: FaultContext, victims: Sequence[ChildProcess]) -> None:
    """Kill a gateway shortly after it has begun to use its relay."""
    [gateway] = victims
    is_used = context.target.relays[gateway].is_used
    is_used.clear()
    with suppress(TimeoutError):
        await asyncio.wait_for(is_used.wait(), 5)
    await asyncio.sleep(context.rng.uniform(0, 0.02))
    await kill(context, victims)


async def interrupt_relays(context: FaultContext, gateways: Sequence[ChildProcess]) -> None:
    """Disconnect the gateways from the SMTP relay for the duration of an outage."""
    for gateway in gateways:
        context.target.relays[gateway].is_down = True
    await context.wait_for_outage()
    for gateway in gateways:
        context.target.relays[gateway].is_down = False

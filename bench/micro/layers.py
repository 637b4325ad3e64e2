"""Sets up each layer of a delivery so that it can be measured in isolation.

The layers below each one are replaced by fakes that respond immediately. The sum of all layers
approximates the cost of a delivery, and a regression points to its layer.
"""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Protocol

from bench.micro import seeing
from bench.micro.inside import Apply, Consensus, Engine, Handler, Prepare, new_store, proposals
from bench.micro.outside import Client, RouterHop, rpc
from bench.micro.work import BATCH
from mailraft.node.engine.store import Store
from mailraft.node.native.library import core


class Layer(Protocol):
    """A measurable layer, whose `run` does some work and returns the number of deliveries."""

    async def run(self) -> int: ...


# These are measured with the native core, if there is one, and without it.
NATIVE_LAYERS = ("prepare", "handler", "apply", "engine")


@contextmanager
def _core_off() -> Iterator[None]:
    why_not, core.why_not = core.why_not, "disabled for this measurement"
    try:
        yield
    finally:
        core.why_not = why_not


class _InPython:
    """Runs a layer with the native core disabled."""

    def __init__(self, make: Callable[[], Layer]) -> None:
        with _core_off():
            self._layer = make()

    async def run(self) -> int:
        with _core_off():
            return await self._layer.run()


@asynccontextmanager
async def layers() -> AsyncIterator[dict[str, Layer]]:
    """Yield all layers by name, in the order in which a delivery passes through them."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mailraft-micro-")))
        batches = await proposals()
        made: dict[str, Layer] = {"client": Client(), "router hop": RouterHop()}
        made["rpc, 1 a call"] = await stack.enter_async_context(rpc(1))
        made[f"rpc, {BATCH} a call"] = await stack.enter_async_context(rpc(BATCH))

        def store() -> Store:
            opened = new_store(folder / str(len(made)))
            stack.callback(opened.close)
            return opened

        def both_ways(name: str, make: Callable[[], Layer]) -> None:
            if not core.why_not:
                made[name] = make()
            made[f"{name}, Python"] = _InPython(make)

        both_ways("prepare", Prepare)
        both_ways("handler", Handler)
        consensus = Consensus(folder, batches)
        stack.callback(consensus.close)
        made["consensus"] = consensus
        both_ways("apply", lambda: Apply(store(), batches))
        both_ways("engine", lambda: Engine(store(), batches))
        made.update(seeing.layers())
        yield made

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

from bench.micro import observability
from bench.micro.client_layers import ClientLayer, RouterHop, rpc
from bench.micro.inputs import BATCH
from bench.micro.node_layers import (
    ApplyLayer,
    ConsensusLayer,
    EngineLayer,
    HandlerLayer,
    PrepareLayer,
    new_store,
    proposals,
)
from mailraft.node.engine.store import NodeStore
from mailraft.node.native.library import core


class Layer(Protocol):
    """A measurable layer, whose `run` does some work and returns the number of deliveries."""

    async def run(self) -> int: ...


# These are measured with the native core, if there is one, and without it.
NATIVE_LAYERS = ("prepare", "handler", "apply", "engine")


@contextmanager
def _core_off() -> Iterator[None]:
    why_not, core.unavailable_reason = core.unavailable_reason, "disabled for this measurement"
    try:
        yield
    finally:
        core.unavailable_reason = why_not


class _PythonOnlyLayer:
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
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mailraft-micro-")))
        batches = await proposals()
        by_name: dict[str, Layer] = {"client": ClientLayer(), "router hop": RouterHop()}
        by_name["rpc, 1 a call"] = await stack.enter_async_context(rpc(1))
        by_name[f"rpc, {BATCH} a call"] = await stack.enter_async_context(rpc(BATCH))

        def store() -> NodeStore:
            opened = new_store(directory / str(len(by_name)))
            stack.callback(opened.close)
            return opened

        def add_native_and_python(name: str, make: Callable[[], Layer]) -> None:
            if not core.unavailable_reason:
                by_name[name] = make()
            by_name[f"{name}, Python"] = _PythonOnlyLayer(make)

        add_native_and_python("prepare", PrepareLayer)
        add_native_and_python("handler", HandlerLayer)
        consensus = ConsensusLayer(directory, batches)
        stack.callback(consensus.close)
        by_name["consensus"] = consensus
        add_native_and_python("apply", lambda: ApplyLayer(store(), batches))
        add_native_and_python("engine", lambda: EngineLayer(store(), batches))
        by_name.update(observability.layers())
        yield by_name

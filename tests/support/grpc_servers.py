"""Selects the implementation of the gRPC servers that a test starts in its own process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from mailraft.wire.server import factory

IMPLEMENTATIONS = ("polled", "aio")


@contextmanager
def use_implementation(name: str) -> Iterator[None]:
    """Create the servers within the block with one of IMPLEMENTATIONS."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(factory, "is_polling_enabled", name == "polled")
        yield


@pytest.fixture(scope="module", params=["polled", pytest.param("aio", marks=pytest.mark.slow)])
def each_grpc_server(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run the tests of a module with each implementation."""
    with use_implementation(request.param):
        yield

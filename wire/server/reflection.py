"""Adds gRPC server reflection to a node or a router."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha import reflection


def add_reflection_service(server: grpc.aio.Server, service_names: Iterable[str]) -> None:
    """Serve the descriptors of the named services, and of the reflection service itself."""
    pool = cast("descriptor_pool.DescriptorPool", _PoolWithMethods())
    reflection.enable_server_reflection((*service_names, reflection.SERVICE_NAME), server, pool)


class _PoolWithMethods:
    """The default descriptor pool, extended to find the file that declares a method.

    The reflection protocol accepts `package.Service.Method` as a symbol, but protobuf does not.
    """

    def __init__(self) -> None:
        self._pool = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:  # noqa: N802 - protobuf's name
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:
            service_name, _, method_name = symbol.rpartition(".")
            service = self._pool.FindServiceByName(service_name)
            if method_name not in service.methods_by_name:
                raise
            return service.file

"""Reads the `method_policy` option with which each RPC declares its route, roles and audit rule.

The option is defined in mailraft/v1/options.proto. The routing table and the access table are
built from it at import time, so a process does not start if an RPC has no valid policy.
"""

from __future__ import annotations

import functools
import importlib
import pkgutil
from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor

from mailraft.v1 import options_pb2
from mailraft.v1.options_pb2 import MethodPolicy

PUBLIC_PACKAGE = "mailraft.v1"
INTERNAL_PACKAGE = "mailraft.internal.v1"


class DeclaredMethod(NamedTuple):
    """An RPC together with the policy that its .proto file declares for it."""

    descriptor: MethodDescriptor
    policy: MethodPolicy


@functools.cache
def load_services(package: str) -> Mapping[str, ServiceDescriptor]:
    """Import the generated modules of a protobuf package and return its services by short name."""
    services: dict[str, ServiceDescriptor] = {}
    for module in pkgutil.iter_modules(importlib.import_module(package).__path__):
        if module.name.endswith("_pb2"):
            file = importlib.import_module(f"{package}.{module.name}").DESCRIPTOR
            services.update(file.services_by_name)
    return services


@functools.cache
def load_methods(package: str) -> Mapping[str, DeclaredMethod]:
    """Return every RPC of a protobuf package by its gRPC path, `/package.Service/Method`.

    Raises ValueError if an RPC has no valid policy.
    """
    return {
        f"/{service.full_name}/{method.name}": DeclaredMethod(method, read_policy(method))
        for service in load_services(package).values()
        for method in service.methods
    }


@functools.cache
def load_gateway_methods() -> Mapping[str, DeclaredMethod]:
    """Return the RPCs that only a gateway serves, by their gRPC paths."""
    return {
        path: method
        for path, method in load_methods(PUBLIC_PACKAGE).items()
        if method.policy.route == MethodPolicy.ROUTE_GATEWAY
    }


def read_policy(method: MethodDescriptor) -> MethodPolicy:
    """Return the policy of an RPC. Raise ValueError unless it declares a route and valid roles."""
    policy: MethodPolicy = method.GetOptions().Extensions[options_pb2.method_policy]
    if not policy.route or not policy.roles or MethodPolicy.ROLE_UNSPECIFIED in policy.roles:
        raise ValueError(
            f"the RPC {method.full_name} must declare its route and at least one role in the "
            "option (mailraft.v1.method_policy); see mailraft/v1/options.proto"
        )
    return policy

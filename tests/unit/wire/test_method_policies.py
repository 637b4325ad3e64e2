"""Tests of the method option that declares the route, roles and audit rule of each RPC."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace

import grpc
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool

from mailraft.node import services
from mailraft.node.services.base import bind_service
from mailraft.v1 import account_pb2, account_pb2_grpc, options_pb2, tunnel_pb2_grpc
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import errors, method_policies
from mailraft.wire.server import access


def build_method(policy):
    """Return the descriptor of a new RPC with the given policy, or without one for None."""
    file = descriptor_pb2.FileDescriptorProto(name="example.proto", package="example")
    file.message_type.add(name="Empty")
    method = file.service.add(name="Example").method.add(
        name="Call", input_type=".example.Empty", output_type=".example.Empty"
    )
    if policy is not None:
        method.options.Extensions[options_pb2.method_policy].CopyFrom(policy)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return pool.FindMethodByName("example.Example.Call")


@pytest.mark.parametrize(
    "policy",
    [
        None,
        MethodPolicy(route="ROUTE_READ"),
        MethodPolicy(roles=["ROLE_SERVICE"]),
        MethodPolicy(route="ROUTE_READ", roles=["ROLE_UNSPECIFIED"]),
    ],
    ids=["no option", "no roles", "no route", "invalid role"],
)
def test_incomplete_policy_is_rejected(policy):
    """An RPC that does not declare both its route and its roles is reported by name."""
    with pytest.raises(ValueError, match=r"example\.Example\.Call must declare its route"):
        method_policies.read_policy(build_method(policy))


def test_complete_policy_is_returned():
    """A policy with a route and a role is returned as the .proto file declares it."""
    policy = MethodPolicy(route="ROUTE_READ", roles=["ROLE_SERVICE"])
    assert method_policies.read_policy(build_method(policy)) == policy


def test_server_does_not_start_with_an_undeclared_rpc():
    """The access table, which every server imports, cannot be built if an RPC has no policy."""
    program = (
        "from grpc_health.v1 import health_pb2\n"
        "from mailraft.wire import method_policies\n"
        "method_policies.load_services = lambda _: health_pb2.DESCRIPTOR.services_by_name\n"
        "import mailraft.wire.server.access\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 1
    assert "must declare its route" in result.stderr


def test_option_has_the_same_roles_as_certificates():
    """Every role of a certificate can be named in the option, and the option has no other role."""
    names = {f"ROLE_{role.name}" for role in access.Role}
    assert set(MethodPolicy.Role.keys()) == {"ROLE_UNSPECIFIED", *names}


@pytest.mark.parametrize("count", [0, 2])
def test_rpc_needs_exactly_one_handler(count):
    """A service cannot be bound if one of its RPCs has no handler or has two different handlers."""
    providers = [SimpleNamespace(Execute=object()) for _ in range(count)]
    with pytest.raises(LookupError, match=f"Execute needs exactly one handler, but has {count}"):
        bind_service("BatchService", *providers)


async def test_register_can_be_called_as_in_release_0_3():
    """`register` accepts `shards=`, and errors keep their reason without an interceptor."""

    class EmptyNode(services.Shards):
        def now_s(self):
            return 0.0

    server = grpc.aio.server()
    stopping = asyncio.Event()
    await services.register(
        server, shards=EmptyNode(), maps=object(), version="0", stopping=stopping
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            accounts = account_pb2_grpc.AccountServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await accounts.GetAccount(account_pb2.GetAccountRequest(), timeout=30)
            assert isinstance(errors.from_rpc_error(caught.value), errors.BadFieldError)
            tunnel = tunnel_pb2_grpc.TunnelServiceStub(channel).Tunnel(timeout=30)
            assert await tunnel.code() is grpc.StatusCode.UNIMPLEMENTED
    finally:
        await server.stop(None)

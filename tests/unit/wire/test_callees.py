"""A caller that has reached another process at a server's address notices that, and dials again."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from mailraft.client import Client
from mailraft.cluster.local import ports
from mailraft.internal.v1 import inspect_service_pb2, inspect_service_pb2_grpc
from mailraft.node.admin import voting
from mailraft.node.peers.unknown_callers import listen_for_callers
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.failures import ConnectFailedError
from mailraft.router.core.map_refresh import GET_MAP
from mailraft.v1 import cluster_pb2
from mailraft.wire import callees, credentials
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import Insecure
from mailraft.wire.server import interceptor
from site_builder import InProcessSite, serve_router
from waiting import wait_until

MAIL = b"Subject: hello\r\n\r\nText\r\n"


@pytest.fixture
def outdated_dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the addresses that lead elsewhere. As with gRPC, an open channel ignores a change."""
    records: dict[str, str] = {}
    open_channel = credentials._open

    def resolve_and_open(library, address, *arguments):
        return open_channel(library, records.get(address, address), *arguments)

    monkeypatch.setattr(credentials, "_open", resolve_and_open)
    monkeypatch.setattr(callees, "REDIAL_INTERVAL_S", 0.0)
    return records


@pytest.fixture
async def site(tmp_path):
    """Return a site with one node and a router."""
    async with InProcessSite(tmp_path, fixed_port=True) as started:
        await started.start_router()
        yield started


@pytest.fixture(params=["router", "other node", "waiting node"])
async def wrong_address(request, site, tmp_path):
    """Return the address of a process that is not the site's node."""
    if request.param == "router":
        yield site.addresses["router"]
    elif request.param == "other node":
        async with InProcessSite(tmp_path / "other", fixed_port=True) as other:
            yield other.addresses["node"]
    else:
        view = site.running[1].cluster
        address = f"{ports.LOOPBACK}:{ports.choose(1)[0]}"
        async with listen_for_callers(view, address, Insecure(), view.revoked):
            yield address


@asynccontextmanager
async def closing_pool(pool: ConnectionPool):
    """Close a pool at the end of the block."""
    try:
        yield
    finally:
        await pool.close()


async def ping(channel: grpc.aio.Channel) -> grpc.StatusCode:
    """Return the status of a call that only nodes serve."""
    call = inspect_service_pb2_grpc.InspectServiceStub(channel).Ping(
        inspect_service_pb2.PingRequest(), timeout=30
    )
    return await call.code()


async def test_a_channel_between_nodes_is_replaced(site, wrong_address, outdated_dns):
    """Even a stub that was created before the refusal then reaches the node."""
    address = site.addresses["node"]
    outdated_dns[address] = wrong_address
    channels = ChannelCache(Insecure(), cluster_id=site.map.cluster_id)
    try:
        channel = channels.connect(address, 1)
        assert await ping(channel) is grpc.StatusCode.UNAVAILABLE
        channels.get(address)
        outdated_dns.clear()

        async def responds() -> bool:
            return await ping(channel) is grpc.StatusCode.OK

        await wait_until(responds)
    finally:
        await channels.close()


async def test_a_refused_call_counts_as_not_sent(site, wrong_address, outdated_dns):
    """The retry rules may therefore repeat even a mutation without a request ID."""
    address = site.addresses["node"]
    outdated_dns[address] = wrong_address
    pool = ConnectionPool(Insecure())
    pool.get_callee = lambda _: callees.name_node(site.map.cluster_id, 1, address)
    request = cluster_pb2.GetClusterMapRequest()
    async with closing_pool(pool):
        wrong = pool.get_connection(address)
        outdated_dns.clear()
        with pytest.raises(ConnectFailedError, match=r"taken over|looking for its cluster"):
            await wrong.unary(GET_MAP, request, 30, ())
        response = await pool.get_connection(address).unary(GET_MAP, request, 30, ())
    assert response.map.cluster_id == site.map.cluster_id


@pytest.mark.parametrize("kind", ["asyncio", "blocking", "router"])
async def test_mail_reaches_the_node_that_was_meant(
    site, tmp_path, outdated_dns, monkeypatch, kind
):
    """The node of another cluster, which has the same number and account, gets no mail."""
    async with InProcessSite(tmp_path / "other", fixed_port=True) as other:
        for each in (site, other):
            await each.connect().create_account("anna")
        seed = site.addresses["router"]
        outdated_dns[site.addresses["node"]] = other.addresses["node"]
        refuse = interceptor._refuse_misdirected_call

        async def update_dns_and_refuse(*arguments) -> None:
            outdated_dns.clear()
            await refuse(*arguments)

        monkeypatch.setattr(interceptor, "_refuse_misdirected_call", update_dns_and_refuse)
        if kind == "blocking":

            def deliver() -> None:
                with Client(seed, insecure=True, direct=True) as client:
                    client.deliver(MAIL, to=["anna"])

            await asyncio.to_thread(deliver)
        elif kind == "router":
            await site.start_router()
            await site.connect(via="router", direct=False).deliver(MAIL, to=["anna"])
        else:
            await site.connect(via="router", direct=True).deliver(MAIL, to=["anna"])
        assert not outdated_dns
        assert (await site.connect().query_messages("anna")).total == 1
        assert (await other.connect().query_messages("anna")).total == 0


@pytest.mark.parametrize(
    ("cluster_id", "node", "has_address", "code"),
    [
        (None, 7, True, grpc.StatusCode.OK),
        ("earlier", 1, True, grpc.StatusCode.UNAVAILABLE),
        (None, 1, False, grpc.StatusCode.OK),
        (None, 2, False, grpc.StatusCode.UNAVAILABLE),
        (None, 11, False, grpc.StatusCode.UNAVAILABLE),
        ("earlier", 1, False, grpc.StatusCode.UNAVAILABLE),
    ],
)
async def test_a_node_has_two_names(site, outdated_dns, cluster_id, node, has_address, code):
    """Its address or its number suffices, but only in its own cluster."""
    address = site.addresses["node"] if has_address else "localhost:1"
    outdated_dns[address] = site.addresses["node"]
    channels = ChannelCache(Insecure(), cluster_id=cluster_id or site.map.cluster_id)
    try:
        assert await ping(channels.connect(address, node)) is code
    finally:
        await channels.close()


async def test_callers_continue_with_a_cluster_that_was_created_again(site, tmp_path):
    """Neither a router nor a client needs a restart if the address of the node is the same."""
    clients = [site.connect(), site.connect(via="router", direct=False)]
    await clients[0].create_account("anna")
    await site.stop()
    successor = InProcessSite(tmp_path / "successor", fixed_port=True)
    successor.map.nodes[0].address = site.addresses["node"]
    assert successor.map.cluster_id != site.map.cluster_id
    async with successor:
        for number, client in enumerate(clients):
            await client.create_account(f"user{number}", deadline_s=30)
        assert [each.account_id async for each in clients[1].list_accounts()] == ["user0", "user1"]


async def test_only_a_gateway_serves_calls_for_a_gateway(site):
    """A router whose directory has an outdated address must not stay with a node or a router."""

    async def serve_nothing(*_):
        raise AssertionError

    pool = ConnectionPool(Insecure())
    pool.get_callee = lambda _: callees.GATEWAY
    request = cluster_pb2.GetClusterMapRequest()
    async with (
        closing_pool(pool),
        serve_router(site.map, serve_gateway_call=serve_nothing) as gateway,
    ):
        await pool.get_connection(f"{ports.LOOPBACK}:{gateway.port}").unary(
            GET_MAP, request, 30, ()
        )
        for address in site.addresses.values():
            with pytest.raises(ConnectFailedError, match="taken over"):
                await pool.get_connection(address).unary(GET_MAP, request, 30, ())


@pytest.mark.parametrize("trailers", [None, (), (("other", "1"),)])
def test_only_its_trailer_marks_a_refusal(trailers):
    """A call that ended without that trailer may have taken effect."""
    assert not callees.asks_to_redial(trailers)
    assert callees.asks_to_redial((*(trailers or ()), *callees.REDIAL_TRAILERS))


def test_an_address_is_dialed_again_once_in_an_interval(clock):
    """An outdated DNS record does not cause a TLS handshake for every call."""
    limiter = callees.RedialLimiter()
    assert [limiter.try_redial(each) for each in ("a:1", "a:1", "b:1")] == [True, False, True]
    assert not limiter.try_redial("a:1")
    clock.advance(callees.REDIAL_INTERVAL_S)
    assert limiter.try_redial("a:1")


async def test_a_link_is_down_while_calls_reach_another_process(
    tmp_path, outdated_dns, monkeypatch
):
    """The check before a stop sees this although the heartbeats arrive."""
    monkeypatch.setattr(voting, "VERIFY_TIMEOUT_S", 30.0)
    monkeypatch.setattr(voting, "PING_TIMEOUT_S", 30.0)
    async with InProcessSite(tmp_path, 3) as site:
        await site.connect().create_account("anna", deadline_s=30)
        await site.start_router()
        node = site.running[1]

        async def list_links() -> dict[int, bool]:
            return {each.node_id: each.up for each in (await node._voting.verify()).links}

        assert await list_links() == {2: True, 3: True}
        outdated_dns[site.map.nodes[2].address] = site.addresses["router"]
        await node._channels.retain(())
        assert await list_links() == {2: True, 3: False}
        outdated_dns.clear()

        async def has_recovered() -> bool:
            return all((await list_links()).values())

        await wait_until(has_recovered)

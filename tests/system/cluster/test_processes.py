"""Several nodes, routers and gateways of one host serve one address."""

from __future__ import annotations

import asyncio
import imaplib
import socket
import subprocess
from pathlib import Path

import pytest

from commands import COMMAND
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.doctor.host import discover_host
from mailraft.cluster.doctor.ports import check_ports
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.local import ports, runfile
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops import metrics
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.credentials import OWN_CONNECTION, open_channel

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

# All of this many connections reach the same one of two processes once in 2**31 runs.
CONNECTIONS = 32


async def _connect_repeatedly(cluster: LocalCluster) -> None:
    for _ in range(CONNECTIONS):
        credentials = cluster.credentials()
        async with open_channel(cluster.router_address, credentials, OWN_CONNECTION) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            await stub.GetClusterMap(cluster_pb2.GetClusterMapRequest(), timeout=30)
        await asyncio.to_thread(_greet, cluster.imap_address)


def _greet(address: str) -> None:
    with imaplib.IMAP4(*split_address(address), timeout=30) as imap:
        imap.noop()


async def _count(cluster: LocalCluster, name: str) -> float:
    is_router = name.startswith("router")
    metric = "mailraft_rpc_seconds" if is_router else "mailraft_gateway_imap_command_seconds"
    return (await metrics.scrape(cluster.metrics_address(name))).total(f"{metric}_count")


async def _start_foreign_router(cluster: LocalCluster, directory: Path) -> str:
    """Return the error of a router of another cluster that tries to share the address."""
    node = cluster_pb2.Node(id=1, name="n1", address=cluster.address_of(1), weight_milli=1_000)
    mapfile.save(directory / "map.json", mapfile.make([node], 1))
    config = directory / "router.toml"
    config.write_text(
        f'listen_address = "{cluster.router_address}"\n'
        'map_file = "map.json"\ninsecure = true\nreuse_port = true\n'
    )
    command = [*COMMAND, "router", "--config", str(config)]
    result = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == ExitCode.UNAVAILABLE
    return result.stderr


@pytest.mark.slow
async def test_the_processes_share_their_ports(tmp_path: Path) -> None:
    """Each process gets connections, one can fail, and another cluster is kept out."""
    async with LocalCluster(tmp_path / "up", LocalOptions(processes=2, imap_port=0)) as cluster:
        await cluster.wait_ready()
        assert [len(each.replicas) for each in cluster.map.shards] == [1, 1]
        assert {each.replicas[0].node_id for each in cluster.map.shards} == {1, 2}
        names = [each.name for each in runfile.read(cluster.folder).processes]
        assert names == ["router", "router-2", "n1", "n2"]

        before = {name: await _count(cluster, name) for name in names[:2]}
        await _connect_repeatedly(cluster)
        for child in (*cluster.routers, *cluster.gateways):
            assert await _count(cluster, child.name) > before.get(child.name, 0), child.name

        host = discover_host(cluster.folder, "", None)
        assert {each.status for each in check_ports(host)} == {"ok"}
        host.files = [each for each in host.files if each.name != "gateway-2"]
        assert any("is shared with process" in each.message for each in check_ports(host))
        assert "another cluster" in await _start_foreign_router(cluster, tmp_path)

        cluster.routers[0].kill()
        cluster.gateways[0].kill()
        await _connect_repeatedly(cluster)


async def test_a_starting_cluster_keeps_its_shared_port(tmp_path: Path) -> None:
    """A port that another `mailraft up` has claimed is in use before any router listens on it."""
    [port] = ports.choose(1)
    with socket.socket(type=socket.SOCK_DGRAM) as claim:
        claim.bind((ports.LOOPBACK, port))
        with pytest.raises(SettingsError, match=f"port {port} is in use"):
            async with LocalCluster(
                tmp_path, LocalOptions(port=port, port_needed=True, processes=2)
            ):
                pass


@pytest.mark.parametrize(("nodes", "replicas"), [(None, 1), (3, 3)])
def test_the_nodes_of_one_host_share_no_shard(
    tmp_path: Path, nodes: int | None, replicas: int
) -> None:
    """The nodes of `--processes` have one host, whereas each of `--nodes` stands for a machine."""
    LocalCluster(tmp_path, LocalOptions(nodes=nodes, processes=3))._prepare_map()
    saved = mapfile.load(tmp_path / "map.json")
    assert len(saved.nodes) == 3
    assert {len(each.replicas) for each in saved.shards} == {replicas}

"""Tests that the servers of earlier releases never ignore the limits of a certificate."""

import pytest
from tests.compat.upgrade.release import install_release
from tests.compat.upgrade.versions import TREE_PYTHON, VersionedCluster

from mailraft.cluster.local.cluster import LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import search_pb2
from mailraft.wire.credentials import open_channel
from mailraft.wire.server.access import Role
from two_ports import probe_rpc

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LIST_ACCOUNTS = "/mailraft.v1.AccountService/ListAccounts"
SEARCH = "/mailraft.v1.MessageService/SearchMessages"
LIMITS = {"reader": {"permissions": ["read"]}, "tenant": {"domains": ["example.org"]}}


@pytest.mark.parametrize(("version", "level"), [("0.4.0", 3), ("0.5.0", 4), ("0.6.0", 5)])
async def test_an_older_server_refuses_what_it_cannot_enforce(tmp_path, version, level):
    """This holds at a node, at a router, and at a node behind a new router."""
    python = install_release(version).python
    async with VersionedCluster(
        tmp_path, LocalOptions(nodes=1, shards=1), python, level
    ) as cluster:

        async def call(address, name, path=LIST_ACCOUNTS, request=b""):
            async with open_channel(address, cluster.credentials(name)) as channel:
                return await probe_rpc(channel, path, within_s=60, request=request)

        await cluster.wait_ready()
        async with cluster.client(deadline_s=60) as client:
            await client.create_account("ada")
        node = cluster.map.nodes[0].address
        for name, limits in LIMITS.items():
            authority.issue(cluster.certs_folder, name, Role.SERVICE, **limits)
        for address in (node, cluster.router_address):
            assert await call(address, "client") == "OK"  # It has the permission `all`.
            for name in LIMITS:
                assert (await call(address, name)).startswith("UNAUTHENTICATED")
        search = search_pb2.SearchMessagesRequest(
            account_id="ada", filter={"search": {"text": "a"}}
        )
        status = await call(node, "client", SEARCH, search.SerializeToString())
        assert status.startswith("INVALID_ARGUMENT filter")

        await cluster.restart_with(0, TREE_PYTHON)
        assert await call(cluster.router_address, "client") == "OK"
        assert (await call(cluster.router_address, "tenant")).startswith("PERMISSION_DENIED")

"""A local cluster for mail clients that log in without TLS, which a gateway allows on loopback."""

from contextlib import asynccontextmanager

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.passwords import hashes as passwords


@asynccontextmanager
async def plain_gateway(directory):
    """Run a cluster with a gateway, and yield a store client and the IMAP port.

    The cluster has a new account alice with the password `secret`.
    """
    options = LocalOptions(3, 1, insecure=True, imap_port=0)
    async with LocalCluster(directory / "cluster", options) as cluster:
        await cluster.wait_ready()
        async with cluster.client() as client:
            await client.create_account("alice")
            await client.set_password("alice", passwords.hash_password("secret"))
            yield client, split_address(cluster.imap_address)[1]

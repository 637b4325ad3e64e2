"""Test helpers that run an IMAP gateway and a real node in the test's own process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from prometheus_client import CollectorRegistry

from doors import open_door
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.gateway.auth.logins import Login, LoginFailedError, Logins
from mailraft.gateway.common.addresses import Addresses
from mailraft.gateway.imap import ImapServer, ImapSettings
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure

PASSWORD = "secret"  # noqa: S105  # of everybody here


class OnePassword:
    """A fake of Logins that accepts the same password for every existing account."""

    def __init__(self, mail: AsyncClient) -> None:
        self._mail = mail

    async def authenticate(self, name: str, password: str, _peer: str) -> Login:
        if password != PASSWORD:
            raise LoginFailedError
        try:
            account = await self._mail.get_account(name, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            raise LoginFailedError from None
        return Login(name, account.incarnation)


@asynccontextmanager
async def one_node(folder: Path, feature_level: int | None = None) -> AsyncIterator[str]:
    """Run a single-node cluster with its data in the given directory, and yield its address."""
    only = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:0", weight_milli=1000)
    found = mapfile.make([only], 1)
    if feature_level is not None:
        found.feature_level = feature_level
    options = NodeOptions(
        data_dir=folder,
        listen_address="127.0.0.1:0",
        credentials=Insecure(),
        registry=CollectorRegistry(),
    )
    node = NodeServer(options=options, maps=ClusterMaps(found, 1))
    found.nodes[0].address = await node.start()
    try:
        yield found.nodes[0].address
    finally:
        await node.stop(0.1)


@asynccontextmanager
async def gateway(
    address: str, settings: ImapSettings | None = None, *, real_logins: bool = False
) -> AsyncIterator[int]:
    """Run an IMAP gateway with its own client of the node at `address`, and yield its port."""
    async with AsyncClient(address, insecure=True) as mail:
        logins = Logins(mail, Addresses(mail)) if real_logins else OnePassword(mail)
        server = ImapServer(mail, logins, settings or ImapSettings(plain_login=True))
        try:
            async with open_door(server.serve) as port:
                yield port
        finally:
            await server.close()

"""Test helpers that run an IMAP gateway and a real node in the test's own process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from listeners import run_listener
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    PasswordAuthenticator,
)
from mailraft.gateway.common.addresses import AddressResolver
from mailraft.gateway.imap import ImapServer, ImapSettings
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.node.services.base import BoundService, NodeBackend, create_grpc_handler
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure

PASSWORD = "secret"  # noqa: S105  # of everybody here


class SharedPasswordLogins:
    """A fake of Logins that accepts the same password for every existing account."""

    def __init__(self, mail: AsyncClient) -> None:
        self._mail = mail

    async def authenticate(self, name: str, password: str, _peer: str) -> AuthenticatedUser:
        if password != PASSWORD:
            raise AuthenticationError
        try:
            account = await self._mail.get_account(name, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            raise AuthenticationError from None
        return AuthenticatedUser(name, account.incarnation)


def hide_list_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes that start from now on lack the RPC ListFlags, as those of 0.4.0 do."""

    def create_without(service: BoundService, node: NodeBackend) -> object:
        handlers = {name: each for name, each in service.handlers.items() if name != "ListFlags"}
        return create_grpc_handler(service._replace(handlers=handlers), node)

    # The package exports a function with the name of this module.
    module = import_module("mailraft.node.services.register")
    monkeypatch.setattr(module, "create_grpc_handler", create_without)


@asynccontextmanager
async def run_single_node(data_dir: Path, feature_level: int | None = None) -> AsyncIterator[str]:
    """Run a single-node cluster with its data in the given directory, and yield its address."""
    node_config = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:0", weight_milli=1000)
    cluster_map = mapfile.make([node_config], 1)
    if feature_level is not None:
        cluster_map.feature_level = feature_level
    options = NodeOptions(
        data_dir=data_dir,
        listen_address="127.0.0.1:0",
        credentials=Insecure(),
        registry=CollectorRegistry(),
    )
    node = NodeServer(options=options, maps=ClusterMaps(cluster_map, 1))
    cluster_map.nodes[0].address = await node.start()
    try:
        yield cluster_map.nodes[0].address
    finally:
        await node.stop(0.1)


@asynccontextmanager
async def run_gateway(
    address: str, settings: ImapSettings | None = None, *, real_logins: bool = False
) -> AsyncIterator[int]:
    """Run an IMAP gateway with its own client of the node at `address`, and yield its port."""
    async with AsyncClient(address, insecure=True) as mail:
        logins = (
            PasswordAuthenticator(mail, AddressResolver(mail))
            if real_logins
            else SharedPasswordLogins(mail)
        )
        server = ImapServer(mail, logins, settings or ImapSettings(plain_login=True))
        try:
            async with run_listener(server.serve) as port:
                yield port
        finally:
            await server.close()

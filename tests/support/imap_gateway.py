"""Test helpers that run an IMAP gateway and a real node in the test's own process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import pytest

from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import (
    AuthenticatedUser,
    AuthenticationError,
    AuthorizationError,
    LoginCredentials,
    LoginManager,
)
from mailraft.gateway.imap import ImapServer, ImapSettings
from mailraft.node.services.base import BoundService, NodeBackend, create_grpc_handler
from site_builder import InProcessSite
from waiting import wait_until

PASSWORD = "secret"  # noqa: S105  # of everybody here


class SharedPasswordLogins:
    """A fake of LoginManager that accepts the same password for every existing account."""

    secret_kinds = frozenset([SecretKind.PASSWORD])

    def __init__(self, mail: AsyncClient) -> None:
        self._mail = mail

    async def log_in(self, credentials: LoginCredentials, *_: str) -> AuthenticatedUser:
        name = credentials.name
        if credentials.secret != PASSWORD:
            raise AuthenticationError
        if credentials.authorization_id not in ("", name):
            raise AuthorizationError
        try:
            account = await self._mail.get_account(name, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError:
            raise AuthenticationError from None
        return AuthenticatedUser(name, account.incarnation)


async def log_in_with_password(
    logins: LoginManager, name: str, password: str, peer: str = "192.0.2.1"
) -> tuple[str, str]:
    """Log in without a protocol, and return the account id and the incarnation."""
    user = await logins.log_in(LoginCredentials(name, password), peer, "imap")
    return user.account_id, user.incarnation


def hide_list_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes that start from now on lack ListFlags and ListDerived, as in 0.4.0."""

    def create_without(service: BoundService, node: NodeBackend) -> object:
        hidden = ("ListFlags", "ListDerived")
        handlers = {name: each for name, each in service.handlers.items() if name not in hidden}
        return create_grpc_handler(service._replace(handlers=handlers), node)

    # The package exports a function with the name of this module.
    module = import_module("mailraft.node.services.register")
    monkeypatch.setattr(module, "create_grpc_handler", create_without)


@asynccontextmanager
async def run_single_node(data_dir: Path, feature_level: int | None = None) -> AsyncIterator[str]:
    """Run a single-node cluster with its data in the given directory, and yield its address."""
    async with InProcessSite(data_dir, feature_level=feature_level, data_dir=data_dir) as site:
        # Without a leader, the round would pause before its second attempt.
        await wait_until(lambda: site.leader, poll_s=0.001)
        await site.running[1].name_pointers.run_round()
        yield site.addresses["node"]


@asynccontextmanager
async def run_gateway(
    address: str, settings: ImapSettings | None = None, *, real_logins: bool = False
) -> AsyncIterator[int]:
    """Run an IMAP gateway with its own client of the node at `address`, and yield its port."""
    async with AsyncClient(address, insecure=True) as mail:
        logins = (
            LoginManager(mail, AddressResolver(mail)) if real_logins else SharedPasswordLogins(mail)
        )
        server = ImapServer(mail, logins, settings or ImapSettings(plain_login=True))
        try:
            async with run_listener(server.serve) as port:
                yield port
        finally:
            await server.close()

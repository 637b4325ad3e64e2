"""Runs npm's oidc-provider on loopback. `make logins` installs it."""

from __future__ import annotations

import json
import shutil
import socket
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
from bench.compare.daemon import Daemon, wait_until_ready
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from mailraft.cluster.local.ports import choose

SCRIPT = Path(__file__).parent / "oidc_provider" / "server.mjs"
INSTALLATION = Path(__file__).parents[3] / "build" / "oidc-provider"
AUDIENCE = "https://mail.example.org"


def find_missing_requirement() -> str:
    """Return why the provider cannot run here, or "" if it can."""
    if shutil.which("node") and (INSTALLATION / ".installed").exists():
        return ""
    return "oidc-provider is not installed: install npm, and run `make logins`"


class IdentityProvider:
    """An OpenID provider that issues tokens for alice@example.org and bob@example.org."""

    def __init__(self, directory: Path) -> None:
        [self._port] = choose(1)
        self.issuer, self._keys = f"http://127.0.0.1:{self._port}", directory / "jwks.json"
        command = ["node", str(SCRIPT), str(INSTALLATION), str(self._port), str(self._keys)]
        self.daemon = Daemon(command, directory / "log")

    def build_settings(self) -> dict[str, object]:
        """Return the table `[oauth]` for this provider."""
        return {"issuer": self.issuer, "audiences": [AUDIENCE], "scope": "mail", "timeout_s": 20}

    async def start(self) -> None:
        """Start the provider with a new signing key, and wait until it listens."""

        async def is_listening() -> bool:
            socket.create_connection(("127.0.0.1", self._port)).close()
            return True

        key = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 2048), as_dict=True)
        del key["key_ops"]
        self._keys.write_text(json.dumps({"keys": [{**key, "kid": uuid.uuid4().hex}]}))
        self.daemon.start()
        await wait_until_ready([self.daemon], is_listening)

    async def issue_token(
        self, user: str, *, audience: str = AUDIENCE, scope: str = "mail", lifetime_s: int = 3_600
    ) -> str:
        """Return an access token from the provider's token endpoint."""
        form = {
            "grant_type": "client_credentials",
            "client_id": user,
            "client_secret": "secret",
            "resource": audience,
            "scope": scope,
        }
        headers = {"Lifetime-Seconds": str(lifetime_s)}
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{self.issuer}/token", data=form, headers=headers) as response,
        ):
            document = await response.json()
        assert "access_token" in document, document
        return document["access_token"]


@asynccontextmanager
async def run_provider(directory: Path) -> AsyncIterator[IdentityProvider]:
    """Run a provider with its files in the given directory."""
    provider = IdentityProvider(directory)
    try:
        await provider.start()
        yield provider
    finally:
        provider.daemon.kill()

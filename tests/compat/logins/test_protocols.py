"""Logs in against slapd and oidc-provider over IMAP, POP3, ManageSieve and Postfix's SASL.

If Postfix can run, each login is also sent to its submission service.
"""

from __future__ import annotations

import asyncio
import smtplib
import time
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

import jwt
import pytest
from tests.compat.logins.directory_server import PASSWORD, Slapd
from tests.compat.logins.identity_provider import IdentityProvider

import postfix_instance
from imap_gateway import run_single_node
from login_gateway import PROTOCOLS, LoginGateway, run_login_gateway
from login_settings import build_backend
from mailraft.client import AsyncClient
from mailraft.cluster.errors import SettingsError
from mailraft.gateway.auth import oauth_keys, throttle
from mailraft.gateway.auth.authenticator import Authenticator
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.migrate.sources.imap import open_server
from mailraft.migrate.sources.source import SourceMessage

pytestmark = pytest.mark.asyncio(loop_scope="session")

SMTP_RESULTS = {235: "ok", 535: "failed", 454: "temporary"}


@dataclass
class LoginSite:
    """A store, a gateway, and Postfix if it can run."""

    store: AsyncClient
    gateway: LoginGateway
    postfix: postfix_instance.Postfix | None

    async def expect(self, result: str, mechanism: str, response: str) -> None:
        """Check that a SASL exchange has the same result in every protocol."""
        results = {e: await self.gateway.authenticate(e, mechanism, response) for e in PROTOCOLS}
        if self.postfix:
            code = await asyncio.to_thread(self._submit, mechanism, response)
            results["submission"] = SMTP_RESULTS.get(code, str(code))
        assert results == dict.fromkeys(results, result)
        assert "pop3" in results

    async def expect_password(self, result: str, name: str, password: str) -> None:
        """Check the result of a login with PLAIN."""
        await self.expect(result, "PLAIN", f"\0{name}\0{password}")

    async def expect_token(self, result: str, name: str, token: str) -> None:
        """Check the result of a login with each of the two bearer mechanisms."""
        await self.expect(result, "OAUTHBEARER", f"n,a={name},\1auth=Bearer {token}\1\1")
        await self.expect(result, "XOAUTH2", f"user={name}\1auth=Bearer {token}\1\1")

    def _submit(self, mechanism: str, response: str) -> int:
        with smtplib.SMTP("127.0.0.1", self.postfix.submission_port, "client", 60) as smtp:
            smtp.ehlo()
            assert smtp.docmd("AUTH", mechanism)[0] == 334
            code, _ = smtp.docmd(b64encode(response.encode()).decode())
            if code == 334:
                code, _ = smtp.docmd("AQ==" if mechanism == "OAUTHBEARER" else "")
            return code


@asynccontextmanager
async def run_site(directory: Path, backend: Authenticator) -> AsyncIterator[LoginSite]:
    """Run a mail server whose only login back end is the given one."""
    async with (
        run_single_node(directory) as address,
        AsyncClient(address, insecure=True) as store,
        run_login_gateway(store, LoginOptions([backend])) as gateway,
        AsyncExitStack() as stack,
    ):
        postfix = None
        if not postfix_instance.find_missing_requirement():
            settings = {
                "myhostname": "mail.example.org",
                "smtpd_sasl_type": "dovecot",
                "smtpd_sasl_path": f"inet:{gateway.addresses['postfix_sasl']}",
            }
            running = postfix_instance.run_postfix(settings, {"smtpd_sasl_auth_enable": "yes"})
            postfix = await stack.enter_async_context(running)
        yield LoginSite(store, gateway, postfix)


@pytest.fixture(autouse=True)
def disable_throttle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let one address fail often and without a delay."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MAX_S", 0.0)
    monkeypatch.setattr(throttle.LoginThrottle, "record_failure", lambda *_: None)


async def test_ldap(slapd: Slapd, tmp_path: Path) -> None:
    """Directory users log in and receive mail, and an outage is always a temporary failure."""
    async with run_site(tmp_path, build_backend("ldap", slapd.build_settings())) as site:
        await site.expect_password("ok", "alice", PASSWORD)
        await site.expect_password("failed", "alice", "wrong")
        await site.expect_password("failed", "alice", "")
        await site.expect_password("failed", "al*", PASSWORD)
        assert await site.gateway.deliver("bob+lists@example.org") == 250
        assert await site.gateway.deliver("nobody@example.org") == 550
        accounts = {e.account_id: e.usage.messages async for e in site.store.list_accounts()}
        assert accounts == {"alice": 0, "bob": 1}
        async with slapd.stopped():
            await site.expect_password("temporary", "alice", PASSWORD)
            assert await site.gateway.deliver("carol@example.org") == 451
            assert (await site.gateway.look_up("mailboxes", "carol@example.org")).startswith("TEMP")
            assert await site.gateway.deliver("alice@example.org") == 250
        await site.expect_password("ok", "bob@example.org", PASSWORD)
        await site.store.disable_account("bob")
        await site.expect_password("failed", "bob@example.org", PASSWORD)


async def test_oauth(
    provider: IdentityProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a current token for this server and user is accepted, also across a key rotation."""
    monkeypatch.setattr(oauth_keys, "FETCH_INTERVAL_S", 0.0)
    alice = "alice@example.org"
    expired = await provider.issue_token(alice, lifetime_s=1)
    old_token = await provider.issue_token(alice)
    rejected = [
        await provider.issue_token(alice, audience="https://wiki.example.org"),
        await provider.issue_token(alice, scope="calendar"),
        await provider.issue_token("bob@example.org"),
        old_token[:-8] + "A" * 8,
        "",
        expired,
    ]
    (tmp_path / "node").mkdir()
    backend = build_backend("oauth", provider.build_settings())
    async with run_site(tmp_path / "node", backend) as site:
        await site.expect_token("ok", alice, old_token)
        expiry_s = jwt.decode(expired, options={"verify_signature": False})["exp"]
        await asyncio.sleep(expiry_s + 0.01 - time.time())
        for token in rejected:
            await site.expect_token("failed", alice, token)

        provider.daemon.kill()
        await provider.start()
        new_token = await provider.issue_token(alice)
        await site.expect_token("ok", alice, new_token)
        await site.expect_token("failed", alice, old_token)

        await site.gateway.deliver(alice)
        assert await asyncio.to_thread(count_importable, site, tmp_path, new_token) == 1
        with pytest.raises(SettingsError, match="rejected the login"):
            await asyncio.to_thread(count_importable, site, tmp_path, expired)

        provider.daemon.kill()
        await site.expect_token("ok", alice, new_token)  # Its key is cached.
        await site.expect_token("temporary", alice, old_token)
        monkeypatch.setattr(oauth_keys, "CACHE_MAX_AGE_S", 0.0)
        await site.expect_token("temporary", alice, new_token)


def count_importable(site: LoginSite, directory: Path, token: str) -> int:
    """Return the number of messages that `mail import` finds with alice's token."""
    (directory / "token").write_text(f"{token}\n")
    url = f"imap://alice%40example.org@{site.gateway.addresses['imap']}"
    with closing(open_server(url, token_file=directory / "token")) as source:
        return sum(isinstance(each, SourceMessage) for each in source)

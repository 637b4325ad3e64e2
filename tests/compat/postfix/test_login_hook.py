"""Tests that a real Postfix accepts the logins and recipients of the HTTP hook."""

from __future__ import annotations

import asyncio
import smtplib
from base64 import b64encode

import pytest

from login_hook import HOOK_PASSWORD, run_hook
from mailraft.gateway.auth import throttle
from mailraft.gateway.auth.authenticator import Accepted, Authenticator, Refusal, SecretKind
from mailraft.gateway.auth.logins import LoginOptions

pytestmark = pytest.mark.asyncio(loop_scope="module")


class FakeTokens(Authenticator):
    """Accepts the token `valid` for carol."""

    name, secret_kind = "tokens", SecretKind.TOKEN

    async def authenticate(self, request):
        return Accepted("carol") if request.secret == "valid" else Refusal.REJECTED  # noqa: S105


def authenticate(port, mechanism, response):
    """Return the reply codes of a SASL exchange and, after a login, of a RCPT for relaying."""
    with smtplib.SMTP("127.0.0.1", port, "client.example.com", timeout=60) as smtp:
        smtp.ehlo()
        codes = [smtp.docmd("AUTH", f"{mechanism} {b64encode(response.encode()).decode()}")[0]]
        if codes == [334]:
            codes.append(smtp.docmd("AQ==" if mechanism == "OAUTHBEARER" else "")[0])
        if codes == [235]:
            smtp.mail("carol@example.org")
            codes.append(smtp.rcpt("friend@example.com")[0])
        return codes


def send(port, recipient):
    """Send a message from outside, and return the last reply code."""
    with smtplib.SMTP("127.0.0.1", port, "client.example.com", timeout=60) as smtp:
        smtp.ehlo()
        smtp.mail("friend@example.com")
        code = smtp.rcpt(recipient)[0]
        return smtp.data("Subject: test\r\n\r\nHello\r\n")[0] if code == 250 else code


async def test_logins_and_recipients(store, start_postfix, monkeypatch):
    """Postfix accepts the hook's users, and replies with 4xx codes while the hook is down."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MAX_S", 0.0)
    async with (
        run_hook() as hook,
        start_postfix(LoginOptions(["store", hook.create_backend(), FakeTokens()])) as postfix,
    ):

        async def log_in(response, mechanism="PLAIN"):
            return await asyncio.to_thread(
                authenticate, postfix.submission_port, mechanism, response
            )

        async def send_to(recipient):
            return await asyncio.to_thread(send, postfix.smtp_port, recipient)

        hook.users["dave@example.org"] = hook.users["erin@example.org"] = "dave"
        assert await send_to("nobody@example.org") == 451  # The cluster has no account yet.
        assert await send_to("dave@example.org") == 250
        await postfix.wait_for_empty_queue()
        assert await send_to("nobody@example.org") == 550
        assert (await store.get_account("dave")).usage.messages == 1
        assert await log_in(f"\0Carol\0{HOOK_PASSWORD}") == [235, 250]
        assert await log_in("\0carol\0wrong") == [535]
        assert await log_in("\0carol\0") == [535]
        for mechanism, start in (("OAUTHBEARER", "n,a=carol,"), ("XOAUTH2", "user=carol")):
            assert await log_in(f"{start}\x01auth=Bearer valid\x01\x01", mechanism) == [235, 250]
            assert await log_in(f"{start}\x01auth=Bearer old\x01\x01", mechanism) == [334, 535]
        await store.disable_account("dave")
        assert await log_in(f"\0dave@example.org\0{HOOK_PASSWORD}") == [535]
        assert await send_to("dave@example.org") == 250
        await hook.stop()
        # Postfix reuses its smtpd processes, whose next login must not be affected.
        for _ in range(3):
            assert await log_in(f"\0carol\0{HOOK_PASSWORD}") == [454]
            assert await log_in("user=carol\x01auth=Bearer valid\x01\x01", "XOAUTH2") == [235, 250]
        assert await send_to("erin@example.org") == 451
        assert await send_to("dave@example.org") == 250
        await postfix.wait_for_empty_queue()
        assert not postfix.relayed

"""Tests the sending limit through a real Postfix that has the settings of the manual."""

from __future__ import annotations

import asyncio
import smtplib
import time
from typing import Any

import pytest

from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.submissions import limiter
from mailraft.accounts.submissions.limits import DAY_MS, set_limits
from mailraft.client import AsyncClient
from mailraft.client.ids import request_ids
from mailraft.gateway.common.stream import ConnectionClosedError
from mailraft.gateway.postfix.sending_limit import SendingLimitPolicy
from mailraft.passwords.hashes import hash_password
from postfix_instance import Postfix

pytestmark = pytest.mark.asyncio(loop_scope="module")

PASSWORD = "secret"  # noqa: S105


async def create_user(store: AsyncClient, name: str, per_hour: int) -> None:
    """Create an account with a password and a limit."""
    await store.create_account(name)
    await store.set_password(name, hash_password(PASSWORD))
    await set_limits(store, name, {"per_hour": per_hour})


def log_in(postfix: Postfix, name: str) -> smtplib.SMTP:
    """Return an authenticated connection to the submission service."""
    smtp = smtplib.SMTP("127.0.0.1", postfix.submission_port, "client.example", timeout=60)
    smtp.login(name, PASSWORD)
    return smtp


def begin(smtp: smtplib.SMTP, name: str, recipients: int = 1) -> None:
    """Send the envelope of a message."""
    smtp.rset()  # Postfix keeps the transaction open after a policy server has refused its data.
    assert smtp.mail(f"{name}@example.org")[0] == 250
    for number in range(recipients):
        assert smtp.rcpt(f"{name}{number}@example.com")[0] == 250


def send(smtp: smtplib.SMTP, name: str, recipients: int = 1) -> int:
    """Send a message, and return the code of the reply to its data."""
    begin(smtp, name, recipients)
    return smtp.data(b"Subject: Hello\r\n\r\nHello\r\n")[0]


async def test_accepted_recipients_are_counted(store: AsyncClient, postfix: Postfix) -> None:
    """Abandoned and refused messages do not count, and BDAT is limited like DATA."""
    await create_user(store, "anna", 3)

    def submit() -> list[int]:
        with log_in(postfix, "anna") as smtp:
            begin(smtp, "anna", 3)
            codes = [send(smtp, "anna", each) for each in (4, 2, 2, 1, 1)]
            begin(smtp, "anna")
            smtp.send(b"BDAT 4 LAST\r\n\r\n\r\n")
            return [*codes, smtp.getreply()[0]]

    postfix.relayed.clear()
    assert await asyncio.to_thread(submit) == [554, 250, 450, 250, 450, 450]
    await postfix.wait_for_empty_queue()
    assert len(postfix.relayed) == 3


async def test_concurrent_clients_share_the_limit(store: AsyncClient, postfix: Postfix) -> None:
    """Two SMTP servers accept exactly the limit, and a refused message passes once it is raised."""
    await create_user(store, "bob", 5)

    def submit(count: int) -> list[int]:
        with log_in(postfix, "bob") as smtp:
            return [send(smtp, "bob") for _ in range(count)]

    first, second = await asyncio.gather(*(asyncio.to_thread(submit, 4) for _ in range(2)))
    assert sorted(first + second) == [250] * 5 + [450] * 3
    await set_limits(store, "bob", {"per_hour": 6})
    assert await asyncio.to_thread(submit, 2) == [250, 450]


async def test_a_rename_during_a_transaction(store: AsyncClient, postfix: Postfix) -> None:
    """A message that began under the old name counts for the renamed account."""
    await create_user(store, "carol", 2)
    smtp = await asyncio.to_thread(log_in, postfix, "carol")
    try:
        assert await asyncio.to_thread(send, smtp, "carol") == 250
        await asyncio.to_thread(begin, smtp, "carol")
        await rename_account(store, "carol", "caroline", operator=store)
        assert (await asyncio.to_thread(smtp.data, b"\r\nHello\r\n"))[0] == 250
    finally:
        smtp.close()
    assert await send_one(postfix, "caroline") == 450


async def send_one(postfix: Postfix, name: str) -> int:
    """Send a message in a new session, and return the code of the reply to its data."""

    def submit() -> int:
        with log_in(postfix, name) as smtp:
            return send(smtp, name)

    return await asyncio.to_thread(submit)


async def test_a_lost_reply_is_counted_once(
    store: AsyncClient, postfix: Postfix, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Postfix repeats its request on a new connection, when the count is already at the limit."""
    await create_user(store, "dave", 1)
    check = SendingLimitPolicy._check

    async def disconnect_once(*arguments: Any) -> None:
        monkeypatch.undo()
        await check(*arguments)
        raise ConnectionClosedError

    monkeypatch.setattr(SendingLimitPolicy, "_check", disconnect_once)
    assert [await send_one(postfix, "dave") for _ in range(2)] == [250, 450]
    assert SendingLimitPolicy._check is check


@pytest.mark.parametrize(("name", "days", "code"), [("behind", -2, 450), ("ahead", 2, 451)])
async def test_a_wrong_clock_does_not_lift_the_limit(
    store: AsyncClient,
    postfix: Postfix,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    days: int,
    code: int,
) -> None:
    """A gateway that is ahead sees no counts, but the store rejects its write."""
    await create_user(store, name, 1)
    assert await send_one(postfix, name) == 250
    wrong_ms = round(time.time() * 1000) + days * DAY_MS
    next_id = type(request_ids).next
    with monkeypatch.context() as patch:
        patch.setattr(limiter, "now_ms", lambda: wrong_ms)
        patch.setattr(
            type(request_ids), "next", lambda ids: wrong_ms.to_bytes(6) + next_id(ids)[6:]
        )
        assert await send_one(postfix, name) == code
    assert await send_one(postfix, name) == 450

"""The store keeps whether an account is disabled, its last login, and the age of its passwords."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.logins import revocation
from mailraft.client import AsyncClient, errors
from mailraft.v1 import login_pb2
from mailraft.wire import limits
from managesieve_client import PASSWORD, PASSWORD_HASH
from waiting import wait_for_field

pytestmark = pytest.mark.slow

OTHER_HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"


@pytest.fixture
async def mail(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node that has the account alice, with a password."""
    async with run_single_node(tmp_path) as address, AsyncClient(address, insecure=True) as client:
        await client.create_account("alice")
        await client.set_password("alice", PASSWORD_HASH)
        yield client


async def test_a_disabled_account_only_receives_mail(mail: AsyncClient) -> None:
    """CheckPassword rejects a disabled account, whose state outlasts deliveries and updates."""
    await mail.check_password("alice", PASSWORD)  # The node now has this password in its cache.
    await mail.disable_account("alice")
    await mail.deliver(b"Subject: hello\r\n\r\n", to=["alice"])
    account = await mail.update_account("alice", max_messages=5, attributes={})
    assert (account.disabled, account.usage.messages) == (True, 1)
    for password, expected in ((PASSWORD, "true"), ("guess", None)):
        with pytest.raises(errors.LoginFailedError) as rejected:
            await mail.check_password("alice", password)
        assert rejected.value.metadata.get("disabled") == expected
    await mail.enable_account("alice")
    assert await mail.check_password("alice", PASSWORD) == ""


@pytest.mark.parametrize(
    ("state", "password_name", "expected"),
    [
        ({"password_modseqs": {"": 5, "phone": 6}, "disabled_modseq": 5}, "", None),
        ({"password_modseqs": {"": 5, "phone": 6}}, "phone", revocation.PASSWORD_REVOKED),
        ({"password_modseqs": {"phone": 1}}, "", revocation.PASSWORD_REVOKED),
        ({}, None, None),
        ({"disabled": True}, None, revocation.ACCOUNT_DISABLED),
        ({"disabled_modseq": 6}, None, revocation.ACCOUNT_DISABLED),
    ],
)
def test_each_cause_alone_revokes_a_login(state, password_name, expected) -> None:
    """The login was at MODSEQ 5. Below feature level 8, a disabled account has no such number."""
    response = login_pb2.GetLoginStateResponse(**state)
    assert revocation.find_revocation(response, 5, password_name) == expected


async def test_a_login_changes_only_the_last_login(mail: AsyncClient) -> None:
    """Recording a login changes no state, MODSEQ or etag, and a second login writes nothing."""
    before = await mail.get_account("alice")
    await mail.check_password("alice", PASSWORD)
    after = await wait_for_field(lambda: mail.get_account("alice"), "last_login_time_ms", 30)
    before.last_login_time_ms = after.last_login_time_ms
    assert after == before
    assert [each.last_login_time_ms async for each in mail.list_accounts()] == [
        after.last_login_time_ms
    ]
    index = (await mail.verify_login("alice", PASSWORD)).served.index
    await mail.record_login("alice")
    assert (await mail.verify_login("alice", PASSWORD)).served.index == index


async def test_the_last_login_only_advances(mail: AsyncClient) -> None:
    """An earlier time is ignored, an old one is replaced, and none lies in the future."""

    async def record(time_ms: int) -> int:
        await mail.record_login("alice", time_ms)
        return (await mail.get_account("alice")).last_login_time_ms

    created_ms = (await mail.get_account("alice")).created_time_ms
    old_ms = created_ms - limits.LAST_LOGIN_RESOLUTION_MS
    assert await record(old_ms) == old_ms
    assert await record(old_ms - 1) == old_ms
    assert await record(0) >= created_ms
    assert await record(2**62) <= (await mail.create_account("later")).created_time_ms
    with pytest.raises(errors.BadFieldError):
        await record(-1)


async def test_a_recreated_account_inherits_nothing(mail: AsyncClient) -> None:
    """Neither the state of a deleted account nor a late login of it reaches its successor."""
    old = mail.for_incarnation("alice", (await mail.get_account("alice")).incarnation)
    await mail.record_login("alice")
    await mail.disable_account("alice")
    await mail.delete_account("alice")
    with pytest.raises(errors.AccountNotFoundError):
        await mail.record_login("alice")
    await mail.create_account("alice")
    with pytest.raises(errors.AccountNotFoundError):
        await old.record_login("alice")
    account = await mail.get_account("alice")
    assert (account.disabled, account.last_login_time_ms) == (False, 0)


async def test_only_a_revocation_advances_the_modseq(mail: AsyncClient) -> None:
    """Replacing or deleting a password is a change of the account, which keeps its etag."""
    before = await mail.get_account("alice")
    start = before.highest_modseq
    await mail.set_password("alice", PASSWORD_HASH)
    await mail.set_password("alice", OTHER_HASH, name="phone")
    assert (await mail.get_login_state("alice")).password_modseqs == {"": start, "phone": start}
    await mail.set_password("alice", OTHER_HASH)
    assert (await mail.get_login_state("alice")).password_modseqs == {"": start + 1, "phone": start}
    await mail.delete_password("alice", "phone")
    after = await mail.get_account("alice")
    assert (after.highest_modseq, after.etag) == (start + 2, before.etag)


async def test_nothing_new_is_stored_below_level_4(tmp_path: Path) -> None:
    """Below feature level 4, the commands of 0.4.0 have their old effect, and the others fail."""
    async with run_single_node(tmp_path, 3) as address, AsyncClient(address, insecure=True) as mail:
        await mail.create_account("alice")
        before = await mail.get_account("alice")
        await mail.set_password("alice", OTHER_HASH)
        await mail.set_password("alice", PASSWORD_HASH)
        await mail.check_password("alice", PASSWORD)
        for call in (mail.disable_account, mail.enable_account, mail.record_login):
            with pytest.raises(errors.FeatureNotEnabledError, match="upgrade finalize"):
                await call("alice")
        assert (await mail.get_login_state("alice")).password_modseqs == {"": 0}
        assert await mail.get_account("alice") == before

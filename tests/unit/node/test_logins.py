"""Tests of passwords and aliases on a cluster of three real nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, Consistency, ObjectType, errors
from mailraft.node.services.accounts import logins
from mailraft.passwords import hashes as passwords
from mailraft.v1 import login_pb2
from mailraft.wire import limits
from three_nodes import ThreeNodes, run_three_nodes

# These hashes of the password "geheim" were generated with `doveadm pw`.
HASHES = {
    "ssha": "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD",
    "bcrypt": "{BLF-CRYPT}$2y$05$GZPYe.gl2i2RMlLs06aZ4eb2tlX4lq/Rgl2XENzBshunscm2WNwNO",
}


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield a running cluster of three nodes."""
    async with run_three_nodes(tmp_path) as result:
        yield result


@pytest.fixture
async def mail(nodes: ThreeNodes) -> AsyncIterator[AsyncClient]:
    """Yield a client of the cluster, after creating the account alice."""
    async with nodes.client() as client:
        await client.create_account("alice")
        yield client


@pytest.mark.slow
async def test_only_an_accounts_own_passwords_count(
    nodes: ThreeNodes, mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only an account's own passwords work. An unknown account costs a hash too, and gets the same
    error.
    """
    await mail.set_password("alice", passwords.hash_password("correct horse"))
    await mail.set_password("alice", HASHES["bcrypt"], name="phone")
    assert await mail.check_password("alice", "correct horse") == ""
    assert await mail.check_password("alice", "geheim") == "phone"
    await mail.create_account("bob")
    matches = mock.Mock(wraps=passwords.matches)
    monkeypatch.setattr(passwords, "matches", matches)
    for account, password in (("alice", "Correct horse"), ("bob", "geheim"), ("nobody", "geheim")):
        matches.reset_mock()
        with pytest.raises(errors.LoginFailedError) as rejected:
            await mail.check_password(account, password)
        assert matches.called
        assert account not in rejected.value.message
    main, phone = await mail.list_passwords("alice")
    assert (main.name, phone.name) == ("", "phone")
    assert phone.created_time_ms >= main.created_time_ms > 0
    await nodes.settle()


@pytest.mark.slow
async def test_a_replaced_or_deleted_password_stops_working(mail: AsyncClient) -> None:
    """A password stops working immediately when it is replaced or deleted."""
    await mail.set_password("alice", HASHES["ssha"], name="phone")
    state = (await mail.list_messages("alice")).state
    await mail.set_password("alice", passwords.hash_password("new"), name="phone")
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "geheim")
    await mail.delete_password("alice", "phone")
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "new")
    with pytest.raises(errors.PasswordNotFoundError):
        await mail.delete_password("alice", "phone")
    # Gateways learn of a revocation from this change, which concerns no mailbox or message.
    changes = (await mail.list_changes("alice", state)).changes
    assert [each.type for each in changes] == [ObjectType.ACCOUNT]


@pytest.mark.slow
async def test_a_recreated_account_does_not_inherit_passwords(mail: AsyncClient) -> None:
    """A new account with the same name has no old passwords, as it may be another person's."""
    await mail.set_password("alice", HASHES["ssha"])
    await mail.delete_account("alice")
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "geheim")
    await mail.create_account("alice")
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "geheim")


@pytest.mark.slow
async def test_an_invalid_hash_is_rejected(mail: AsyncClient) -> None:
    """An invalid hash is rejected without being quoted, and an account has a password limit."""
    for wrong in ("geheim", "{PLAIN}geheim", "$6$rounds=9999999$salt$x", "x" * 2_000):
        with pytest.raises(errors.BadFieldError) as rejected:
            await mail.set_password("alice", wrong)
        assert "geheim" not in rejected.value.message
    for number in range(16):
        await mail.set_password("alice", HASHES["ssha"], name=str(number))
    await mail.set_password("alice", HASHES["ssha"], name="3")
    with pytest.raises(errors.LimitReachedError):
        await mail.set_password("alice", HASHES["ssha"], name="one more")


@pytest.mark.slow
async def test_a_name_is_an_account_or_an_alias(nodes: ThreeNodes, mail: AsyncClient) -> None:
    """A name can be an account or an alias, but never both."""
    await mail.set_alias("info@example.org", ["alice", "bob@example.com"])
    result = await mail.get_alias("info@example.org")
    assert (result.name, list(result.targets)) == ("info@example.org", ["alice", "bob@example.com"])
    assert result.created_time_ms > 0
    too_many = [str(each) for each in range(limits.ALIAS_TARGETS_MAX + 1)]
    for targets in ([], too_many, ["a", "a"], [""], ["x" * (limits.ALIAS_TARGET_MAX_BYTES + 1)]):
        with pytest.raises(errors.BadFieldError):
            await mail.set_alias("info@example.org", targets)
    await mail.set_alias("info@example.org", too_many[1:])
    with pytest.raises(errors.AccountExistsError):
        await mail.create_account("info@example.org")
    with pytest.raises(errors.AccountExistsError):
        await mail.set_alias("alice", ["bob"])
    await mail.delete_alias("info@example.org")
    with pytest.raises(errors.AliasNotFoundError):
        await mail.get_alias("info@example.org")
    with pytest.raises(errors.AliasNotFoundError):
        await mail.delete_alias("info@example.org")
    await mail.create_account("info@example.org")
    await nodes.settle()


@pytest.mark.slow
async def test_aliases_are_listed_page_by_page(mail: AsyncClient) -> None:
    """Paging through the aliases returns each one exactly once."""
    names = {f"name-{number}" for number in range(25)}
    for name in names:
        await mail.set_alias(name, ["alice"])
    result = [each.name async for each in mail.list_aliases(page_size=4)]
    assert len(result) == len(names)
    assert set(result) == names


@pytest.mark.slow
async def test_password_guessing_cannot_monopolize_a_node(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Password checks beyond the queue limit are rejected immediately as OVERLOADED."""
    monkeypatch.setattr(logins, "CHECKS_WAITING_MAX", 3)
    await mail.set_password("alice", passwords.hash_password("right"))
    result = await asyncio.gather(
        *(mail.check_password("alice", f"wrong {number}") for number in range(12)),
        return_exceptions=True,
    )
    assert {type(each) for each in result} == {errors.LoginFailedError, errors.OverloadedError}
    assert await mail.check_password("alice", "right") == ""


async def test_guesses_for_one_account_do_not_delay_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A check is admitted beside a flood for another account, and overtakes its backlog."""
    monkeypatch.setattr(logins, "CHECKS_WAITING_MAX", 10)
    handler = logins.PasswordCheckHandler()
    checked: list[str] = []
    all_arrived = threading.Event()

    def check(account: str) -> None:
        all_arrived.wait(timeout=60)
        checked.append(account)

    checks = (handler._compute(each, check, each) for each in ["alice"] * 20 + ["bob"])
    results = asyncio.gather(*checks, return_exceptions=True)
    await asyncio.sleep(0)
    all_arrived.set()
    await results
    assert checked == ["alice", "alice", "bob", "alice", "alice", "alice"]


async def test_a_retry_uses_the_result_of_an_expired_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a queue that is longer than the deadline would let no login succeed."""
    handler = logins.PasswordCheckHandler()
    call = SimpleNamespace(node=SimpleNamespace(now_s=lambda: 1.0))
    request = login_pb2.CheckPasswordRequest(account_id="alice", password="right")
    checked: list[str] = []
    has_expired = threading.Event()

    def find_match(_hashes: object, password: str) -> str:
        has_expired.wait(timeout=60)
        checked.append(password)
        return "phone"

    monkeypatch.setattr(logins, "_find_match", find_match)
    hashes = {"phone": HASHES["bcrypt"]}
    expiring = asyncio.create_task(handler._verify(request, hashes, call))
    await asyncio.sleep(0)
    expiring.cancel()
    has_expired.set()
    await handler._compute("bob", str)
    assert expiring.cancelled()
    assert await handler._verify(request, hashes, call) == "phone"
    assert checked == ["right"]


@pytest.mark.slow
async def test_a_weak_hash_is_replaced_at_login(nodes: ThreeNodes, mail: AsyncClient) -> None:
    """A login rehashes a weak password and keeps its metadata; a failed login changes nothing."""
    await mail.set_password("alice", HASHES["ssha"], name="phone")
    listed = await mail.list_passwords("alice")
    with pytest.raises(errors.LoginFailedError):
        await mail.check_password("alice", "wrong")
    assert await mail.export_passwords("alice") == {"phone": HASHES["ssha"]}
    await mail.check_password("alice", "geheim")
    stored = await mail.export_passwords("alice", consistency=Consistency.LINEARIZABLE)
    assert stored["phone"].startswith("{ARGON2ID}")
    assert await mail.check_password("alice", "geheim") == "phone"
    assert await mail.export_passwords("alice", consistency=Consistency.LINEARIZABLE) == stored
    assert await mail.list_passwords("alice") == listed
    await nodes.settle()


@pytest.mark.parametrize("replacement", [{}, {"": HASHES["bcrypt"]}])
async def test_a_rehash_does_not_undo_a_concurrent_change(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch, replacement: dict[str, str]
) -> None:
    """A password that is deleted or replaced while it is being rehashed keeps that change."""
    await mail.set_password("alice", HASHES["ssha"])
    loop, hashed = asyncio.get_running_loop(), passwords.hash_password

    async def change() -> None:
        await mail.delete_password("alice")
        for name, stored in replacement.items():
            await mail.set_password("alice", stored, name=name)

    def hash_after_change(password: str) -> str:
        asyncio.run_coroutine_threadsafe(change(), loop).result()
        return hashed(password)

    monkeypatch.setattr(passwords, "hash_password", hash_after_change)
    await mail.check_password("alice", "geheim")
    assert await mail.export_passwords("alice", consistency=Consistency.LINEARIZABLE) == replacement


async def test_new_schemes_and_rehashing_need_level_4(tmp_path: Path) -> None:
    """Below feature level 4, new hash schemes and rehashing are off, as 0.4.0 supports neither."""
    async with run_single_node(tmp_path, 3) as address, AsyncClient(address, insecure=True) as mail:
        await mail.create_account("alice")
        with pytest.raises(errors.FeatureNotEnabledError):
            await mail.set_password("alice", "{PLAIN-MD5}" + "0" * 32)
        await mail.set_password("alice", HASHES["ssha"])
        await mail.check_password("alice", "geheim")
        assert await mail.export_passwords("alice") == {"": HASHES["ssha"]}


@pytest.mark.slow
async def test_a_view_checks_only_its_own_incarnation(mail: AsyncClient) -> None:
    """A client bound to one incarnation rejects the password of a later account of that name."""
    view = mail.for_incarnation("alice", (await mail.get_account("alice")).incarnation)
    await mail.delete_account("alice")
    await mail.create_account("alice")
    await mail.set_password("alice", HASHES["ssha"])
    with pytest.raises(errors.AccountNotFoundError):
        await view.check_password("alice", "geheim")

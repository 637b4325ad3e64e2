"""Tests that passwords and aliases are restored with a cluster or a deleted account."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from backed_up_shard import CLUSTER, START_MS, BackedUpShard
from damage_sweep import run_target
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.logins import passwd_file
from mailraft.accounts.logins.import_state import PasswordImportState
from mailraft.accounts.logins.importing import AccountImport
from mailraft.accounts.personal_names import PERSONAL_NAME_ATTRIBUTE, get_personal_name
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.restore import restore_account, restore_cluster
from mailraft.internal.v1 import command_pb2
from mailraft.node.services.convert import to_attribute_records
from mailraft.wire import errors

HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"  # The hash of "geheim".


@pytest.mark.slow
async def test_logins_are_restored(tmp_path: Path) -> None:
    """Logins and aliases are restored, but never over newer ones or into another account."""
    store, shard = (
        DirectoryStore(tmp_path / "store", create=True),
        BackedUpShard(tmp_path / "shard"),
    )
    shard.create("alice")
    shard.create("left")
    for command in (
        command_pb2.Command(
            set_password=command_pb2.SetPassword(account_id="alice", name="phone", hash=HASH)
        ),
        command_pb2.Command(
            set_alias=command_pb2.SetAlias(account_id="info", targets=["alice", "bob"])
        ),
        command_pb2.Command(set_alias=command_pb2.SetAlias(account_id="taken", targets=["bob"])),
        command_pb2.Command(
            update_account=command_pb2.UpdateAccount(account_id="left", disabled=True)
        ),
        command_pb2.Command(record_login=command_pb2.RecordLogin(account_id="left", time_ms=5)),
    ):
        command.time_ms = START_MS
        shard.execute(command)
    shard.backup(store, "b-1")
    shard.close()
    async with run_target(tmp_path / "node") as (target, _):
        client = target.client
        await client.create_account("alice")  # An operator may do this before the restore.
        await client.set_alias("taken", ["carol"])
        await restore_cluster(store, CLUSTER, target)
        assert await client.check_password("alice", "geheim") == "phone"
        assert list((await client.get_alias("info")).targets) == ["alice", "bob"]
        assert list((await client.get_alias("taken")).targets) == ["carol"]
        for _ in range(2):
            left = await client.get_account("left")
            assert (left.disabled, left.last_login_time_ms) == (True, 5)
            await client.delete_account("left")
            await restore_account(store, CLUSTER, target, "left")

        await client.set_password("alice", HASH)
        await client.delete_password("alice", "phone")
        assert (await restore_cluster(store, CLUSTER, target)).notes == []
        assert [each.name for each in await client.list_passwords("alice")] == [""]
        await client.delete_password("alice")
        [note] = (await restore_cluster(store, CLUSTER, target)).notes
        assert note.startswith("alice: 1 passwords in the backup were not restored")
        assert not await client.list_passwords("alice")

        await restore_account(store, CLUSTER, target, "alice", into="eve")
        with pytest.raises(errors.LoginFailedError):
            await client.check_password("eve", "geheim")
        await client.delete_account("alice", force=True)
        await restore_account(store, CLUSTER, target, "alice")
        assert await client.check_password("alice", "geheim") == "phone"


def back_up_alice(directory: Path, attributes: dict[str, str]) -> DirectoryStore:
    """Return a store with one account, which has a main password and an app password."""
    store = DirectoryStore(directory / "store", create=True)
    shard = BackedUpShard(directory / "shard")
    records = to_attribute_records(attributes.items())
    creation = command_pb2.CreateAccount(account_id="alice", attributes=records)
    shard.execute(command_pb2.Command(time_ms=START_MS, create_account=creation))
    for name in ("", "phone"):
        password = command_pb2.SetPassword(account_id="alice", name=name, hash=HASH)
        shard.execute(command_pb2.Command(time_ms=START_MS, set_password=password))
    shard.backup(store, "b-1")
    shard.close()
    return store


async def test_a_resumed_cluster_restore_writes_each_password_once(tmp_path: Path) -> None:
    """A resumed restore adds the missing passwords, and a repeated one undoes no revocation."""
    store = back_up_alice(tmp_path, {})
    async with run_target(tmp_path / "node") as (target, _):
        client = target.client
        set_password = client.set_password

        async def set_main_password(account_id: str, stored: str, *, name: str) -> None:
            if name:
                raise errors.UnavailableError("interrupted")
            await set_password(account_id, stored)

        with (
            mock.patch.object(client, "set_password", set_main_password),
            pytest.raises(errors.UnavailableError),
        ):
            await restore_cluster(store, CLUSTER, target)
        await restore_cluster(store, CLUSTER, target)
        assert [each.name for each in await client.list_passwords("alice")] == ["", "phone"]
        assert not (await client.get_account("alice")).attributes

        for name in ("", "phone"):
            await client.delete_password("alice", name)
        result = await restore_cluster(store, CLUSTER, target)
        assert not await client.list_passwords("alice")
        assert "may have been revoked" in result.notes[0]

        # The next owner of the name must not get the passwords of the previous one.
        await client.delete_account("alice")
        await client.create_account("alice")
        await restore_cluster(store, CLUSTER, target)
        assert not await client.list_passwords("alice")


async def test_forwarding_is_not_restored_into_another_account(tmp_path: Path) -> None:
    """Forwarding is restored only under the name of the account whose owner chose it."""
    attributes = {
        "mailraft.forward": "alice@example.net",
        "mailraft.forward.only": "true",
        "mailraft.forward.time_ms": "5",
        "plan": "basic",
    }
    store = back_up_alice(tmp_path, attributes)
    async with run_target(tmp_path / "node") as (target, _):
        client = target.client
        result = await restore_account(store, CLUSTER, target, "alice", into="bob")
        assert dict((await client.get_account("bob")).attributes) == {"plan": "basic"}
        assert result.notes == ["forwarding is not restored into another account"]
        assert (await restore_account(store, CLUSTER, target, "alice")).notes == []
        assert dict((await client.get_account("alice")).attributes) == attributes


async def test_a_repeated_import_follows_a_cluster_restore(tmp_path: Path) -> None:
    """The passwd-file of a migration does not bring its password into the restored cluster."""
    store, file = back_up_alice(tmp_path, {}), tmp_path / "users"
    file.write_text("alice:{PLAIN}old")

    async def import_file(client) -> int:
        state = PasswordImportState(file, ["alice"])
        importer = AccountImport(
            AdminContext.for_operator(client), create=True, dry_run=False, state=state
        )
        report = await importer.run(passwd_file.parse(file.read_bytes()))
        assert not report.refused + state.save(dry_run=False)
        return report.passwords

    async with run_target(tmp_path / "lost") as (lost, _):
        assert await import_file(lost.client) == 1
    async with run_target(tmp_path / "node") as (target, _):
        client = target.client
        await restore_cluster(store, CLUSTER, target)
        for name in ("", "phone"):
            await client.delete_password("alice", name)
        assert await import_file(client) == 0
        assert not await client.list_passwords("alice")


async def test_the_personal_name_is_restored_only_with_its_account(tmp_path: Path) -> None:
    """The owner of another account must not send mail under that name."""
    store = back_up_alice(tmp_path, {PERSONAL_NAME_ATTRIBUTE: "Alice Adams"})
    async with run_target(tmp_path / "node") as (target, _):
        client = target.client
        await restore_cluster(store, CLUSTER, target)
        await restore_account(store, CLUSTER, target, "alice", into="eve")
        names = [get_personal_name(await client.get_account(each)) for each in ("alice", "eve")]
        assert names == ["Alice Adams", ""]

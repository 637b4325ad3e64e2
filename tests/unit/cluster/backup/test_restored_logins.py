"""Tests that passwords and aliases are restored with a cluster or a deleted account."""

from __future__ import annotations

from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, START_MS, BackedUpShard
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.internal.v1 import command_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from three_nodes import run_three_nodes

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
    async with (
        run_three_nodes(tmp_path / "nodes") as cluster,
        cluster.client() as client,
        BackupNodeClient(cluster.map, Insecure()) as nodes,
    ):
        target = RestoreTarget(client, nodes)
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
        await restore_cluster(store, CLUSTER, target)
        assert [each.name for each in await client.list_passwords("alice")] == [""]

        await restore_account(store, CLUSTER, target, "alice", into="eve")
        with pytest.raises(errors.LoginFailedError):
            await client.check_password("eve", "geheim")
        await client.delete_account("alice", force=True)
        await restore_account(store, CLUSTER, target, "alice")
        assert await client.check_password("alice", "geheim") == "phone"

"""Tests the commands that copy mail in a cluster whose default write level is ACCEPTED."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cli_runner import run_line
from damage_sweep import append, read_mail
from mailraft.accounts.domains import cache
from mailraft.client import Ack
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.cli.session import CommandSession
from mailraft.node.replica.shard import Replica
from mailraft.v1 import common_pb2
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite

RAW = b"Subject: first\r\n\r\nText\r\n"


@pytest.mark.parametrize(
    ("line", "account"),
    [
        ("mail import bob {directory}/first.eml --create", "bob"),
        ("account rename alice@old.example bob@old.example --yes", "bob@old.example"),
        ("domain rename old.example new.example --yes", "alice@new.example"),
        ("restore account alice@old.example --into bob --store {directory}/store", "bob"),
    ],
)
async def test_a_copy_waits_for_its_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, account: str
) -> None:
    """Such a command reports the mail as stored, and may then delete its source."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)
    monkeypatch.setattr(Replica, "accept", accept := AsyncMock())
    (tmp_path / "first.eml").write_bytes(RAW)
    site = InProcessSite(tmp_path, search_index=False)
    site.map.policy.allow_accepted = True
    site.map.policy.default_ack = common_pb2.ACK_LEVEL_ACCEPTED
    operator = AsyncMock()
    operator.map.return_value = site.map
    monkeypatch.setattr(CommandSession, "operator", operator)
    async with aclosing(site), BackupNodeClient(site.map, Insecure()) as nodes:
        node = await site.start()
        await node.name_pointers.run_round()
        client = site.connect(writes={"ack": Ack.QUORUM})
        await client.create_account("alice@old.example")
        await append(client, "alice@old.example", RAW)
        await create(nodes, DirectoryStore(tmp_path / "store", create=True))
        options = f"--server {site.addresses['node']} --insecure"
        result = await asyncio.to_thread(run_line, f"{line.format(directory=tmp_path)} {options}")
        assert result.exit_code == 0, result.output
        assert (await read_mail(client))[account] == [RAW]
    accept.assert_not_called()

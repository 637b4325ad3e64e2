"""Kills `restore cluster` and its nodes at each step, and repeats the restore."""

from __future__ import annotations

import asyncio
import random
import signal
import smtplib
from pathlib import Path

import pytest

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common import failpoints
from restored_site import read_mail
from waiting import wait_until

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(900)]

NAMES = [f"user{number}@localhost" for number in range(24)]
NODE_POINTS = ("snapshot.after_pack", "snapshot.before_flip", "snapshot.after_flip")


def try_recipient(cluster: LocalCluster, name: str) -> int:
    """Return the gateway's reply to RCPT."""
    host, _, port = cluster.lmtp_address.rpartition(":")
    with smtplib.LMTP(host, int(port), timeout=120) as lmtp:
        lmtp.ehlo("postfix")
        code, _ = lmtp.mail("sender@example.net")
        return lmtp.rcpt(name)[0] if code == 250 else code


async def test_a_restore_survives_a_kill_at_each_step(tmp_path: Path, monkeypatch) -> None:
    """Nothing is lost, no ID changes, and no recipient is rejected at any time."""
    store = ("--store", str(tmp_path / "store"))
    rng = random.Random(1)
    async with LocalCluster(tmp_path / "old", LocalOptions(nodes=1, shards=8)) as old:
        await old.wait_ready()
        async with old.client(deadline_s=60) as client:
            for name in NAMES:
                await client.create_account(name)
                await client.append(name, [rng.randbytes(300_000) for _ in range(4)])
            expected = await read_mail(client)
        await commands.run("backup", "create", *commands.build_connection_options(old), *store)
    async with LocalCluster(tmp_path / "new", LocalOptions(nodes=3, lmtp_port=0)) as new:
        await new.wait_ready()
        restore = ("restore", "cluster", *commands.build_connection_options(new), *store)

        async def start_nodes(*nodes: int) -> None:
            for node in nodes:
                new.start(node)

            async def do_respond() -> bool:
                return len(await new.maps(nodes)) == len(nodes)

            await wait_until(do_respond)

        async def kill_command(point: str) -> None:
            with monkeypatch.context() as patch:
                patch.setenv(failpoints.VARIABLE, f"{point}=kill")
                await commands.run(*restore, "--scratch", str(tmp_path), expect=-signal.SIGKILL)
            assert await asyncio.to_thread(try_recipient, new, NAMES[-1]) < 500, point

        async def kill_node(node: int, point: str) -> None:
            new.kill(node)
            child = next(each for each in new.children() if each.name == f"n{node}")
            with monkeypatch.context() as patch:
                patch.setattr(child, "settings", {**child.settings, "failpoints": f"{point}=kill"})
                await start_nodes(node)
            output = await commands.run(*restore, expect=3)
            assert f"node n{node} cannot install" in output
            assert await new.stopped(node), point
            await start_nodes(node)

        before_record = failpoints.RESTORE_NAMES.index("restore.before_record")
        for point in failpoints.RESTORE_NAMES[:before_record]:
            await kill_command(point)
        for node, point in zip(new.nodes, NODE_POINTS, strict=True):
            await kill_node(node, point)
        for point in failpoints.RESTORE_NAMES[before_record:]:
            await kill_command(point)
            if point == "restore.after_record":
                new.kill_all_nodes()
                await start_nodes(*new.nodes)
                await new.wait_ready()
        assert (await commands.run_json(*restore))["is_installed"]
        await new.wait_ready()
        async with new.client(deadline_s=60) as client:
            assert await read_mail(client) == expected
        for check in ("hash", "blobs"):
            await commands.run("check", check, *commands.build_connection_options(new))

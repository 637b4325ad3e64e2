"""Tests of watch failover and of mail import and export on a real cluster."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing

import pytest
from tests.system.cluster.test_local import mailraft

from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.migrate.corpus import default_path

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

ACCOUNTS = [f"watched-{number}" for number in range(12)]


@pytest.mark.slow
@pytest.mark.parametrize("direct", [True, False])
async def test_watch_continues_when_a_node_is_killed(cluster: LocalCluster, direct: bool) -> None:
    """After a node is killed, a routed or direct watch still reports each account's latest
    state.
    """
    target = cluster.router_address
    async with AsyncClient(
        target, certs=cluster.certs_folder, deadline_s=30.0, direct=direct
    ) as mail:
        for account in ACCOUNTS:
            await mail.create_account(account)
        states: dict[str, str] = {}
        started = asyncio.Event()

        async def follow() -> None:
            async with aclosing(mail.watch(ACCOUNTS)) as stream:
                async for event in stream:
                    assert event.WhichOneof("event") == "change", event
                    states[event.account_id] = event.change.state
                    if len(states) == len(ACCOUNTS):
                        started.set()

        watcher = asyncio.ensure_future(follow())
        async with asyncio.timeout(30):
            await started.wait()
        cluster.kill(cluster.nodes[0])
        receipt = await mail.deliver(b"Subject: x\r\n\r\nx", to=ACCOUNTS)
        receipt.raise_for_failures()
        expected = {each.account_id: each.state for each in receipt.recipients}
        async with asyncio.timeout(60):
            while states != expected:
                assert not watcher.done(), watcher
                await asyncio.sleep(0.05)
        watcher.cancel()


@pytest.mark.slow
async def test_mail_is_imported_and_exported(cluster: LocalCluster, client: AsyncClient) -> None:
    """Import followed by export preserves every byte, and a repeated import adds nothing."""
    directory = cluster.folder.parent

    def run(*arguments: str) -> dict[str, object]:
        process = mailraft(
            "mail", *arguments, "-o", "json", *_connection_options(cluster), directory=directory
        )
        assert process.returncode == 0, process.stderr.decode()
        output: dict[str, object] = json.loads(process.stdout)
        return output

    raws = sorted(path.read_bytes() for path in default_path().glob("*.eml"))
    source = str(default_path())
    state = ("--state", str(directory / "state"))
    first = await asyncio.to_thread(run, "import", "alice", source, "--create", *state)
    again = await asyncio.to_thread(run, "import", "alice", source, *state)
    count = len([raw for raw in raws if raw])
    assert (first["imported"], again["imported"], again["before"]) == (count, 0, count)
    out = directory / "out"
    report = await asyncio.to_thread(run, "export", "alice", str(out), "--format", "eml")
    assert report["exported"] == count
    assert sorted(path.read_bytes() for path in out.rglob("*.eml")) == [raw for raw in raws if raw]
    assert (await client.get_account("alice")).usage.messages == count


def _connection_options(cluster: LocalCluster) -> tuple[str, ...]:
    return ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))

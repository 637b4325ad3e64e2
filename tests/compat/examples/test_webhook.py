"""Runs examples/webhook.py as a process against a real cluster and an HTTP server."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from aiohttp import test_utils, web

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.wire.slots import SLOTS
from splitting import choose_names
from three_nodes import wait_until

EXAMPLE = Path(__file__).parents[3] / "examples/webhook.py"
DEADLINE_S = 60


@contextmanager
def run_example(cluster: LocalCluster, url: str, cursors: Path) -> Iterator[None]:
    """Run the example, and kill it at the end of the block."""
    options = [f"--server={cluster.router_address}", f"--certs={cluster.certs_folder}"]
    with subprocess.Popen(
        [sys.executable, EXAMPLE, url, *options, f"--cursors={cursors}"]
    ) as child:
        try:
            yield
        finally:
            child.kill()


@pytest.mark.timeout(300)
async def test_no_mail_is_missed(tmp_path: Path) -> None:
    """Only new mail is posted, despite a failing webhook, a killed example and a split."""
    accepted, refused, status = [], [], 204

    async def receive(request: web.Request) -> web.Response:
        (accepted if status == 204 else refused).append(await request.json())
        return web.Response(status=status)

    app, cursors = web.Application(), tmp_path / "cursors"
    app.router.add_post("/hook", receive)
    async with (
        test_utils.TestServer(app, host="127.0.0.1") as server,
        LocalCluster(tmp_path / "cluster", LocalOptions(nodes=1, shards=2)) as cluster,
    ):
        await cluster.wait_ready()
        url = str(server.make_url("/hook"))
        async with cluster.client() as mail:

            async def deliver(subject: str) -> None:
                await mail.deliver(f"Subject: {subject}\r\n\r\nText".encode(), to=["alice"])

            await mail.create_account("alice")
            await deliver("old")
            with run_example(cluster, url, cursors):
                await wait_until((cursors / "feed").exists, DEADLINE_S)
                await deliver("first")
                await wait_until(lambda: bool(accepted), DEADLINE_S)
                status = 503
                await deliver("refused")
                await wait_until(lambda: len(refused) >= 2, DEADLINE_S)
            await mail.append("alice", [b"Subject: appended\r\n\r\nText"])
            await deliver("offline")
            for message in (await mail.list_messages("alice", "INBOX")).messages:
                await mail.modify_keywords("alice", [message.id], add=["$seen"])
            status = 204
            with run_example(cluster, url, cursors):
                await wait_until(lambda: accepted[-1]["subject"] == "offline", DEADLINE_S)
            connection = commands.build_connection_options(cluster)
            await commands.run("shard", "split", "2", *connection)
            while len((await cluster.maps([1]))[1].shards) < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            [moved] = choose_names(1, range(SLOTS - 10, SLOTS))
            await mail.create_account(moved)
            await mail.deliver(b"Subject: split\r\n\r\nText", to=[moved])
            with run_example(cluster, url, cursors):
                await wait_until(
                    lambda: any(each["subject"] == "split" for each in accepted), DEADLINE_S
                )
    subjects = {each["id"]: each["subject"] for each in accepted}
    assert list(subjects.values()) == ["first", "refused", "offline", "split"]
    assert refused[0] in accepted

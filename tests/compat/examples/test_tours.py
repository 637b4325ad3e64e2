"""Runs the Node and Go examples, and the code of docs/api.md, against real processes with TLS."""

import asyncio
import os
import re
import subprocess
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/api.md").read_text("utf-8")

pytestmark = pytest.mark.timeout(900)  # Go compiles gRPC the first time.


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a router and three nodes with one shard."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(nodes=3, shards=1)) as running:
        await running.wait_ready()
        yield running


async def check_tour(directory: Path, command: list[str], cluster: LocalCluster) -> None:
    """Compare a tour's output with the guide, and kill each node in turn while it runs.

    The tour connects to the nodes, so it loses both the leader and the server of its stream.
    """
    printed = re.search(r"(?s)    created node-tour.*?Reminder 1\n", GUIDE)[0]
    expected = textwrap.dedent(printed).replace("node-tour", f"{directory.name}-tour").splitlines()
    tour = await asyncio.create_subprocess_exec(
        *command,
        cluster.certs_folder,
        ",".join(map(cluster.address_of, cluster.nodes)),
        cwd=directory,
        env=os.environ | {"GRPC_GO_RETRY": "on"},
        stdout=subprocess.PIPE,
    )

    async def read_line() -> str:
        line = await asyncio.wait_for(tour.stdout.readline(), 120)
        assert line, "the tour has ended"
        return line.decode().rstrip("\n")

    try:
        assert [await read_line() for _ in expected] == expected
        reported = 1
        for node in cluster.nodes:
            cluster.kill(node)
            async with cluster.client(deadline_s=60) as mail:
                stored = await mail.list_messages(f"{directory.name}-tour", "INBOX", page_size=1000)
            # Three of these are no reminders, so the tour must deliver more without the node.
            while reported < len(stored.messages) - 1:
                reported += 1
                assert await read_line() == f"new mail: Reminder {reported}"
            cluster.start(node)
            await cluster.wait_ready()
    finally:
        if tour.returncode is None:
            tour.kill()
        await tour.communicate()


async def check_guide(directory: Path, cluster: LocalCluster) -> None:
    """Run the guide's JavaScript as one program through the router, and compare what it prints."""
    code = "\n".join(re.findall(r"(?ms)^```js\n(.*?)^```", GUIDE))
    expected = re.findall(r"(?m)console\.log\(.*; // (.+)$", code)
    code = code.replace("127.0.0.1:7400", cluster.router_address)
    code = code.replace(".mailraft/certs", str(cluster.certs_folder))
    program = await asyncio.create_subprocess_exec(
        "node", "--input-type=module", "--eval", code, cwd=directory, stdout=subprocess.PIPE
    )
    output, _ = await program.communicate()
    assert expected
    assert (program.returncode, output.decode().splitlines()) == (0, expected)


async def test_node(node_example: Path, cluster: LocalCluster) -> None:
    """The guide's code runs, and the Node tour reports each message once while nodes are killed."""
    await check_guide(node_example, cluster)
    await check_tour(node_example, ["node", "tour.js"], cluster)


async def test_go(go_example: Path, cluster: LocalCluster) -> None:
    """The Go tour reports each message once while nodes are killed."""
    await check_tour(go_example, ["build/tour"], cluster)

"""Nodes with and without the native core serve one cluster."""

import asyncio
from urllib.request import urlopen

import pytest

from mailraft.client import Ack
from mailraft.migrate.corpus import Corpus, default_path
from mailraft.node.engine.store import NodeStore
from native_comparison import needs_core

pytestmark = [needs_core, pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

ACCOUNTS = [f"user{number}" for number in range(8)]


def read_metrics(cluster, node):
    """Return a node's metric values, keyed by metric name and labels."""
    with urlopen(f"http://{cluster.metrics_address(f'n{node}')}/metrics", timeout=30) as page:
        return dict(line.rsplit(" ", 1) for line in page.read().decode().splitlines())


def read_applied(cluster, node):
    """Return the applied index, term and digest of each shard on a stopped node."""
    store = NodeStore.open(cluster.data_folder(node), cluster_id=cluster.map.cluster_id, node=node)
    try:
        return [store.applied(shard.id) for shard in cluster.map.shards]
    finally:
        store.close()


@pytest.mark.slow
async def test_python_and_native_digests_are_equal(cluster, client):
    """All nodes have the same digests after deliveries, appends, keyword changes and moves."""
    cluster.kill(1)
    settings = cluster.data_folder(1).with_name("node.toml")
    settings.write_text("native_core = false\n" + settings.read_text())
    cluster.start(1)
    await cluster.wait_ready()
    cores = [read_metrics(cluster, node)["mailraft_native_core"] for node in cluster.nodes]
    assert cores == ["0.0", "1.0", "1.0"]
    assert "native_core is off" in (cluster.logs_folder / "n1.log").read_text()

    messages = [each.raw for each in Corpus(default_path())]
    await asyncio.gather(*map(client.create_account, ACCOUNTS))
    await asyncio.gather(*(client.deliver(raw, to=ACCOUNTS) for raw in messages))
    for name in ACCOUNTS:
        await client.append(name, messages[:5])
        ids = [each.id for each in (await client.list_messages(name)).messages]
        await client.modify_keywords(name, ids[::2], add=["$seen"])
        kept = await client.create_mailbox(name, "Kept")
        await client.move_messages(name, ids[::3], kept.id, source="INBOX", ack=Ack.ALL)

    while True:  # Retry if the kill interrupted a maintenance entry.
        await asyncio.sleep(1)
        cluster.kill_all_nodes()
        python, *native = (read_applied(cluster, node) for node in cluster.nodes)
        if len({tuple(index for index, *_ in each) for each in (python, *native)}) == 1:
            break
        for node in cluster.nodes:
            cluster.start(node)
        await cluster.wait_ready()
    assert native == [python, python]
    assert sum(index for index, *_ in python) > 4 * len(ACCOUNTS)

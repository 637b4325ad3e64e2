"""Tests of a node whose settings for cold storage are malformed."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cold_cluster import run_cold_cluster
from mailraft.node.cold.access import ColdOptions
from mailraft.node.cold.monitor import AccessMonitor
from s3_server import run_scripted_server
from three_nodes import wait_until


@pytest.mark.slow
async def test_a_node_with_packs_keeps_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node names the malformed endpoint, and continues to accept mail."""
    with run_scripted_server(monkeypatch):
        async with run_cold_cluster(tmp_path) as cluster:
            await cluster.add_mail(1)
            await cluster.move_all()
            await cluster.stop(1)
            endpoint = f"{os.environ['AWS_ENDPOINT_URL']}/a b"
            await cluster.start(1, ColdOptions("s3://bucket", cluster.key_file, endpoint=endpoint))
            await wait_until(lambda: cluster.leader != 0)
            node = cluster.node
            assert (
                "is not a URL" in await AccessMonitor(node.cold_access, node.replicas, bool).check()
            )
            await node.cold.claims.check_all(node.cold.context, node.replicas())
            await cluster.add_mail(1)
            assert not node.failed.done()

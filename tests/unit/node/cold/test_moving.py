"""Tests of moving bodies to a bucket, on real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from cold_cluster import run_cold_cluster


@pytest.mark.parametrize("count", [1, 3])
async def test_move_and_recall(tmp_path: Path, count: int) -> None:
    """Bodies leave every replica, and a recall brings them back and empties the bucket."""
    async with run_cold_cluster(tmp_path, count) as cluster:
        await cluster.mail.create_account("alice")
        for n in range(5):
            await cluster.mail.deliver(b"Subject: old %d\r\n\r\nhi" % n, to=["alice"])
        before = cluster.list_local_bodies()
        await cluster.move_all()
        assert cluster.state.bodies == 5
        assert all(not cluster.list_local_bodies(n) for n in cluster.running)
        await cluster.recall_all()
        await cluster.drop_local_copies()
        assert all(cluster.list_local_bodies(n) == before for n in cluster.running)
        cluster.advance_clock(100_000)
        await cluster.settle()
        assert not cluster.objects

"""Tests that a wrong bucket or key file on every node does not split the cold mail."""

from __future__ import annotations

from pathlib import Path

import pytest

from cold_cluster import run_cold_cluster
from mailraft.node.cold.continuity import accept_bucket
from mailraft.objects.encryption import EncryptionKey, KeyRing
from mailraft.objects.s3 import BucketError
from three_nodes import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("lost", "cause"), [("bucket", "is the wrong bucket"), ("key", "lacks the key"), ("pack", "")]
)
async def test_new_packs_need_a_readable_old_one(tmp_path: Path, lost: str, cause: str) -> None:
    """Moving stops until an operator accepts the loss, unless only some of the packs are lost."""
    async with run_cold_cluster(tmp_path) as cluster:
        for _ in range(2):
            await cluster.add_mail(1)
            await cluster.move_all()
        await cluster.add_mail(1)
        positions, packs = list(cluster.list_local_bodies()), cluster.list_packs()
        await cluster.stop(1)
        if lost == "key":
            cluster.keys = KeyRing((EncryptionKey.generate(),))
            cluster.key_file.write_bytes(cluster.keys.encode())
        else:
            for pack in packs if lost == "bucket" else packs[:1]:
                del cluster.objects[pack.name]
        await cluster.start(1)
        await wait_until(lambda: cluster.leader != 0)
        if cause:
            before = dict(cluster.objects)
            with pytest.raises(BucketError, match=cause):
                await cluster.shard.move_now(positions)
            assert cluster.objects == before
            accept_bucket(cluster.map.cluster_id, cluster.bucket, cluster.keys)
        assert await cluster.shard.move_now(positions) == 1

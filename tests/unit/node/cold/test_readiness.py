"""Tests that local bodies may be dropped only after every full replica has read a fresh probe."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from mailraft.internal.v1 import cold_storage_service_pb2 as pb
from mailraft.node.cold.readiness import (
    FAILURE_S,
    SUCCESS_S,
    Readiness,
    get_probe_name,
    read_probe,
)
from mailraft.node.common.interfaces import Configuration, Peer, replica_id
from mailraft.objects.encryption import EncryptionKey, KeyRing
from memory_bucket import MemoryBucket

KEYS = KeyRing((EncryptionKey.generate(),))
# Node 3 is a witness, and node 4 is a learner.
MEMBERS = Configuration(
    1, (replica_id(1, 1), replica_id(2, 2), replica_id(3, 3, witness=True)), (replica_id(4, 4),)
)


class ProbedNodes:
    """Node 1 with its Readiness, and the buckets and keys of the other full nodes."""

    def __init__(self) -> None:
        self.now_s, self.bucket = 0.0, MemoryBucket({})
        self.access = dict.fromkeys((2, 4), (self.bucket, KEYS))
        self.queried: list[int] = []
        self.last_objects: dict[str, bytes] = {}
        peers = [Peer(number, f"n{number}", "") for number in range(1, 5)]
        view: Any = SimpleNamespace(cluster_id="c", node=1, peers=lambda: peers)
        self._readiness = Readiness(view, self._ask_peer, lambda: self.now_s)

    async def _ask_peer(self, node: int) -> pb.ReadProbeResponse:
        self.queried.append(node)
        self.last_objects = dict(self.bucket.objects)
        return read_probe(*self.access[node], get_probe_name("c", 1))

    async def find_problem(self, keys: KeyRing = KEYS) -> str:
        return await self._readiness.find_problem(MEMBERS, self.bucket, keys)


async def test_learners_are_checked_but_witnesses_are_not() -> None:
    """A learner with another bucket stops the moving until it is corrected."""
    nodes = ProbedNodes()
    nodes.access[4] = MemoryBucket({}), KEYS
    assert "node n4 cannot read what node n1 writes" in await nodes.find_problem()
    nodes.access[4] = nodes.access[2]
    nodes.now_s += FAILURE_S
    assert not await nodes.find_problem()
    assert sorted(nodes.queried) == [2, 4, 4]
    assert not nodes.bucket.objects


async def test_a_copy_of_the_bucket_is_detected() -> None:
    """A result expires, and an earlier probe object does not pass for the current one."""
    nodes = ProbedNodes()
    assert not await nodes.find_problem()
    nodes.access[2] = MemoryBucket(nodes.last_objects), KEYS
    nodes.now_s += SUCCESS_S
    assert "a copy of the bucket" in await nodes.find_problem()


async def test_a_result_does_not_apply_to_a_new_key() -> None:
    """After a rotation on this node alone, its packs would be unreadable on the others."""
    nodes, rotated = ProbedNodes(), KeyRing((*KEYS.keys, EncryptionKey.generate()))
    assert not await nodes.find_problem()
    assert f"lacks the key {rotated.current.id}" in await nodes.find_problem(rotated)

"""Implements `mailraft check hash`, `blobs` and `repair` by querying each node about its
replicas.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import grpc

from mailraft.cluster.ops.nodes import ASK_S_MAX, Nodes
from mailraft.internal.v1 import audit_service_pb2, audit_service_pb2_grpc, record_pb2
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.peers.agreement import Digests, compare
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc

# Replicas that are receiving writes may have no digest at a common index yet, so the comparison is
# retried.
TRIES_MAX, TRY_S = 10, 0.5
AUDIT_S_MAX = 3600.0  # The timeout for auditing one replica.
SCRUB_POLL_S = 0.5
FIRST_MAX = 10  # The number of body IDs to print.
_BEHIND = "is behind: no common applied index"


@dataclass(slots=True)
class ShardCompared:
    """The result of comparing the replicas of one shard, which are identified by node name."""

    shard: int
    applied_index: int
    replicas: int
    matching: list[str] = field(default_factory=list)
    differing: list[str] = field(default_factory=list)
    # For each node whose replica could not be compared, the reason.
    missing: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        head = f"{_named([self.shard])} @{self.applied_index}"
        parts = [f"{head}: {len(self.matching)}/{self.replicas} match"]
        parts += [f"{name} differs" for name in self.differing]
        parts += [f"{name} {why}" for name, why in self.missing.items()]
        return ", ".join(parts)


@dataclass(slots=True)
class BodiesFound:
    """The result of auditing the message bodies of one replica. A body ID is LOG_INDEX-ORDINAL."""

    shard: int
    node: str
    applied_index: int = 0
    stored: int = 0
    stored_bytes: int = 0
    referenced: int = 0
    references: int = 0
    waiting: int = 0
    missing: int = 0
    orphans: int = 0
    first_missing: list[str] = field(default_factory=list)
    first_orphans: list[str] = field(default_factory=list)
    error: str = ""

    @property
    def wrong(self) -> bool:
        return bool(self.missing or self.orphans)

    def __str__(self) -> str:
        head = f"s{self.shard} {self.node} @{self.applied_index}"
        if self.error:
            return f"{head}: not checked: {self.error}"
        line = f"{head}: {self.stored} stored, {self.referenced} referenced, {self.waiting} waiting"
        line += f", {self.missing} missing{_listed(self.first_missing)}"
        return f"{line}, {self.orphans} orphans{_listed(self.first_orphans)}"


@dataclass(slots=True)
class NodeScrubbed:
    """The scrub result of one node. `scrub` is None if the node did not respond."""

    node: str
    scrub: audit_service_pb2.ScrubResponse | None = None
    found: int = 0  # The errors that the node found during this run.
    done: bool = False  # The node has read all its data and repaired all damage.

    @property
    def state(self) -> str:
        """A short description of the node's scrub and repair state."""
        scrub = self.scrub
        if scrub is None:
            return "does not answer"
        if scrub.damage:
            return f"damaged, and no other replica has an intact copy: {scrub.damage}"
        if scrub.waiting:
            return f"has quarantined {_named(scrub.waiting)}"
        if scrub.repairing:
            return f"is fetching {_named(scrub.fetching)} again: {scrub.repairing}"
        state = "reads" if scrub.running else "whole"
        kept = f", keeps {len(scrub.kept_copies)} copies (mailraft unsafe drop-copies)"
        return state + (kept if scrub.kept_copies else "")

    @property
    def damaged(self) -> bool:
        """Whether the node has damage that is not yet repaired."""
        scrub = self.scrub
        return scrub is not None and bool(scrub.damage or scrub.waiting or scrub.repairing)


@dataclass(slots=True)
class _Replicas:
    """The digests that nodes report for one shard's replicas, and the quarantined replicas."""

    digests: dict[int, Digests] = field(default_factory=dict)
    aside: set[int] = field(default_factory=set)


class Checks(Nodes):
    """Runs integrity checks on the nodes of a cluster. Use it as an async context manager."""

    # ---- hash ------------------------------------------------------------------------------------

    async def compare(self) -> list[ShardCompared]:
        """Compare the replicas of every Raft group at an index that as many as possible have
        applied.
        """
        # The meta group, if the cluster has one, and the shards.
        groups = [*([self.map.meta] if self.map.HasField("meta") else []), *self.map.shards]
        found: dict[int, ShardCompared] = {}
        for attempt in range(TRIES_MAX):
            if attempt:
                await asyncio.sleep(TRY_S)
            statuses = (await self.ask(self._statuses)).answers
            replicas = _by_shard(statuses)
            for shard in groups:
                known = found.get(shard.id)
                if known is None or known.missing:
                    found[shard.id] = self._compared(shard, replicas[shard.id], statuses)
            waits = (why for each in found.values() for why in each.missing.values())
            if not any(why == _BEHIND for why in waits):
                break
        return [found[shard.id] for shard in groups]

    async def _statuses(self, node: int) -> list[cluster_pb2.ShardStatus]:
        stub = cluster_pb2_grpc.ClusterServiceStub(self.channel(node))
        request = cluster_pb2.ListShardsRequest(node_id=node)
        found: list[cluster_pb2.ShardStatus] = []
        if any(replica.node_id == node for replica in self.map.meta.replicas):
            found += await _meta_status(stub)
        while True:
            page = await stub.ListShards(request, timeout=ASK_S_MAX)
            found += page.shards
            request.page_token = page.next_page_token
            if not page.next_page_token:
                return found

    def _compared(
        self, shard: cluster_pb2.Shard, replicas: _Replicas, answered: Collection[int]
    ) -> ShardCompared:
        name = {each.replica_id: self.names.get(each.node_id, "?") for each in shard.replicas}
        voters = [
            each.replica_id
            for each in shard.replicas
            if each.role != cluster_pb2.REPLICA_ROLE_LEARNER
        ]
        digests = {
            replica: digests
            for replica, digests in replicas.digests.items()
            if replica in name and replica not in replicas.aside
        }
        verdict = compare(digests, voters=voters, leader=shard.leader.replica_id)
        agreeing = verdict.agreeing if verdict is not None else frozenset()
        differing = replicas.aside | (verdict.differing if verdict is not None else frozenset())
        index = verdict.index if verdict is not None else 0
        found = ShardCompared(shard.id, index, len(shard.replicas))
        for each in sorted(shard.replicas, key=lambda each: each.node_id):
            if each.replica_id in differing:
                found.differing.append(name[each.replica_id])
            elif each.replica_id in agreeing:
                found.matching.append(name[each.replica_id])
            else:
                why = _BEHIND if each.node_id in answered else "does not answer"
                found.missing[name[each.replica_id]] = why
        return found

    # ---- blobs -----------------------------------------------------------------------------------

    async def audit(self) -> list[BodiesFound]:
        """Audit the bodies of every replica. Nodes run in parallel, each one replica at a time."""
        answers = (await self.ask(self._audit_node)).answers
        found = [each for replicas in answers.values() for each in replicas]
        return sorted(found, key=lambda each: (each.shard, each.node))

    async def _audit_node(self, node: int) -> list[BodiesFound]:
        return [
            await self._audit(node, shard.id)
            for shard in self.map.shards
            if any(replica.node_id == node for replica in shard.replicas)
        ]

    async def _audit(self, node: int, shard: int) -> BodiesFound:
        stub = audit_service_pb2_grpc.AuditServiceStub(self.channel(node))
        request = audit_service_pb2.AuditBodiesRequest(group=shard)
        found = BodiesFound(shard, self.names[node], error="the audit stream ended early")
        try:
            async for response in stub.AuditBodies(request, timeout=AUDIT_S_MAX):
                if response.complete:
                    found = _bodies(shard, self.names[node], response)
        except grpc.aio.AioRpcError as error:
            found.error = f"{error.code().name} {error.details()}"
        return found

    # ---- repair ----------------------------------------------------------------------------------

    async def scrub_states(self) -> list[NodeScrubbed]:
        """Return the scrub state of every node without starting a scrub."""
        found = (await self.ask(self._scrub)).answers
        return [NodeScrubbed(name, found.get(node)) for node, name in self.names.items()]

    async def scrub(self, *, timeout_s: float) -> list[NodeScrubbed]:
        """Start a scrub on every node, and wait until all damage is repaired or the timeout
        expires.

        A node that abandons a damaged store is unreachable for a while, and its scrub is then
        started again.
        """
        until_s = time.monotonic() + timeout_s
        return list(await asyncio.gather(*(self._scrubbed(node, until_s) for node in self.names)))

    async def _scrubbed(self, node: int, until_s: float) -> NodeScrubbed:
        found = NodeScrubbed(self.names[node])
        before = await self._scrub_or_none(node, begin=True)
        while True:
            last, found.scrub = found.scrub or before, await self._scrub_or_none(node)
            scrub = found.scrub
            if scrub is not None:
                found.found += max(0, scrub.errors - (last.errors if last is not None else 0))
                # The node was unreachable, so its current data has not been scrubbed yet.
                if before is None:
                    before = await self._scrub_or_none(node, begin=True)
                elif scrub.passes > before.passes and not found.damaged:
                    found.done = True
            else:
                before = None
            if found.done or time.monotonic() > until_s:
                return found
            await asyncio.sleep(SCRUB_POLL_S)

    async def _scrub_or_none(
        self, node: int, *, begin: bool = False
    ) -> audit_service_pb2.ScrubResponse | None:
        try:
            return await self._scrub(node, begin=begin)
        except grpc.aio.AioRpcError:
            return None

    async def _scrub(self, node: int, *, begin: bool = False) -> audit_service_pb2.ScrubResponse:
        stub = audit_service_pb2_grpc.AuditServiceStub(self.channel(node))
        request = audit_service_pb2.ScrubRequest(begin=begin)
        answer: audit_service_pb2.ScrubResponse = await stub.Scrub(request, timeout=ASK_S_MAX)
        return answer


async def _meta_status(
    stub: cluster_pb2_grpc.ClusterServiceAsyncStub,
) -> list[cluster_pb2.ShardStatus]:
    """Return a node's status of the meta group, or [] if the node is older than 0.3.0 and reports
    only mail shards.
    """
    try:
        request = cluster_pb2.GetShardRequest(shard=META_GROUP)
        return [(await stub.GetShard(request, timeout=ASK_S_MAX)).shard]
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.NOT_FOUND:
            return []
        raise


def _by_shard(
    statuses: Mapping[int, Sequence[cluster_pb2.ShardStatus]],
) -> defaultdict[int, _Replicas]:
    found = defaultdict[int, _Replicas](_Replicas)
    for status in (each for of_node in statuses.values() for each in of_node):
        shard = found[status.shard.id]
        for replica in status.replicas:
            if replica.state == cluster_pb2.REPLICA_STATE_CORRUPT:
                shard.aside.add(replica.replica_id)
            if replica.digest:
                earlier = [(each.applied_index, each.digest) for each in replica.earlier]
                newest = (replica.applied_index, replica.digest)
                shard.digests[replica.replica_id] = [*earlier, newest]
    return found


def _bodies(shard: int, node: str, response: audit_service_pb2.AuditBodiesResponse) -> BodiesFound:
    names = ("applied_index", "stored", "stored_bytes", "referenced", "references", "waiting")
    return BodiesFound(
        shard,
        node,
        **{name: getattr(response, name) for name in names},
        missing=response.missing_count,
        orphans=response.orphan_count,
        first_missing=[_id(each) for each in response.missing[:FIRST_MAX]],
        first_orphans=[_id(each) for each in response.orphans[:FIRST_MAX]],
    )


def _id(position: record_pb2.BodyPosition) -> str:
    return f"{position.index}-{position.ordinal}"


def _listed(ids: Sequence[str]) -> str:
    return f" ({' '.join(ids)})" if ids else ""


def _named(groups: Iterable[int]) -> str:
    return " ".join("meta" if each == META_GROUP else f"s{each}" for each in groups) or "replicas"

"""Implements `mailraft check hash`, `blobs` and `repair` by querying each node about its
replicas.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

import grpc

from mailraft.cluster.ops import scrub_watch
from mailraft.cluster.ops.nodes import QUERY_TIMEOUT_S, NodePool
from mailraft.cluster.ops.scrub_watch import NodeScrubResult, NodeScrubWatch, format_groups
from mailraft.internal.v1 import audit_service_pb2, audit_service_pb2_grpc, record_pb2
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.peers.agreement import DigestComparison, Digests, compare
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc

# Replicas that are receiving writes may have no digest at a common index yet, so the comparison is
# retried.
ATTEMPTS_MAX, RETRY_DELAY_S = 10, 0.5
AUDIT_S_MAX = 3600.0  # The timeout for auditing one replica.
SCRUB_POLL_S = 0.5
FIRST_RESPONSE_S = 30.0  # A scrub waits only this long for a node that has never responded.
# A scrub stops waiting after this long without progress. It allows for the restart of a node.
STALLED_S = 60.0
LISTED_IDS_MAX = 10  # The number of body IDs to print.
_BEHIND = "is behind: no common applied index"


@dataclass(slots=True)
class ShardComparison:
    """The result of comparing the replicas of one shard, which are identified by node name."""

    shard: int
    applied_index: int
    replicas: int
    matching: list[str] = field(default_factory=list)
    differing: list[str] = field(default_factory=list)
    # For each node whose replica could not be compared, the reason.
    missing: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        head = f"{format_groups([self.shard])} @{self.applied_index}"
        parts = [f"{head}: {len(self.matching)}/{self.replicas} match"]
        parts += [f"{name} differs" for name in self.differing]
        parts += [f"{name} {reason}" for name, reason in self.missing.items()]
        return ", ".join(parts)


@dataclass(slots=True)
class BodyAuditResult:
    """The result of auditing the message bodies of one replica. A body ID is LOG_INDEX-ORDINAL."""

    shard: int
    node: str
    applied_index: int = 0
    stored: int = 0
    stored_bytes: int = 0
    referenced: int = 0
    references: int = 0
    waiting: int = 0
    cold: int = 0
    missing: int = 0
    orphans: int = 0
    first_missing: list[str] = field(default_factory=list)
    first_orphans: list[str] = field(default_factory=list)
    error: str = ""
    unreadable: int = 0
    first_unreadable: list[str] = field(default_factory=list)
    damage: str = ""  # The failed read that has kept the audit from checking everything.

    @property
    def has_errors(self) -> bool:
        return bool(self.missing or self.orphans or self.unreadable or self.damage)

    def __str__(self) -> str:
        head = f"s{self.shard} {self.node} @{self.applied_index}"
        if self.error:
            return f"{head}: not checked: {self.error}"
        line = f"{head}: {self.stored} stored, {self.referenced} referenced, {self.waiting} waiting"
        line += f", {self.cold} cold" if self.cold else ""
        line += f", {self.missing} missing{_format_ids(self.first_missing)}"
        if self.unreadable:
            line += f", {self.unreadable} unreadable{_format_ids(self.first_unreadable)}"
        line += f", {self.orphans} orphans{_format_ids(self.first_orphans)}"
        return f"{line}; a read failed: {self.damage}" if self.damage else line


@dataclass(slots=True)
class _ReplicaDigests:
    """The digests that nodes report for one shard's replicas, and the quarantined replicas."""

    digests: dict[int, Digests] = field(default_factory=dict)
    quarantined: set[int] = field(default_factory=set)


class IntegrityChecker(NodePool):
    """Runs integrity checks on the nodes of a cluster. Use it as an async context manager."""

    # ---- hash ------------------------------------------------------------------------------------

    async def compare(self) -> list[ShardComparison]:
        """Compare the replicas of every Raft group at an index that as many as possible have
        applied.
        """
        # The meta group, if the cluster has one, and the shards.
        groups = [*([self.map.meta] if self.map.HasField("meta") else []), *self.map.shards]
        results: dict[int, ShardComparison] = {}
        for attempt in range(ATTEMPTS_MAX):
            if attempt:
                await asyncio.sleep(RETRY_DELAY_S)
            statuses = (await self.call_all(self._fetch_statuses)).responses
            replicas = _group_by_shard(statuses)
            for shard in groups:
                previous = results.get(shard.id)
                if previous is None or previous.missing:
                    results[shard.id] = self._compare_shard(shard, replicas[shard.id], statuses)
            reasons = (reason for each in results.values() for reason in each.missing.values())
            if not any(reason == _BEHIND for reason in reasons):
                break
        return [results[shard.id] for shard in groups]

    async def _fetch_statuses(self, node: int) -> list[cluster_pb2.ShardStatus]:
        stub = cluster_pb2_grpc.ClusterServiceStub(self.channel(node))
        request = cluster_pb2.ListShardsRequest(node_id=node)
        statuses: list[cluster_pb2.ShardStatus] = []
        if any(replica.node_id == node for replica in self.map.meta.replicas):
            statuses += await _fetch_meta_status(stub)
        while True:
            page = await stub.ListShards(request, timeout=QUERY_TIMEOUT_S)
            statuses += page.shards
            request.page_token = page.next_page_token
            if not page.next_page_token:
                return statuses

    def _compare_shard(
        self, shard: cluster_pb2.Shard, replicas: _ReplicaDigests, responding: Collection[int]
    ) -> ShardComparison:
        full_replicas = [each for each in shard.replicas if not each.witness]
        name = {each.replica_id: self.names.get(each.node_id, "?") for each in full_replicas}
        voters = [
            each.replica_id
            for each in full_replicas
            if each.role != cluster_pb2.REPLICA_ROLE_LEARNER
        ]
        digests = {
            replica: digests
            for replica, digests in replicas.digests.items()
            if replica in name and replica not in replicas.quarantined
        }
        verdict = compare(digests, voters=voters, leader=shard.leader.replica_id)
        if len(full_replicas) == 1:
            verdict = _accept_only_replica(digests)
        agreeing = verdict.agreeing if verdict is not None else frozenset()
        differing = replicas.quarantined | (
            verdict.differing if verdict is not None else frozenset()
        )
        index = verdict.index if verdict is not None else 0
        result = ShardComparison(shard.id, index, len(full_replicas))
        for each in sorted(full_replicas, key=lambda each: each.node_id):
            if each.replica_id in differing:
                result.differing.append(name[each.replica_id])
            elif each.replica_id in agreeing:
                result.matching.append(name[each.replica_id])
            else:
                reason = _BEHIND if each.node_id in responding else "does not answer"
                result.missing[name[each.replica_id]] = reason
        return result

    # ---- blobs -----------------------------------------------------------------------------------

    async def audit(self) -> list[BodyAuditResult]:
        """Audit the bodies of every replica. Nodes run in parallel, each one replica at a time."""
        responses = (await self.call_all(self._audit_node)).responses
        results = [each for replicas in responses.values() for each in replicas]
        return sorted(results, key=lambda each: (each.shard, each.node))

    async def _audit_node(self, node: int) -> list[BodyAuditResult]:
        return [
            await self._audit(node, shard.id)
            for shard in self.map.shards
            if any(each.node_id == node and not each.witness for each in shard.replicas)
        ]

    async def _audit(self, node: int, shard: int) -> BodyAuditResult:
        stub = audit_service_pb2_grpc.AuditServiceStub(self.channel(node))
        request = audit_service_pb2.AuditBodiesRequest(group=shard)
        result = BodyAuditResult(shard, self.names[node], error="the audit stream ended early")
        try:
            async for response in stub.AuditBodies(request, timeout=AUDIT_S_MAX):
                if response.complete:
                    result = _build_audit_result(shard, self.names[node], response)
        except grpc.aio.AioRpcError as error:
            result.error = f"{error.code().name} {error.details()}"
            if error.code() is grpc.StatusCode.DATA_LOSS:
                result.damage = result.error
        return result

    # ---- repair ----------------------------------------------------------------------------------

    async def fetch_scrub_states(self) -> list[NodeScrubResult]:
        """Return the scrub state of every node without starting a scrub.

        A node counts as checked if it has ever completed a pass.
        """
        responses = (await self.call_all(self._scrub)).responses
        results = []
        for node, name in self.names.items():
            scrub = responses.get(node)
            is_checked = scrub is not None and scrub.passes > 0
            results.append(NodeScrubResult(name, scrub, is_checked=is_checked, number=node))
        return results

    async def scrub(self, *, timeout_s: float) -> list[NodeScrubResult]:
        """Start a scrub pass on every node, and wait for it and for the repairs that it causes.

        The wait ends early if only permanent damage remains, or if nothing has advanced for
        STALLED_S. All nodes are polled until the end, because one can find damage after its pass.
        """
        watches = [NodeScrubWatch(node, name) for node, name in self.names.items()]
        results = [each.result for each in watches]
        start_s = time.monotonic()
        advanced_s = start_s
        progress: list[object] = []
        while True:
            await asyncio.gather(*map(self._poll, watches))
            previous = progress
            progress = scrub_watch.summarize_progress(results)
            has_advanced = progress != previous or await self._is_any_working(results)
            now_s = time.monotonic()
            if has_advanced:
                advanced_s = now_s
            awaited = watches
            if now_s - start_s > FIRST_RESPONSE_S:
                awaited = [each for each in watches if each.has_responded]
            if all(each.is_settled for each in awaited):
                return results
            if now_s - start_s > timeout_s or now_s - advanced_s > STALLED_S:
                return results
            await asyncio.sleep(SCRUB_POLL_S)

    async def _poll(self, watch: NodeScrubWatch) -> None:
        watch.record(await self._scrub_or_none(watch.result.number, begin=watch.should_begin))

    async def _is_any_working(self, results: Sequence[NodeScrubResult]) -> bool:
        rebuildable = set[int]()
        if any(each.rebuilding for each in results):
            responding = [each.number for each in results if each.scrub is not None]
            rebuildable = scrub_watch.list_rebuildable_groups(await self.fetch_maps(responding))
        return any(scrub_watch.is_working(each, rebuildable) for each in results)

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
        response: audit_service_pb2.ScrubResponse = await stub.Scrub(
            request, timeout=QUERY_TIMEOUT_S
        )
        return response


async def _fetch_meta_status(
    stub: cluster_pb2_grpc.ClusterServiceAsyncStub,
) -> list[cluster_pb2.ShardStatus]:
    """Return a node's status of the meta group, or [] if the node is older than 0.3.0 and reports
    only mail shards.
    """
    try:
        request = cluster_pb2.GetShardRequest(shard=META_GROUP)
        return [(await stub.GetShard(request, timeout=QUERY_TIMEOUT_S)).shard]
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.NOT_FOUND:
            return []
        raise


def _accept_only_replica(digests: Mapping[int, Digests]) -> DigestComparison | None:
    """Return the result for a group with one full replica, or None if that has not reported."""
    if not digests:
        return None
    [history] = digests.values()
    index = max((index for index, _ in history), default=0)
    return DigestComparison(index, frozenset(digests), frozenset(), is_certain=True)


def _group_by_shard(
    statuses: Mapping[int, Sequence[cluster_pb2.ShardStatus]],
) -> defaultdict[int, _ReplicaDigests]:
    by_shard = defaultdict[int, _ReplicaDigests](_ReplicaDigests)
    for status in (each for node_statuses in statuses.values() for each in node_statuses):
        shard = by_shard[status.shard.id]
        for replica in status.replicas:
            if replica.state == cluster_pb2.REPLICA_STATE_CORRUPT:
                shard.quarantined.add(replica.replica_id)
            if replica.digest:
                earlier = [(each.applied_index, each.digest) for each in replica.earlier]
                newest = (replica.applied_index, replica.digest)
                shard.digests[replica.replica_id] = [*earlier, newest]
    return by_shard


def _build_audit_result(
    shard: int, node: str, response: audit_service_pb2.AuditBodiesResponse
) -> BodyAuditResult:
    names = ("applied_index", "stored", "stored_bytes", "referenced", "references", "waiting")
    return BodyAuditResult(
        shard,
        node,
        **{name: getattr(response, name) for name in names},
        cold=response.cold,
        missing=response.missing_count,
        orphans=response.orphan_count,
        first_missing=[_format_body_id(each) for each in response.missing[:LISTED_IDS_MAX]],
        first_orphans=[_format_body_id(each) for each in response.orphans[:LISTED_IDS_MAX]],
        unreadable=response.unreadable_count,
        first_unreadable=[_format_body_id(each) for each in response.unreadable[:LISTED_IDS_MAX]],
        damage=response.scan_error,
    )


def _format_body_id(position: record_pb2.BodyPosition) -> str:
    return f"{position.index}-{position.ordinal}"


def _format_ids(ids: Sequence[str]) -> str:
    return f" ({' '.join(ids)})" if ids else ""

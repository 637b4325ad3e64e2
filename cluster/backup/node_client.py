"""The client for the BackupService of a cluster's nodes, used by backups and restores."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Self

import google_crc32c
import grpc

from mailraft.cluster.backup.format.chunks import Row, decode_rows
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.shard_map import find_shard, list_members
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import (
    audit_service_pb2,
    audit_service_pb2_grpc,
    backup_service_pb2_grpc,
    backup_status_pb2,
    raft_pb2,
    record_pb2,
    snapshot_pb2,
)
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine.records import AppliedPosition
from mailraft.node.engine.snapshot import SnapshotPack
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.mailstore.divergence_points import ACCOUNTS_PER_READ_MAX
from mailraft.node.peers.grpc_stream import PEER_OPTIONS
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.relay import NodeChannels, NodeCredentials
from mailraft.wire.slots import SLOTS

# The timeout for reading one shard, which allows for the lowest plausible rate limit.
# Reading a large shard can take days, so it is the silence of a node that ends a read.
READ_SHARD_S_MAX, READ_PACK_S_MAX = 30 * 24 * 3600.0, 3600.0
READ_LOG_S_MAX = 24 * 3600.0
# A node that has a quorum begins to send a shard within ten seconds.
READ_BEGIN_S_MAX = 15.0
# The timeout between two responses, so that a hung node cannot stall the archive.
READ_STEP_S_MAX = 6.0
CREATE_S_MAX = 15.0
TOKEN_S_MAX = 3.0
CONTENTS_S_MAX = 600.0
LIST_DAMAGE_S_MAX = 10.0
REPLACE_S_MAX = 120.0
# How long a restore retries while no replica can respond, and the delay between attempts.
RETRY_S_MAX, RETRY_DELAY_S = 30.0, 0.5

if TYPE_CHECKING:  # This class exists only in the type stubs.
    Stub = backup_service_pb2_grpc.BackupServiceAsyncStub


class ClusterReplacedError(ClusterError):
    """Another cluster now responds at the addresses. Its log does not continue the known one."""

    reason = "CLUSTER_REPLACED"


@dataclass(slots=True)
class LogRead:
    """The entries of a shard's log after a given index, as read from one replica."""

    applied_index: int = 0
    time_ms: int = 0  # Includes every write acknowledged before this time.
    gap: bool = False
    configuration_version: int = 0  # The membership version, which identifies the history.
    entries: list[raft_pb2.LogEntry] = field(default_factory=list)
    last_slot: int = SLOTS - 1  # At `applied_index`, the higher slots belong to children.


class ShardRead:
    """A stream of one shard's rows from a node.

    Call `begin` first to learn its applied position.
    """

    def __init__(
        self, call: grpc.aio.UnaryStreamCall[pb.ReadShardRequest, pb.ReadShardResponse], name: str
    ) -> None:
        self._call, self._name = call, name
        self.applied = AppliedPosition(0, 0, b"")
        self.time_ms = 0  # The rows include every write that was acknowledged before this time.
        self.configuration_version = 0  # 0 if the node's release does not report it.
        self.last_slot = SLOTS - 1  # The rows of higher slots are foreign.
        self.omission = pb.BodyOmission()  # This is known after the last row.

    async def begin(self) -> None:
        first = await self._read(READ_BEGIN_S_MAX)
        if not isinstance(first, pb.ReadShardResponse) or not first.HasField("begin"):
            raise await self._build_stream_error()
        begin = first.begin
        self.applied = AppliedPosition(begin.index, begin.term, begin.digest)
        self.configuration_version = begin.configuration_version
        self.time_ms = begin.time_ms
        if begin.HasField("last_slot"):
            self.last_slot = begin.last_slot

    async def iter_rows(self) -> AsyncIterator[tuple[int, Sequence[Row]]]:
        """Yield (family, rows) for each pack, verifying checksums and the final totals.

        Raises DamagedBackupError or MailraftError.
        """
        count = row_count = checksum = 0
        while True:
            response = await self._read(READ_PACK_S_MAX)
            if not isinstance(response, pb.ReadShardResponse):
                raise await self._build_stream_error()
            if response.HasField("omission"):
                self.omission = response.omission
                continue
            if response.HasField("end"):
                totals = snapshot_pb2.SnapshotEnd(
                    pack_count=count, row_count=row_count, crc32c=checksum
                )
                if totals != response.end:
                    raise DamagedBackupError(f"{self._name}: rows are missing")
                return
            sent = response.pack
            pack = SnapshotPack(
                sent.number, int(sent.family), sent.row_count, sent.rows, sent.crc32c
            )
            if sent.number != count:
                raise DamagedBackupError(
                    f"{self._name}: received pack {sent.number}, expected pack {count}"
                )
            yield pack.family, decode_rows(self._name, pack)
            count += 1
            row_count += sent.row_count
            checksum = google_crc32c.extend(checksum, sent.crc32c.to_bytes(4, "little"))

    def cancel(self) -> None:
        self._call.cancel()

    async def _read(self, timeout_s: float) -> object:
        try:
            async with asyncio.timeout(timeout_s):
                return await self._call.read()
        except TimeoutError:
            raise errors.UnavailableError(f"{self._name}: the node has stopped sending") from None

    async def _build_stream_error(self) -> errors.MailraftError:
        code, details = await self._call.code(), await self._call.details()
        return errors.UnavailableError(f"{self._name}: {code.name} {details}")


class BackupNodeClient:
    """Calls the BackupService of the nodes in a cluster map. Use it as an async context manager."""

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        credentials: NodeCredentials,
        fetch_map: Callable[[], Awaitable[cluster_pb2.ClusterMap]] | None = None,
    ) -> None:
        """Create the client.

        Long-running users pass `fetch_map`, which `refresh_map` calls to follow membership changes.
        """
        self.map, self._fetch_map = cluster_map, fetch_map
        self._channels = NodeChannels(cluster_map.cluster_id, credentials, PEER_OPTIONS)
        self._unresponsive: set[int] = set()  # The nodes whose last call failed.
        # A node serves only one backup read at a time.
        self.read_locks = defaultdict[int, asyncio.Lock](asyncio.Lock)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channels.close()

    async def refresh_map(self) -> None:
        """Fetch the cluster map again, keeping the current one if that fails.

        Raises ClusterReplacedError for the map of another cluster.
        """
        if self._fetch_map is None:
            return
        with suppress(errors.MailraftError):
            fetched = await self._fetch_map()
            if fetched.cluster_id != self.map.cluster_id:
                raise ClusterReplacedError(
                    f"cluster {self.map.cluster_id} has been replaced by cluster "
                    f"{fetched.cluster_id}",
                    "start the command again to work with the new cluster",
                )
            if len(fetched.shards) < len(self.map.shards) or fetched.epoch < self.map.epoch:
                return  # The server has not learned of a split or a restore yet.
            self.map = fetched
            await self._channels.retain(node.address for node in self.map.nodes)

    @property
    def groups(self) -> list[int]:
        """The numbers of the mail shards, excluding the meta group."""
        return [shard.id for shard in self.map.shards if shard.id]

    def list_replica_nodes(self, group: int, *, leader_first: bool) -> list[int]:
        """Return the nodes that have a full voter of the shard, with the leader first or last.

        The leader is the most up-to-date, whereas a follower is less busy. Nodes whose last call
        failed follow all others.
        """
        shard = self._get_shard(group)
        leader, node_ids = shard.leader.node_id, {node.id for node in self.map.nodes}
        nodes = sorted(
            each.node_id
            for each in shard.replicas
            if each.role != cluster_pb2.REPLICA_ROLE_LEARNER
            and each.node_id in node_ids
            and not each.witness
        )
        # Rotate the list to spread the shards over the followers.
        offset = group % max(1, len(nodes))
        nodes = nodes[offset:] + nodes[:offset]
        nodes.sort(key=lambda node: (node == leader) != leader_first)
        return sorted(nodes, key=self._unresponsive.__contains__)

    def resolve_version(self, group: int, node: int, reported: int) -> int:
        """Return the membership version of a node's response: the higher of `reported` and the
        map's.

        Raises UnavailableError if the replica was abandoned in a forced recovery.
        """
        map_version = self._get_shard(group).configuration_version
        if reported and count_forced_recoveries(reported) < count_forced_recoveries(map_version):
            raise errors.UnavailableError(
                f"the replica of shard {group} on node {node} was abandoned in a forced recovery"
            )
        return max(reported, map_version)

    def read_shard(self, node: int, request: pb.ReadShardRequest) -> ShardRead:
        call = self._get_stub(node).ReadShard(request, timeout=READ_SHARD_S_MAX)
        return ShardRead(call, f"shard {request.group} from node {node}")

    async def read_log(
        self,
        group: int,
        after_index: int,
        bytes_per_s: int,
        *,
        bytes_max: int = 0,
        archived_index: int | None = None,
    ) -> LogRead:
        """Read a shard's log after an index from the first replica that still has those entries.

        With `bytes_max`, the entries may end before the applied index. Only the archiver passes
        `archived_index`, which allows the nodes to compact their logs through that index.

        The result is a gap if no replica that responds has them. Waiting for a node that is down
        would leave all later mail unprotected. Raises MailraftError if no replica responds, and
        DataLossError if all those that respond cannot read the entries.
        """
        request = pb.ReadLogRequest(
            group=group,
            after_index=after_index,
            bytes_per_s=bytes_per_s,
            follows_splits=True,
            bytes_max=bytes_max,
            archived_index=archived_index,
            keep_position=archived_index is None,
        )
        failures: list[errors.MailraftError] = []
        gap: LogRead | None = None
        for node in self.list_replica_nodes(group, leader_first=True):
            try:
                result = await self._read_log(node, request)
            except grpc.aio.AioRpcError as error:
                self._unresponsive.add(node)
                failures.append(errors.from_rpc_error(error))
                continue
            except errors.MailraftError as error:
                self._unresponsive.add(node)
                failures.append(error)
                continue
            self._unresponsive.discard(node)
            if not result.gap:
                return result
            gap = result
        if gap is not None:
            return gap
        for failure in failures:
            if isinstance(failure, errors.DataLossError):
                raise failure
        raise failures[-1] if failures else errors.UnavailableError(f"shard {group} has no replica")

    async def _read_log(self, node: int, request: pb.ReadLogRequest) -> LogRead:
        result = LogRead()
        call = self._get_stub(node).ReadLog(request, timeout=READ_LOG_S_MAX)
        pause_s = 0.0
        while True:
            try:
                async with asyncio.timeout(READ_STEP_S_MAX + pause_s):
                    response = await call.read()
            except TimeoutError:
                call.cancel()
                raise errors.UnavailableError(f"node {node} does not respond") from None
            if not isinstance(response, pb.ReadLogResponse):
                break
            result.entries += response.entries
            if request.bytes_per_s:  # At a low rate, the node pauses for long after a large entry.
                pause_s = response.ByteSize() / request.bytes_per_s
            if response.complete:
                result.applied_index, result.time_ms = response.applied_index, response.time_ms
                result.gap = response.gap
                if response.HasField("last_slot"):
                    result.last_slot = response.last_slot
                reported = response.configuration_version
                result.configuration_version = self.resolve_version(request.group, node, reported)
                return result
        raise errors.UnavailableError(f"node {node} ended the log of shard {request.group} early")

    async def renew_store_token(
        self, request: pb.RenewStoreTokenRequest
    ) -> dict[int, pb.RenewStoreTokenResponse]:
        """Send a backup store's new token to all nodes, and return the responses by node."""
        return await self._call_all(lambda stub: stub.RenewStoreToken(request, timeout=TOKEN_S_MAX))

    async def record_backup(self) -> None:
        """Tell the nodes that a backup is complete. One that is down or too old is left out."""
        request = pb.RecordBackupRequest()
        await self._call_all(lambda stub: stub.RecordBackup(request, timeout=TOKEN_S_MAX))

    async def record_status(self, status: backup_status_pb2.BackupStatus) -> set[int]:
        """Send the status of the backup service to all nodes, and return those that stored it."""
        request = pb.RecordStatusRequest(status=status)
        responses = await self._call_all(
            lambda stub: stub.RecordStatus(request, timeout=TOKEN_S_MAX)
        )
        return set(responses)

    async def _call_all[T](self, call: Callable[[Stub], Awaitable[T]]) -> dict[int, T]:
        """Call all nodes, and return the responses of those that are up and support the call."""
        responses = {}

        async def send(node: int, stub: Stub) -> None:
            try:
                responses[node] = await call(stub)
            except grpc.aio.AioRpcError as error:
                if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                    self._unresponsive.add(node)
            else:
                self._unresponsive.discard(node)

        members = list_members(self.map)
        await asyncio.gather(*(send(each, self._get_stub(each)) for each in members))
        return responses

    def _get_shard(self, group: int) -> cluster_pb2.Shard:
        return next(each for each in (*self.map.shards, self.map.meta) if each.id == group)

    def get_channel(self, node: int) -> grpc.aio.Channel:
        """Return a node's channel. Raises UnavailableError if it has left the map meanwhile."""
        for each in self.map.nodes:
            if each.id == node:
                return self._channels.get(node, each.address)
        raise errors.UnavailableError(f"node {node} has left the cluster")

    def _get_stub(self, node: int) -> Stub:
        return backup_service_pb2_grpc.BackupServiceStub(self.get_channel(node))

    # ---- restoring

    async def check_restore_support(self) -> None:
        """Raise MailraftError unless every node supports the CreateRestored RPC."""
        request = pb.CreateRestoredRequest(validate_only=True)
        for node in list_members(self.map):
            try:
                await self._get_stub(node).CreateRestored(request, timeout=CREATE_S_MAX)
            except grpc.aio.AioRpcError as error:
                failure = errors.from_rpc_error(error)
                raise type(failure)(f"node {node} cannot restore accounts: {failure}") from error

    async def fetch_contents(self, account_id: str) -> list[pb.MessageContent] | None:
        """Return the hashes of an account's current messages, or None if the node is too old to
        report them.
        """

        async def send(node: int) -> list[pb.MessageContent] | None:
            stub = self._get_stub(node)
            group = find_shard(self.map, account_id)
            request = pb.ReadContentsRequest(group=group, account_id=account_id)
            messages: list[pb.MessageContent] = []
            try:
                async for response in stub.ReadContents(request, timeout=CONTENTS_S_MAX):
                    messages += response.messages
            except grpc.aio.AioRpcError as error:
                if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                    return None
                raise
            return messages

        return await self.call_with_retries(account_id, send)

    async def fetch_history(self, account_id: str, after_modseq: int) -> pb.AccountHistory | None:
        """Return the history of an account after a MODSEQ, or None from a node before 1.1.0."""

        async def send(node: int) -> pb.AccountHistory | None:
            request = pb.ReadHistoryRequest(
                group=find_shard(self.map, account_id),
                account_id=account_id,
                after_modseq=after_modseq,
            )
            history = pb.AccountHistory()
            try:
                async for each in self._get_stub(node).ReadHistory(request, timeout=CONTENTS_S_MAX):
                    history.MergeFrom(each.history)
            except grpc.aio.AioRpcError as error:
                if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                    return None
                raise
            return history

        return await self.call_with_retries(account_id, send)

    async def fetch_divergence_points(
        self, account_ids: Sequence[str]
    ) -> dict[str, Sequence[record_pb2.DivergencePointRecord]]:
        """Return the divergence points of each account. A node before 1.0.0 has none."""
        points: dict[str, Sequence[record_pb2.DivergencePointRecord]] = {}
        remaining = list(account_ids)

        async def send(node: int) -> None:
            group = find_shard(self.map, remaining[0])
            in_group = (each for each in remaining if find_shard(self.map, each) == group)
            names = list(islice(in_group, ACCOUNTS_PER_READ_MAX))
            request = pb.ReadDivergencePointsRequest(group=group, account_ids=names)
            stub = self._get_stub(node)
            try:
                response = await stub.ReadDivergencePoints(request, timeout=CONTENTS_S_MAX)
            except grpc.aio.AioRpcError as error:
                if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                    raise
                points.update(dict.fromkeys(names, ()))
            else:
                points.update(zip(names, (each.points for each in response.accounts), strict=True))

        while remaining:
            await self.call_with_retries(remaining[0], send)
            remaining = [each for each in remaining if each not in points]
        return points

    async def repair_bodies(
        self, node: int, request: pb.RepairBodiesRequest, timeout_s: float
    ) -> pb.RepairBodiesResponse:
        """Check and repair bodies on one node. Raises AioRpcError."""
        call = self._get_stub(node).RepairBodies(request, timeout=timeout_s)
        response: pb.RepairBodiesResponse = await call
        return response

    async def fetch_lost_bodies(self) -> dict[int, dict[int, set[Position]]]:
        """Return the bodies of which no node has a copy, by shard and by the reporting node.

        Nodes that are down or too old are left out.
        """
        request = audit_service_pb2.ListDamageRequest(list_bodies=True)
        lost: dict[int, dict[int, set[Position]]] = {}

        async def fetch(node: int) -> None:
            with suppress(grpc.aio.AioRpcError, errors.UnavailableError):
                stub = audit_service_pb2_grpc.AuditServiceStub(self.get_channel(node))
                response = await stub.ListDamage(request, timeout=LIST_DAMAGE_S_MAX)
                for shard in response.lost:
                    positions = {(each.index, each.ordinal) for each in shard.positions}
                    lost.setdefault(shard.group, {})[node] = positions

        await asyncio.gather(*map(fetch, list_members(self.map)))
        return lost

    async def replace_bodies(
        self, node: int, group: int, copies: Mapping[Position, bytes]
    ) -> set[Position]:
        """Store lost bodies on one node, and return the rejected ones. Raises MailraftError."""
        request = pb.ReplaceBodiesRequest(group=group)
        for (index, ordinal), stored in copies.items():
            request.copies.add(index=index, ordinal=ordinal, stored=stored)
        try:
            response = await self._get_stub(node).ReplaceBodies(request, timeout=REPLACE_S_MAX)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from error
        return {(each.index, each.ordinal) for each in response.rejected}

    async def create_restored(self, request: pb.CreateRestoredRequest) -> None:
        """Create a restored account on the shard's current leader. Raises MailraftError."""

        async def send(node: int) -> None:
            await self._get_stub(node).CreateRestored(request, timeout=CREATE_S_MAX)

        await self.call_with_retries(request.account_id, send)

    async def call_with_retries[T](
        self, route: int | str, send: Callable[[int], Awaitable[T]]
    ) -> T:
        """Send a request to each replica in turn until one succeeds, retrying during a leader
        election.

        `route` is a shard, or an account that is followed to its new shard after a split.
        """
        deadline_s = 0.0
        while True:
            group = find_shard(self.map, route) if isinstance(route, str) else route
            failure: errors.MailraftError = errors.NoLeaderError(f"shard {group}")
            for node in self.list_replica_nodes(group, leader_first=True):
                try:
                    return await send(node)
                except grpc.aio.AioRpcError as error:
                    rejection = errors.from_failed_attempt(error)
                    if not rejection.retryable:
                        raise rejection from error
                    # The leader's error names the cause, and that of a follower does not.
                    if isinstance(failure, errors.NoLeaderError | errors.NotLeaderError):
                        failure = rejection
            # The period begins with the first failure, which may follow a long call.
            deadline_s = deadline_s or time.monotonic() + RETRY_S_MAX
            if time.monotonic() > deadline_s:
                raise failure
            await asyncio.sleep(RETRY_DELAY_S)
            await self.refresh_map()

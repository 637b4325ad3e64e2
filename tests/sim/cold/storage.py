"""The bucket and the keys that all nodes of a simulation share, and the cold storage of a node."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final, cast
from unittest import mock

from prometheus_client import CollectorRegistry
from tests.sim.cold.faulty_bucket import FaultyBucket

from mailraft.internal.v1 import cold_storage_service_pb2, command_pb2
from mailraft.node.cold import pack_writer, recall
from mailraft.node.cold.access import ColdAccess, ColdOptions, OpenBucket
from mailraft.node.cold.claims import ClaimKeeper
from mailraft.node.cold.reader import ColdReader
from mailraft.node.cold.readiness import Readiness, get_probe_name, read_probe
from mailraft.node.cold.session import COMMAND_DEADLINE_S, ColdContext
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.cold.shard import ColdShard
from mailraft.node.common.interfaces import Configuration, GroupId
from mailraft.node.common.metrics import ColdMetrics
from mailraft.node.engine.store import NodeStore
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.housekeeper import Housekeeper
from mailraft.node.services.base import HandlerCall, to_error
from mailraft.node.services.reading import blobs
from mailraft.node.services.reading.local_summary import summarize_blob
from mailraft.objects.encryption import EncryptionKey, KeyRing
from mailraft.objects.s3 import Bucket
from mailraft.v1 import blob_pb2, cluster_pb2, common_pb2
from mailraft.wire import feature_levels

GROUP: Final = 1
HOUR_MS: Final = 3_600_000
UNDELETE_WINDOW_MS: Final = HOUR_MS
_METRICS = ColdMetrics(CollectorRegistry())


@contextmanager
def use_small_commands() -> Iterator[None]:
    """Make even a small pack need several commands, so that a fault can come between them."""
    with (
        mock.patch.object(pack_writer, "COMMAND_BODIES_MAX", 3),
        mock.patch.object(recall, "COMMAND_BODIES_MAX", 3),
    ):
        yield


class SimulatedColdStorage:
    """The bucket, the key files and the event counts of one history."""

    def __init__(self, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.bucket = FaultyBucket(Random(f"bucket {seed}"), self.counts)
        self.ids = Random(f"IDs {seed}")
        self.keys = KeyRing((EncryptionKey(self.ids.randbytes(32)),))
        # The key files of those nodes that have not received the newest key, by node number.
        self.outdated_keys: dict[int, KeyRing] = {}
        self.requester: ColdNode | None = None  # The node whose thread ran last.

    def rotate_key(self) -> None:
        self.keys = KeyRing((*self.keys.keys, EncryptionKey(self.ids.randbytes(32))))
        self.counts["key rotations"] += 1

    def get_keys(self, node: int) -> KeyRing:
        return self.outdated_keys.get(node, self.keys)


class SimulatedAccess(ColdAccess):
    """The access of one node to the simulated bucket."""

    def __init__(self, storage: SimulatedColdStorage, node: int) -> None:
        # A cache hides the bucket, so every second node has none.
        super().__init__(ColdOptions(storage.bucket.url, cache_bytes=node % 2 * (1 << 20)))
        self._storage, self._node = storage, node

    def open(self) -> OpenBucket:
        bucket = self._storage.bucket
        return OpenBucket(bucket, bucket, self._storage.get_keys(self._node))


class ColdNode(ABC):
    """The product's mover, collector, recall, reader and readiness check in one run of a node.

    It is also the node's NodeBackend, as far as the handlers for mail need one. A subclass
    supplies the time, the threads and the other nodes. Commands wait for at most `wait_s`.
    """

    meta = None

    def __init__(
        self, storage: SimulatedColdStorage, cluster_view: Any, store: NodeStore, wait_s: float
    ) -> None:
        self.storage, self.cluster, self.store, self.wait_s = storage, cluster_view, store, wait_s
        self.number: int = cluster_view.node
        self.node_name = f"n{self.number}"
        self.access = SimulatedAccess(storage, self.number)
        self.cold_reader = ColdReader(self.access, _METRICS, self.timer_s, self.run_in_thread)
        self._readiness = Readiness(cluster_view, self._ask_peer, self.timer_s, self.run_in_thread)
        self.context = ColdContext(
            cluster_id=cluster_view.cluster_id,
            settings=self.get_settings,
            open_bucket=self.access.open,
            stamp_ms=self.stamp_ms,
            now_s=self._get_backdated_s,
            body_reader=store.body_reader,
            summarize=summarize_blob,
            find_access_problem=self._find_access_problem,
            find_space_problem=self._find_space_problem,
            report_damage=self._report_damage,
            metrics=_METRICS,
            # The simulations check the rules that must hold even without claims.
            guard=ClaimKeeper(lambda: feature_levels.COLD_STORAGE),
            run_in_thread=self.run_in_thread,
            random_bytes=storage.ids.randbytes,
        )
        self.housekeeper = Housekeeper(
            lambda: [self.replica],
            now_s=self._get_backdated_s,
            stamp_ms=self.stamp_ms,
            settle=self.settle,
        )
        self._shard: ColdShard | None = None

    @property
    @abstractmethod
    def replica(self) -> Replica: ...

    @abstractmethod
    def get_settings(self) -> ColdSettings: ...

    @abstractmethod
    def get_members(self) -> Configuration: ...

    @abstractmethod
    def find_peer(self, number: int) -> ColdNode | None:
        """Return another node, or None if it would not respond to a call."""

    @abstractmethod
    def now_s(self) -> float:
        """Return the time on the clock that the replica uses for deadlines."""

    @abstractmethod
    def timer_s(self) -> float:
        """Return the time on the clock by which caches expire."""

    @abstractmethod
    def stamp_ms(self) -> int: ...

    @abstractmethod
    async def pause(self, function_name: str, *, is_done: bool) -> None:
        """Let other things happen before or after a function runs in a thread."""

    @property
    def shard(self) -> ColdShard:
        if self._shard is None or self._shard.replica is not self.replica:
            self._shard = ColdShard(self.context, self.replica)
        return self._shard

    async def run_in_thread(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        name = getattr(function, "__name__", "")
        await self.pause(name, is_done=False)
        self.storage.requester = self
        result = function(*arguments)
        await self.pause(name, is_done=True)
        return result

    async def fetch(
        self, account: str, message_id: str, consistency: common_pb2.Consistency.ValueType
    ) -> bytes:
        """Return a message as this node's GetBlob handler does, or raise its API error."""
        request = blob_pb2.GetBlobRequest(account_id=account, message_id=message_id)
        request.read_options.consistency = consistency
        call = HandlerCall(cast("Any", self), self.now_s() + self.wait_s)
        try:
            return (await blobs.GetBlob(request, call)).content.raw
        except Exception as error:
            raise to_error(error, "GetBlob") from error

    # ---- the NodeBackend interface ---------------------------------------------------------------

    def replica_for_account(self, _account_id: str) -> Replica:
        return self.replica

    def body(self, group: GroupId, index: int, ordinal: int) -> bytes | None:
        return self.store.body(group, index, ordinal)

    def policy(self) -> cluster_pb2.LevelPolicy:
        return cluster_pb2.LevelPolicy()

    def wall_ms(self) -> int:
        return self.stamp_ms()

    def settle(self, command: command_pb2.Command) -> None:
        command.undelete_window_ms = UNDELETE_WINDOW_MS

    def admit(self, replica: Replica, command: command_pb2.Command) -> None:  # noqa: B027
        """Admit every command, because the simulated disks never fill up."""

    # ---- the services of a ColdContext -----------------------------------------------------------

    def _get_backdated_s(self) -> float:
        """Return a time from which the product's deadlines are at most `wait_s` in the future."""
        return self.now_s() + self.wait_s - COMMAND_DEADLINE_S

    async def _ask_peer(self, number: int) -> cold_storage_service_pb2.ReadProbeResponse:
        peer = self.find_peer(number)
        if peer is None:
            return cold_storage_service_pb2.ReadProbeResponse(error="it does not respond")
        opened, name = peer.access.open(), get_probe_name(self.cluster.cluster_id, self.number)
        response: cold_storage_service_pb2.ReadProbeResponse = await self.run_in_thread(
            partial(read_probe, opened.bucket, opened.keys, name)
        )
        return response

    async def _find_access_problem(self, _group: GroupId, bucket: Bucket, keys: KeyRing) -> str:
        problem = await self._readiness.find_problem(self.get_members(), bucket, keys)
        self.storage.counts["moves that waited for a node's key"] += "lacks the key" in problem
        return problem

    async def _find_space_problem(self, _group: GroupId, _size_bytes: int) -> str:
        return ""

    def _report_damage(self, _group: GroupId, position: tuple[int, int]) -> None:
        raise AssertionError(f"{self.node_name} reports the intact body {position} as damaged")

"""A history in which old bodies move to a faulty bucket."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

from tests.sim.cold.monitor import PackMonitor, describe, read_positions
from tests.sim.cold.storage import HOUR_MS, SimulatedColdStorage
from tests.sim.disasters.account_model import AccountModel, LiveShard, read_shard_clock
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.cold_cluster import ColdCluster, SuspendableColdNode, get_cold
from tests.sim.disasters.history import DisasterHistory, GuaranteeViolation, ViolationKind
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.timeline import ShardMoment

from mailraft.cluster.backup.restoring.cold_messages import ColdMoveError
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.internal.v1 import command_pb2
from mailraft.node.cold import pack
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.v1 import common_pb2
from mailraft.wire import errors, tokens

LINEARIZABLE = common_pb2.CONSISTENCY_LINEARIZABLE


class ColdHistory(DisasterHistory):
    """The state on which the steps in cold_steps.py operate, in addition to those in steps.py."""

    cluster: ColdCluster

    def __init__(self, directory: Path, seed: int, *, witness: bool = False) -> None:
        super().__init__(directory, seed, witness=witness)
        self.storage = SimulatedColdStorage(seed)
        self.bucket, self.counts.cold = self.storage.bucket, self.storage.counts
        self.bucket.on_delete = self._on_delete
        rng = Random(f"settings {seed}")
        self.bucket.fault_rate = rng.choice((0.0, 0.03, 0.1))
        self.initial_settings = ColdSettings(
            after_ms=rng.choice((1, 60_000, HOUR_MS)),
            grace_ms=rng.choice((1, 24)) * HOUR_MS,
            repack_after_ms=rng.choice((1, 24)) * HOUR_MS,
            pack_bytes=rng.choice((150, 300, 4096)),
            pack_wait_ms=rng.choice((1, HOUR_MS)),
        )
        self.backups.cold_pack_bytes = rng.choice((0, self.initial_settings.pack_bytes))
        # The intact content of each object that was deleted or damaged.
        self.former_objects: dict[str, bytes] = {}
        self.damaged: set[str] = set()
        # The objects that a history deleted before a forced recovery had abandoned and fenced it.
        self.deleted_by_lost_history: set[str] = set()
        self.lost_monitors: list[PackMonitor] = []
        # The nodes that a forced recovery has left out, if they still run.
        self.old_majority: ColdCluster | None = None
        self.fenced_packs: set[str] | None = None  # The old majority must not delete these.

    def create_cluster(self, name: str, rng: Random, **options: Any) -> ColdCluster:
        return ColdCluster(
            name,
            self.directory,
            self.clock,
            rng,
            storage=self.storage,
            settings=self.initial_settings,
            **options,
        )

    # ---- checks of entries and requests ----------------------------------------------------------

    def _applied(self, node: SimulatedNode, entry: Entry) -> None:
        if entry.kind is not EntryKind.COMMAND or entry.index <= self.timeline.now.index:
            return
        commands = command_pb2.CommandBatch.FromString(entry.payload).commands
        if not all(each.HasField("cold") for each in commands):
            super()._applied(node, entry)
            return
        # Reading the accounts is slow, and the next other entry would reveal a change to them.
        clock_ms = read_shard_clock(node.replica.view)
        accounts = self.timeline.now.accounts
        self.timeline.add(ShardMoment(entry.index, clock_ms, accounts, entry.term))

    def _on_delete(self, name: str) -> None:
        requester = self.storage.requester
        assert isinstance(requester, SuspendableColdNode)
        requester.owner.monitor.on_delete(name, self.clock.latest_ms)
        if requester.owner is self.old_majority:
            if name in (self.fenced_packs or ()):
                description = f"the old majority deletes {describe(name)} despite the recovery"
                raise GuaranteeViolation(ViolationKind.UNSAFE_DELETION, description)
            self.deleted_by_lost_history.add(name)
        if name in self.bucket.objects:
            self.former_objects.setdefault(name, self.bucket.objects[name])

    async def recover(self) -> None:
        lost, deleted = self.cluster.monitor, self.former_objects.keys() - self.damaged
        await super().recover()
        self.lost_monitors.append(lost)
        self.deleted_by_lost_history |= deleted
        self.counts.cold["forced recoveries with cold bodies"] += bool(lost.locations)

    def list_lost_packs(self) -> set[str]:
        """Return the needed objects that are missing or damaged, each for a permitted reason."""
        lost = self.cluster.monitor.needed - (self.bucket.objects.keys() - self.damaged)
        for name in sorted(lost - self.damaged - self.deleted_by_lost_history):
            raise GuaranteeViolation(ViolationKind.LOST, f"{describe(name)} is missing", 1)
        return lost

    def check_loss_is_permitted(self, position: Position, name: str) -> None:
        """Check a body that the product could not find again in the bucket."""
        unneeded = self.bucket.objects.keys() - self.cluster.monitor.needed
        if any(position in read_positions(self.storage, each) for each in unneeded):
            description = f"body {position} is not salvaged, although the bucket has a copy"
            raise GuaranteeViolation(ViolationKind.UNREADABLE, description)
        if any(position in each.deleted for each in self.lost_monitors):
            self.counts.cold["bodies that only a lost history had deleted"] += 1
        elif any(position in each.recalled for each in self.lost_monitors):
            self.counts.cold["bodies that only a lost history had recalled"] += 1
        else:
            description = f"no copy remains of body {position}, which was in {describe(name)}"
            raise GuaranteeViolation(ViolationKind.LOST, description, 1)

    # ---- reads and backups -----------------------------------------------------------------------

    @contextmanager
    def tolerate_bucket_faults(self) -> Iterator[None]:
        faults = self.bucket.faults
        try:
            yield
        except (errors.UnavailableError, errors.DataLossError):
            if self.bucket.faults == faults and not self.list_lost_packs():
                raise
            self.counts.cold["backups that the bucket prevented"] += 1
            self.log("a backup fails, because it cannot read the cold bodies")

    async def restore_all(self, new: SimulatedCluster, fail_at_call: int) -> bool:
        assert isinstance(new, ColdCluster)
        bucket, faults, cold_before = self.bucket, self.bucket.faults, len(new.monitor.locations)
        try:
            has_ended = await super().restore_all(new, fail_at_call)
        except ColdMoveError:
            if bucket.faults == faults:
                raise
            self.log("the bucket interrupts the restore, which is repeated")
            self.clock.advance_ms(60_000)  # A node remembers a failed check for a few seconds.
            with mock.patch.multiple(bucket, fault_rate=0.0, is_down=False):
                has_ended = await super().restore_all(new, 0)
        moved = len(new.monitor.locations) - cold_before
        self.counts.cold["bodies restored into new packs"] += moved
        return has_ended

    async def fetch(self, node: SimulatedNode, account: str, number: int) -> None:
        """Read a message through a node's handler, and check the bytes or the error."""
        message = self.account_readings[account].messages[number]
        locations, counts = self.cluster.monitor.locations, self.counts.cold
        position = self.account_readings[account].bodies[number]
        name = locations.get(position)
        faults, where = self.bucket.faults, f"message {number} on n{node.number}"
        try:
            raw = await get_cold(node).fetch(
                account, tokens.format_message_id(message), LINEARIZABLE
            )
        except errors.MailraftError as error:
            if isinstance(error, errors.BlobCorruptError):
                is_permitted = self.bucket.faults > faults or name in self.list_lost_packs()
            elif isinstance(error, errors.ColdStorageUnavailableError):
                is_permitted = name is not None and (self.bucket.faults > 0)
            else:
                is_cut_off = node.number in self.cluster.unreachable or not node.is_voting
                is_permitted = isinstance(error, errors.UnavailableError) and (
                    is_cut_off or not self.cluster.serves
                )
            if not is_permitted:
                raise GuaranteeViolation(ViolationKind.UNREADABLE, f"{where}: {error!r}") from None
            counts["reads that failed with the cause"] += 1
            return
        if raw != self.message_factory.get_raw(number):
            raise GuaranteeViolation(ViolationKind.LOST, f"{where} has the wrong content", 1)
        is_local = node.store.body(GROUP, *position) is not None
        counts["reads of local bodies" if is_local else "reads of cold bodies"] += 1

    def read_all_accounts(self, shard: LiveShard | RestoredShard) -> dict[str, AccountModel]:
        if isinstance(shard, LiveShard):
            shard = _ShardWithBucket(shard, self.storage)
        return super().read_all_accounts(shard)


class _ShardWithBucket(LiveShard):
    """Reads cold bodies by the tables of their packs, independently of the product's reader."""

    def __init__(self, shard: LiveShard, storage: SimulatedColdStorage) -> None:
        super().__init__(shard._store, GROUP)
        self._storage = storage

    def body(self, index: int, ordinal: int) -> bytes | None:
        location = rows.read_body(self.view, index, ordinal)
        if location is None:
            return super().body(index, ordinal)
        record = rows.read_pack(self.view, location.pack)
        if record is None or not read_positions(self._storage, record.name):
            return None
        data = self._storage.bucket.objects[record.name]
        content = pack.open_pack(self._storage.keys, record.name, data)
        return next((stored for e, stored in content if e[:2] == (index, ordinal)), None)

"""A seeded model of shards that split, repack and delete in one bucket, on bare state machines."""

from __future__ import annotations

import copy
from contextlib import suppress
from random import Random

from tests.unit.node.cold.test_claims import Leader

import mailbox_driver as d
from cold_audit import audit_cold_storage
from mailraft.internal.v1 import cold_pb2, command_pb2, split_pb2
from mailraft.node.cold import claims, inherited, objects
from mailraft.node.cold.fence import FencedError
from mailraft.node.cold.session import ColdStepError
from mailraft.node.cold.shard import ColdShard
from mailraft.node.common.interfaces import Proposal, View
from mailraft.node.mailstore import renumber
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.splits.commands import build_child_row
from mailraft.objects.s3 import BucketError, BucketUnavailableError
from mailraft.v1 import common_pb2
from mailraft.wire.slots import SLOTS, compute_slot
from splitting import choose_names

PART = SLOTS // 4
ACCOUNTS = [n for at in range(0, SLOTS, PART) for n in choose_names(2, range(at, at + PART))]


class Side(Leader):
    """The leader of a shard that can be split."""

    def __init__(self, source: Side | None = None) -> None:
        super().__init__(source)
        self.children: dict[int, int] = {}  # The children that the cluster map records.
        self.context.list_children = lambda _: self.children
        self.keeper.response_wait_s = 0.0
        self.work = ColdShard(self.context, self.replica)
        self.collector = self.work._collector
        if source is not None:
            self.bodies, self.positions = dict(source.bodies), list(source.positions)
            self.before_request = source.before_request
            self.context.random_bytes = source.context.random_bytes

    @property
    def slots(self) -> range:
        return ownership.read_slots(self.view)

    def change_split(self, **step: object) -> None:
        child = ownership.read_split(self.view).child + ("commit" in step)
        split = split_pb2.SplitCommand(child=child, **step)
        self.mail.propose(Proposal(command_pb2.Command(time_ms=self.mail.now_ms, split=split)))

    def split(self, slot: int) -> Side:
        """Commit a split, and return the child."""
        self.children[slot] = slot
        self.change_split(commit={"recorded_split_slot": slot})
        return self.fork()

    def fork(self) -> Side:
        child, record = Side(self), ownership.read_split(self.view)
        for view in child.mail.views:
            view.apply([build_child_row(record, record.split_slot, record.retained_last_slot)])
        return child

    def end_history(self) -> None:
        effects = renumber.compute_effects(self.view, 1 << 40)
        for view in self.mail.views:
            view.apply(effects)

    def add_mail(self, account: str) -> None:
        self.mail.run(d.CreateAccount(account), d.Append(account, (d.MessageToAppend(b"mail"),)))
        self.bodies |= self.mail.compressed_bodies
        self.positions = list(self.bodies)

    async def run_round(self, wait_ms: int = d.DAY_MS) -> None:
        """Do the work that is due after some time, except for moving and repacking."""
        self.now_s += claims.CHECK_INTERVAL_S
        self.mail.set_clock(self.mail.now_ms + wait_ms)
        self.mail.run_maintenance()
        await self.keeper.check_all(self.context, [self.replica])
        for operation, work in self.work._list_work(self):
            if operation == "delete":
                await work(self)

    def repack(self) -> None:
        for pack_id in self.collector.take_repack_candidates():
            if members := list(rows.scan_pack_members(self.view, pack_id)):
                self.move(*map(self.positions.index, members))


class SplitHistory:
    """One random history. A violation raises AssertionError."""

    def __init__(self, seed: int) -> None:
        self.rng, first = Random(seed), Side()
        first.before_request, first.context.random_bytes = self._on_request, self.rng.randbytes
        self.sides, self.objects = [first], first.objects
        self.failure_rate, self.has_disasters = 0.03, bool(seed % 2)
        self.lagging: dict[Side, View] = {}  # The state of a voter that is down.
        self.young: dict[Side, Side] = {}  # The child of each parent that has not finished.
        self.uploads: list[tuple[Side, str, cold_pb2.ColdCommand]] = []
        for account in ACCOUNTS:
            first.add_mail(account)
        first.move(0, 12, 19)

    async def run(self) -> None:
        steps = [self._change_mail, self._upload, self._resume_upload, self._split, self._lag]
        steps += [self._finish, *([self._force] if self.has_disasters else [])]
        for _ in range(80):
            side = self.rng.choice(self.sides)
            with suppress(BucketError):
                if not inherited.lacks_commit(side):
                    self.rng.choice(steps)(side)
                elif self.rng.random() < 0.5:
                    side.split(min(side.children))
            await self._work(self.rng.choice(self.sides), d.DAY_MS)
        await self._converge()

    async def _work(self, side: Side, wait_ms: int) -> None:
        try:
            await side.run_round(wait_ms)
            side.repack()
            if self.has_disasters:  # A forced recovery leaves unknown packs to the operator.
                await objects.delete(side, await objects.find_unknown_packs(side), "swept")
        except FencedError as error:
            raise AssertionError("a shard is fenced by another side") from error
        except BucketUnavailableError, ColdStepError, claims.SharedPacksError:
            pass
        assert not side.is_shared, "a shard takes another side for a copy of the cluster"
        for view in (*(each.view for each in self.sides), *self.lagging.values()):
            needed = {pack.name for _, pack in rows.scan_packs(view) if pack.live_bodies}
            assert needed <= self.objects.keys(), "a pack was deleted while a replica needs it"
            slots = ownership.read_slots(view)
            assert all(names.overlaps(e, slots) for e in needed), "a needed pack is unprotected"

    async def _converge(self) -> None:
        self.failure_rate = 0.0
        self.lagging.clear()
        self.objects |= {name: b"pack" for _, name, _ in self.uploads}
        for side in self.sides:
            side.level_met = common_pb2.LEVEL_MET_YES
            if inherited.lacks_commit(side):
                side.split(min(side.children))
            side.change_split(finish=True)
        for side in sorted(self.sides, key=lambda each: each.slots.start) * 8:
            await self._work(side, 31 * d.DAY_MS)
        packs = [pack for side in self.sides for _, pack in rows.scan_packs(side.view)]
        assert all(0 < each.live_bytes == each.content_bytes for each in packs), "garbage remains"
        stored = [
            name for name in self.objects if "/claims/" not in name and "/fences/" not in name
        ]
        garbage = set(stored).difference(each.name for each in packs)
        assert not garbage, f"garbage remains: {min(garbage)}"
        for side in self.sides:
            audit_cold_storage(side.view)

    def _on_request(self, request: str) -> None:
        if self.rng.random() < self.failure_rate:
            raise BucketUnavailableError(request)

    def _change_mail(self, side: Side) -> None:
        account = self.rng.choice([each for each in ACCOUNTS if compute_slot(each) in side.slots])
        if self.rng.random() < 0.3:
            side.mail.run(d.DeleteAccount(account, force=True))
        else:
            side.add_mail(account)

    def _upload(self, side: Side) -> None:
        """Move or repack some bodies. The leader may be suspended before its upload."""
        pack_id, name = side.register()
        numbers = self.rng.sample(range(10, len(side.positions)), self.rng.randint(1, 4))
        command = side.describe(pack_id, *numbers)
        if self.rng.random() < 0.4:
            del self.objects[name]
            self.uploads.append((side, name, command))
        else:
            side.commit(command)

    def _resume_upload(self, _: Side) -> None:
        if self.uploads:
            side, name, command = self.uploads.pop()
            self.objects[name] = b"pack"
            side.commit(command)

    def _split(self, side: Side) -> None:
        is_busy = ownership.read_split(side.view).phase or side in self.young.values()
        if len(side.slots) == PART or is_busy or side in self.lagging:
            return
        before = copy.deepcopy(side.mail)
        self.young[side] = side.split(self.rng.choice(side.slots[PART::PART]))
        self.sides.append(self.young[side])
        if self.has_disasters and self.rng.random() < 0.5:  # A forced recovery loses the commit.
            side.mail = before
            side.end_history()

    def _finish(self, side: Side) -> None:
        self.young.pop(side, None)
        side.change_split(finish=True)

    def _lag(self, side: Side) -> None:
        if self.lagging.pop(side, None):
            side.level_met = common_pb2.LEVEL_MET_YES
        elif self.rng.random() < 0.3:
            side.level_met, self.lagging[side] = common_pb2.LEVEL_MET_NO, side.view.pin()

    def _force(self, side: Side) -> None:
        """Recover a shard from its own state, or its child from the rows that it retains."""
        if child := self.young.get(side):
            with suppress(ColdStepError):
                self._upload(side)
            recovered = self.sides[self.sides.index(child)] = side.fork()
            recovered.end_history()
            lost = rows.read_shard(child.view)
            if lost.history not in rows.read_shard(recovered.view).earlier_histories:
                # Two recoveries of a shard stop each other until the operator removes a marker.
                self.objects.pop(names.fence_name(lost, lost.history, child.slots), None)
            self._finish(side)
            self.lagging.pop(child, None)
        elif side not in self.young.values():
            side.end_history()


def list_releases(side: Side) -> list[str]:
    """Return the markers of all releases in the bucket."""
    return [name for name in side.objects if names.parse_release_name(name)]

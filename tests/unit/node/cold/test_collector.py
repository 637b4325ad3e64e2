"""Tests of the deletion of packs, the sweep and the fence, on a bare state machine."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

import mailbox_driver as d
from apply_driver import ApplyDriver
from cold_audit import audit_cold_storage
from mailraft.internal.v1 import cold_pb2, command_pb2, split_pb2
from mailraft.node.cold import collector, objects
from mailraft.node.cold.access import OpenBucket
from mailraft.node.cold.claims import ClaimKeeper
from mailraft.node.cold.collector import PackCollector
from mailraft.node.cold.fence import FencedError
from mailraft.node.cold.session import ColdStepError
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.common.interfaces import Proposal
from mailraft.node.common.metrics import ColdMetrics
from mailraft.node.mailstore import renumber
from mailraft.node.mailstore.cold import names, rows
from mailraft.objects.encryption import EncryptionKey, KeyRing
from mailraft.objects.s3 import BucketUnavailableError
from mailraft.v1 import common_pb2
from mailraft.wire import feature_levels
from memory_bucket import MemoryBucket

KEYS = KeyRing((EncryptionKey.generate(),))
DAY_MS = d.DAY_MS


class FakeSession:
    """The leader of a shard with twelve bodies of equal size, in the role of a LeaderSession."""

    group = 1

    def __init__(self, bucket_objects: dict[str, bytes] | None = None) -> None:
        self.mail, self.settings, self.keys = ApplyDriver(), ColdSettings(), KEYS
        self.objects = {} if bucket_objects is None else bucket_objects
        self.requests: list[str] = []
        self.before_request: Callable[[str], None] = self.requests.append
        self.before_read: Callable[[], None] = lambda: None
        self.collector = PackCollector()
        self.level_met = common_pb2.LEVEL_MET_YES  # Whether all full replicas are up to date.
        self.replica = SimpleNamespace(
            read=self._read,
            applied_index=1,
            check_contact=lambda _: None,
            wait_durable=self._wait_durable,
        )
        self.context = SimpleNamespace(
            stamp_ms=lambda: self.mail.now_ms,
            now_s=lambda: 0.0,
            run_in_thread=self._run,
            random_bytes=os.urandom,
            list_children=lambda _: {},
            guard=ClaimKeeper(lambda: feature_levels.COLD_STORAGE),
            metrics=ColdMetrics(CollectorRegistry()),
        )
        self.mail.run(d.CreateAccount("al"))
        self.mail.run(d.Append("al", (d.MessageToAppend(b"mail"),) * 12))
        self.bodies = dict(self.mail.compressed_bodies)
        self.positions = list(self.bodies)

    @property
    def view(self) -> Any:
        return self.mail.view

    async def _run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)

    async def _read(self, _consistency: int, *, deadline_s: float) -> None:
        self.before_read()

    async def _wait_durable(self, _index: int, _requirement: Any, *, deadline_s: float) -> int:
        return self.level_met

    async def open_bucket(self) -> OpenBucket:
        bucket = MemoryBucket(self.objects, self.before_request)
        return OpenBucket(bucket, bucket, self.keys)

    async def propose(self, action: cold_pb2.ColdCommand) -> cold_pb2.ColdOutcome:
        return self.commit(action)

    def commit(self, action: cold_pb2.ColdCommand, *bodies: bytes) -> cold_pb2.ColdOutcome:
        command = command_pb2.Command(time_ms=self.mail.now_ms, cold=action)
        (reply,) = self.mail.propose(Proposal(command, bodies))
        if reply.HasField("refusal"):
            raise ColdStepError(reply.refusal.message)
        return reply.cold

    def register(self) -> tuple[bytes, str]:
        """Register and upload a pack, and return its ID and name."""
        register = cold_pb2.RegisterPack(
            pack=self.context.random_bytes(16), prefix=names.shard_prefix("c1", 1)
        )
        name = self.commit(cold_pb2.ColdCommand(register_pack=register)).name
        self.objects[name] = b"pack"
        return register.pack, name

    def describe(self, pack_id: bytes, *numbers: int, seal: bool = True) -> cold_pb2.ColdCommand:
        """Return the command that moves or repacks the bodies with the given numbers."""
        header = self.keys.encrypt("", b"")
        move = cold_pb2.MoveBodies(
            pack=pack_id, size_bytes=999, encryption_header=header, seal=seal
        )
        for index, ordinal in (self.positions[number] for number in numbers):
            current = rows.read_body(self.view, index, ordinal)
            body = move.bodies.add(index=index, ordinal=ordinal, offset_bytes=move.content_bytes)
            body.length_bytes = len(self.bodies[index, ordinal])
            body.source_pack = b"" if current is None else current.pack
            move.content_bytes += body.length_bytes
        return cold_pb2.ColdCommand(move_bodies=move)

    def move(self, *numbers: int) -> str:
        pack_id, name = self.register()
        self.commit(self.describe(pack_id, *numbers))
        return name

    def force(self) -> FakeSession:
        """Return a copy of this shard after a forced recovery. Both use the same bucket."""
        forced = FakeSession(self.objects)
        forced.mail = copy.deepcopy(self.mail)
        effects = renumber.compute_effects(forced.view, 1 << 40)
        for view in forced.mail.views:
            view.apply(effects)
        return forced

    async def collect_after(self, wait_ms: int) -> None:
        self.mail.set_clock(self.mail.now_ms + wait_ms)
        while await self.collector.step(self):
            pass

    def list_records(self) -> set[str]:
        return {pack.name for _, pack in rows.scan_packs(self.view)}

    def list_objects(self) -> set[str]:
        return {name for name in self.objects if names.parse_pack_name(name)}

    def take_candidates(self) -> set[str]:
        candidates = self.collector.take_repack_candidates()
        return {rows.read_pack(self.view, pack_id).name for pack_id in candidates}


@pytest.fixture
def shard() -> FakeSession:
    """The leader of a shard whose bodies are all local."""
    return FakeSession()


async def test_an_idle_shard_sends_no_request(shard: FakeSession) -> None:
    """Without dead or abandoned packs, the collector neither uses the bucket nor the log."""
    await shard.collect_after(DAY_MS)
    shard.move(0)
    entries = len(shard.mail.entries)
    await shard.collect_after(400 * DAY_MS)
    assert (shard.requests, len(shard.mail.entries)) == ([], entries)


async def test_a_dead_pack_is_deleted_after_the_grace_period(shard: FakeSession) -> None:
    """The grace period counts from the death of a pack, and packs with bodies are never deleted."""
    old, kept = shard.move(0, 1), shard.move(2)
    await shard.collect_after(9 * DAY_MS)
    new = shard.move(0, 1)
    await shard.collect_after(DAY_MS - 1)
    assert shard.list_objects() == {old, kept, new}
    await shard.collect_after(collector.PASS_INTERVAL_MS)
    assert shard.list_objects() == shard.list_records() == {kept, new}
    shard.mail.audit()


async def test_a_clock_jump_does_not_end_the_grace_period(shard: FakeSession) -> None:
    """A dead pack outlasts a date that jumps by a year."""
    packs = {shard.move(0), shard.move(0)}
    shard.mail.propose(Proposal(command_pb2.Command(adjust_clock={})))
    await shard.collect_after(365 * DAY_MS)
    assert shard.list_objects() == packs


async def test_a_deletion_waits_for_all_full_replicas(shard: FakeSession) -> None:
    """A replica that does not know of a pack's death would need it after a forced recovery."""
    old, new = shard.move(0), shard.move(0)
    shard.level_met = common_pb2.LEVEL_MET_NO
    with pytest.raises(ColdStepError, match="is down or lags"):
        await shard.collect_after(DAY_MS)
    assert shard.list_objects() == shard.list_records() == {old, new}
    shard.level_met = common_pb2.LEVEL_MET_YES
    await shard.collect_after(collector.PASS_INTERVAL_MS)
    assert shard.list_objects() == {new}


async def test_a_failed_deletion_keeps_the_record_and_is_repeated(
    shard: FakeSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pack that cannot be deleted is reported, and does not block the packs after it."""
    monkeypatch.setattr(collector, "PACKS_PER_STEP", 1)
    stuck = min(shard.move(number) for number in range(3))
    new = shard.move(0, 1, 2)

    def fail(request: str) -> None:
        if request == f"delete {stuck}":
            raise BucketUnavailableError("timed out")

    shard.before_request = fail
    with pytest.raises(BucketUnavailableError):
        await shard.collect_after(DAY_MS)
    await shard.collect_after(0)
    assert shard.list_objects() == shard.list_records() == {stuck, new}
    assert shard.collector.problem == "timed out"
    shard.before_request = lambda _: None
    await shard.collect_after(collector.PASS_INTERVAL_MS)
    assert shard.list_objects() == shard.list_records() == {new}
    assert not shard.collector.problem


@pytest.mark.parametrize("remedy", ["next pass", "another leader"])
async def test_a_problem_ends_when_the_pack_is_deleted(shard: FakeSession, remedy: str) -> None:
    """The report depends neither on younger dead packs nor on who has deleted the pack."""
    shard.move(0)
    shard.move(0)
    shard.before_request = Mock(side_effect=BucketUnavailableError("timed out"))
    with pytest.raises(BucketUnavailableError):
        await shard.collect_after(DAY_MS)
    shard.before_request = shard.requests.append
    if remedy == "next pass":
        shard.move(0)
        await shard.collect_after(collector.PASS_INTERVAL_MS)
    else:
        await PackCollector().step(shard)
        await shard.collect_after(0)
    assert not shard.collector.problem


async def test_a_late_upload_is_swept(shard: FakeSession) -> None:
    """A deposed leader can neither use its abandoned pack nor leave it in the bucket."""
    pack_id, name = shard.register()
    await shard.collect_after(collector.OPEN_MS_MAX - 1)
    assert rows.read_pack(shard.view, pack_id).state == cold_pb2.PACK_STATE_OPEN
    await shard.collect_after(collector.PASS_INTERVAL_MS)
    await shard.collect_after(DAY_MS)
    assert shard.list_objects() == shard.list_records() == set()
    shard.objects[name] = b"late"
    with pytest.raises(ColdStepError, match="is not open"):
        shard.commit(shard.describe(pack_id, 0))
    with pytest.raises(ColdStepError, match="was registered before"):
        shard.commit(
            cold_pb2.ColdCommand(register_pack=cold_pb2.RegisterPack(pack=pack_id, prefix="c1"))
        )
    await shard.collect_after(DAY_MS)
    assert not shard.objects


async def test_a_rolled_back_shard_keeps_unknown_packs(shard: FakeSession) -> None:
    """A shard that was restored from disk snapshots does not sweep the packs that it has lost."""
    shard.register()
    await shard.collect_after(DAY_MS)
    await shard.collect_after(DAY_MS)
    snapshot = copy.deepcopy(shard.mail)
    unknown = shard.move(0)
    shard.mail = snapshot
    await shard.collect_after(DAY_MS)
    assert shard.requests[-1].startswith("list ")
    assert shard.list_objects() == {unknown}
    assert await objects.find_unknown_packs(shard) == [unknown]


async def test_a_stale_view_does_not_make_a_pack_unknown(shard: FakeSession) -> None:
    """The search for unknown packs uses a view that is newer than its listing."""
    shard.move(0)
    stale = copy.deepcopy(shard.mail)
    shard.move(1)
    current, shard.mail = shard.mail, stale

    def catch_up() -> None:
        assert shard.requests, "the bucket must be listed first"
        shard.mail = current

    shard.before_read = catch_up
    assert await objects.find_unknown_packs(shard) == []


async def test_packs_are_selected_for_repacking(shard: FakeSession) -> None:
    """Deleted mail causes a repack within the delay, and an old key causes one at once."""
    mostly_dead, mostly_live, intact = shard.move(0, 1), shard.move(2, 3, 4), shard.move(5)
    shard.mail.run(d.Expunge("al", d.Selector(("1", "3"))))
    for wait_ms in (8 * DAY_MS, DAY_MS):
        await shard.collect_after(wait_ms)
        shard.mail.run_maintenance()
    assert not shard.take_candidates()
    await shard.collect_after(DAY_MS)
    assert shard.take_candidates() == {mostly_dead}
    await shard.collect_after(28 * DAY_MS)
    assert shard.take_candidates() == {mostly_dead}
    await shard.collect_after(DAY_MS)
    assert shard.take_candidates() == {mostly_dead, mostly_live}
    shard.keys = KeyRing((*KEYS.keys, EncryptionKey.generate()))
    shard.move(6)
    await shard.collect_after(-60_000)  # A clock that is set back does not postpone the pass.
    assert shard.take_candidates() == {mostly_dead, mostly_live, intact}


@pytest.mark.parametrize(
    ("fields", "is_split", "due_ms"),
    [
        ({"live_bytes": 51, "garbage_ms": 1_000}, False, 1_000 + 3_000),
        ({"live_bytes": 50, "garbage_ms": 1_000}, False, 1_000 + 100),
        ({"live_bytes": 100}, True, 2_000 + 100),
        ({"live_bytes": 100}, False, None),
        ({"live_bytes": 100, "encryption_header": b"unknown"}, False, None),
        ({"state": cold_pb2.PACK_STATE_DEAD, "garbage_ms": 1_000}, True, None),
    ],
    ids=["garbage", "half garbage", "inherited", "intact", "unreadable", "dead"],
)
def test_a_repack_is_due_after_its_exact_delay(
    shard: FakeSession, monkeypatch: pytest.MonkeyPatch, fields: dict, is_split: bool, due_ms: int
) -> None:
    """The delay bounds how long deleted mail, or that of another shard, stays in a pack."""
    shard.move(0)
    [(_, pack)] = rows.scan_packs(shard.view)
    pack.MergeFrom(cold_pb2.PackRecord(content_bytes=100, **fields))
    monkeypatch.setattr(names, "is_inherited", lambda _, slots: slots == range(4, 8))
    split = split_pb2.SplitRecord(first_slot=4, last_slot=7 if is_split else 8, split_time_ms=2_000)
    settings = replace(shard.settings, repack_after_ms=3_000)

    def is_due(now_ms: int) -> bool:
        return collector.needs_repack(pack, settings, KEYS.current.id, now_ms, split)

    if due_ms is None:
        assert not is_due(DAY_MS)
    else:
        assert (is_due(due_ms - 1), is_due(due_ms)) == (False, True)


async def test_passes_and_their_candidates_are_limited(
    shard: FakeSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pass reads every pack of the shard, so the next one begins only after its interval."""
    monkeypatch.setattr(collector, "CANDIDATES_MAX", 2)
    for number in range(3):
        shard.move(number)
    shard.keys = KeyRing((*KEYS.keys, EncryptionKey.generate()))
    for wait_ms, count in ((0, 2), (0, 0), (collector.PASS_INTERVAL_MS - 1, 0), (1, 2)):
        await shard.collect_after(wait_ms)
        assert len(shard.take_candidates()) == count


async def test_the_bucket_is_listed_once_per_sweep_interval(shard: FakeSession) -> None:
    """A pack is sealed at the exact age, and its row makes the shard sweep from then on."""
    pack_id, _ = shard.register()
    await shard.collect_after(collector.OPEN_MS_MAX)
    assert rows.read_pack(shard.view, pack_id).state == cold_pb2.PACK_STATE_DEAD
    await shard.collect_after(DAY_MS)
    await shard.collect_after(DAY_MS)
    for wait_ms, is_swept in ((collector.SWEEP_INTERVAL_MS - 1, False), (1, True)):
        shard.requests.clear()
        await shard.collect_after(wait_ms)
        assert bool(shard.requests) is is_swept


async def test_the_lost_history_is_fenced(shard: FakeSession) -> None:
    """After a forced recovery, only the recovered shard deletes packs, and only those it knows."""
    shared = shard.move(0)
    forced = shard.force()
    await forced.collect_after(0)
    forced.requests.clear()
    await forced.collect_after(0)
    assert not forced.requests, "the marker is written only once"
    unknown = shard.move(0)
    with pytest.raises(FencedError, match="unsafe recover"):
        await shard.collect_after(DAY_MS)
    assert shard.list_objects() == {shared, unknown}
    new = forced.move(0)
    assert new.rpartition("/")[0] != shared.rpartition("/")[0]
    await forced.collect_after(DAY_MS)
    assert forced.list_objects() == {unknown, new}

    again = forced.force().force()
    newest = again.move(0)
    await again.collect_after(DAY_MS)
    assert again.list_objects() == {unknown, newest}
    forced.move(0)
    with pytest.raises(FencedError):
        await forced.collect_after(DAY_MS)


async def test_rival_recoveries_fence_each_other(shard: FakeSession) -> None:
    """Two recoveries of one shard delete nothing until an operator removes one marker."""
    shared = shard.move(0)
    one, other = shard.force(), shard.force()
    for each in (one, other):
        await each.collect_after(0)
        each.move(0)
    for each in (one, other):
        with pytest.raises(FencedError):
            await each.collect_after(DAY_MS)
    assert shared in shard.objects
    (marker,) = (name for name in shard.objects if name in one.collector.problem)
    del shard.objects[marker]
    await one.collect_after(DAY_MS)
    assert shared not in shard.objects


async def test_a_pack_that_was_open_at_a_recovery_is_kept(shard: FakeSession) -> None:
    """The lost history may have completed a repack, whose target then holds the only copy."""
    shard.move(0)
    pack_id, target = shard.register()
    forced = shard.force()
    shard.commit(shard.describe(pack_id, 0))
    await shard.collect_after(DAY_MS)
    assert shard.list_objects() == {target}
    for _ in range(3):
        await forced.collect_after(DAY_MS)
    assert await objects.find_unknown_packs(forced) == [target]
    audit_cold_storage(forced.view)


async def test_short_settings_shorten_the_intervals(shard: FakeSession) -> None:
    """With a grace period of seconds, an abandoned pack is gone within seconds."""
    shard.settings = replace(shard.settings, grace_ms=4_000)
    _, name = shard.register()
    for _ in range(9):
        await shard.collect_after(1_000)
    assert not shard.objects
    await shard.collect_after(4_000)
    shard.objects[name] = b"late"
    await shard.collect_after(4_000)
    assert not shard.objects


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"encryption_header": b""}, "encryption_header"),
        ({"content_bytes": 1}, "less than the total length"),
        ({"content_bytes": 1_000}, "at least content_bytes"),
        ({"size_bytes": 1, "content_bytes": 1}, "not within the pack"),
    ],
)
def test_an_inconsistent_move_changes_nothing(
    shard: FakeSession, fields: dict[str, Any], cause: str
) -> None:
    """A rejected move keeps all local bodies."""
    command = shard.describe(shard.register()[0], 0, 1)
    for name, value in fields.items():
        setattr(command.move_bodies, name, value)
    with pytest.raises(ColdStepError, match=cause):
        shard.commit(command)
    assert shard.mail.compressed_bodies == shard.bodies
    shard.mail.audit()


def test_a_recall_must_match_the_cold_body(shard: FakeSession) -> None:
    """A body of another length cannot replace a cold body, and its copy is collected later."""
    shard.move(0)
    (index, ordinal), command = shard.positions[0], cold_pb2.ColdCommand()
    command.recall_bodies.bodies.add(index=index, ordinal=ordinal, length_bytes=1)
    with pytest.raises(ValueError, match="does not match its bodies"):
        shard.commit(command, b"xx")
    with pytest.raises(ColdStepError, match="bytes, not 1"):
        shard.commit(command, b"x")
    assert rows.read_body(shard.view, index, ordinal) is not None
    shard.mail.audit()

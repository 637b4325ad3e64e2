"""Tests of invariants 21 and 22: compares cold storage with a model, in seeded random histories.

Commands are planned from the current state and applied much later or twice, as by deposed leaders.
Every entry is also written to a storage engine, whose log is compacted at random.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

import mailbox_driver as d
from apply_driver import ApplyDriver
from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA, SimMachine, all_entries
from mailraft.internal.v1 import cold_pb2, command_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CompactLog,
    Entry,
    EntryKind,
    LogBase,
    Proposal,
)
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.cold import forced_recovery, rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.v1 import error_pb2

SEEDS, STEPS = int(os.environ.get("MAILRAFT_COLD_SEEDS", "3")), 300
OPEN, SEALED, DEAD = cold_pb2.PACK_STATE_OPEN, cold_pb2.PACK_STATE_SEALED, cold_pb2.PACK_STATE_DEAD


class EngineDriver(ApplyDriver):
    """An ApplyDriver that also appends and applies each entry in a storage engine."""

    def __init__(self) -> None:
        super().__init__()
        self.store = SimMachine().store
        self.store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
        self.appended: dict[Position, bytes] = {}

    def apply(self, entry: Entry) -> list[command_pb2.Reply]:
        effects = self.machines[1].apply(self.store.view(GROUP), entry).effects
        self.store.write([AppendEntries(GROUP, (entry,))])
        self.store.write([ApplyWrite(GROUP, entry.index, 1, effects)])
        self.appended |= {(entry.index, n): body for n, body in enumerate(entry.bodies)}
        return super().apply(entry)

    def force(self) -> None:
        """Apply the effects of a forced recovery on cold storage."""
        entry = Entry(len(self.entries) + 2, 1, EntryKind.NOOP)
        effects = forced_recovery.end_history(self.view)
        self.store.write(
            [AppendEntries(GROUP, (entry,)), ApplyWrite(GROUP, entry.index, 1, effects)]
        )
        self.entries.append(entry)
        for view in self.views:
            view.apply(effects)

    def compact(self, index: int) -> None:
        self.store.write([CompactLog(GROUP, LogBase(index, 1, INITIAL_CONFIGURATION))])

    def list_blobs(self) -> list[Position]:
        found = self.view.scan(keys.blob(0, 0), keys.request_bucket(0))
        return [keys.parse_blob(key) for key, _ in found]


@dataclass
class ModelPack:
    data: bytes = b""
    contents: list[Position] = field(default_factory=list)
    is_open: bool = True


class ColdHistory:
    """Runs random operations on the state machine and on the model."""

    def __init__(self, seed: int) -> None:
        self.rng, self.mail = random.Random(seed), EngineDriver()
        # In a long log, a body is often recalled while its local deletion is still pending.
        self.has_long_log = not seed % 2
        self.packs: dict[bytes, ModelPack] = {}
        self.locations: dict[Position, bytes] = {}
        self.planned: list[Proposal] = []
        self.messages: list[str] = []
        self.names: set[str] = set()
        self.seen: Counter[str] = Counter()
        self.mail.run(d.CreateAccount("al"))

    def step(self) -> None:
        operations = (
            *[self.append, self.plan_move] * 4,
            *[self.apply_planned] * 8,
            *[self.expunge, self.plan_recall, self.compact] * 2,
            *(self.upload, self.wait, self.plan_seal, self.plan_forget),
        )
        (self.force if self.rng.random() < 0.02 else self.rng.choice(operations))()
        self.check()

    def append(self) -> None:
        items = [d.MessageToAppend(self.rng.randbytes(self.rng.randint(1, 40))) for _ in range(2)]
        self._append(*items)

    def upload(self) -> None:
        """Upload the first of two parts, and usually complete the blob and append it."""
        first, last = bytes(rules.UPLOAD_PART_MIN_BYTES), self.rng.randbytes(9)
        request = d.request_id(len(self.mail.entries), self.mail.now_ms)
        self.mail.run(d.BeginUpload("al", first + last, request))
        self.mail.run(d.UploadPart("al", 0, first, request))
        if self.rng.random() < 0.7:
            (done,) = self.mail.run(d.UploadPart("al", len(first), last, request))
            assert isinstance(done, d.Success)
            self._append(d.MessageToAppend(blob=done.blob))

    def _append(self, *items: d.MessageToAppend) -> None:
        (done,) = self.mail.run(d.Append("al", items))
        assert isinstance(done, d.Success)
        self.messages += [each.message for each in done.stored]

    def expunge(self) -> None:
        chosen = self._sample(self.messages, 4)
        self.messages = [each for each in self.messages if each not in chosen]
        self.mail.run(d.Expunge("al", d.Selector(tuple(chosen))))

    def wait(self) -> None:
        self.mail.set_clock(self.mail.now_ms + 8 * d.DAY_MS)
        self.mail.run_maintenance()
        for position in self.locations.keys() - set(self.mail.list_blobs()):
            del self.locations[position]
            self.seen["collected"] += 1

    def compact(self) -> None:
        if not self.has_long_log:
            self.mail.compact(self.rng.randint(*self.mail.store.log_range(GROUP)))

    def force(self) -> None:
        self.mail.force()
        for pack in self.packs.values():
            pack.is_open = False

    def plan_move(self) -> None:
        """Register a pack of local and cold bodies, and plan two commands that fill it."""
        positions = self._sample(self.mail.list_blobs(), 4)
        if not positions:
            return
        pack_id, pack = self.rng.randbytes(16), ModelPack(contents=positions)
        register = cold_pb2.RegisterPack(pack=pack_id, prefix="c1/shard-1")
        (reply,) = self.mail.propose(self._wrap(cold_pb2.ColdCommand(register_pack=register)))
        assert reply.cold.name not in self.names
        self.names.add(reply.cold.name)
        self.packs[pack_id], moved = pack, []
        for position in positions:
            body, source = self.mail.appended[position], self.locations.get(position, b"")
            moved.append(
                cold_pb2.MovedBody(
                    index=position[0],
                    ordinal=position[1],
                    offset_bytes=len(pack.data),
                    length_bytes=len(body),
                    summary=b"" if source else repr(position).encode(),
                    source_pack=source,
                )
            )
            pack.data += body
        for bodies, seal in ((moved[:2], False), (moved[2:], True)):
            move = cold_pb2.MoveBodies(
                pack=pack_id,
                size_bytes=len(pack.data) + 7,
                encryption_header=b"header",
                content_bytes=len(pack.data),
                bodies=bodies,
                seal=seal,
            )
            self.planned.append(self._wrap(cold_pb2.ColdCommand(move_bodies=move)))

    def plan_recall(self) -> None:
        recall, carried = cold_pb2.RecallBodies(), []
        for index, ordinal in self._sample(list(self.locations), 2) * self.rng.randint(1, 2):
            carried.append(self.mail.appended[index, ordinal])
            recall.bodies.add(index=index, ordinal=ordinal, length_bytes=len(carried[-1]))
        self.planned.append(self._wrap(cold_pb2.ColdCommand(recall_bodies=recall), *carried))

    def plan_seal(self) -> None:
        seal = cold_pb2.SealPacks(packs=self._sample(list(self.packs), 3))
        self.planned.append(self._wrap(cold_pb2.ColdCommand(seal_packs=seal)))

    def plan_forget(self) -> None:
        forget = cold_pb2.ForgetPacks(packs=self._sample(list(self.packs), 9))
        self.planned.append(self._wrap(cold_pb2.ColdCommand(forget_packs=forget)))

    def apply_planned(self) -> None:
        """Apply some planned commands in one entry, and keep a few of them to apply again."""
        chosen = []
        for _ in range(min(len(self.planned), self.rng.randint(1, 3))):
            at = self.rng.choice((0, 0, self.rng.randrange(len(self.planned))))
            chosen.append(self.planned.pop(at))
        self.planned += [each for each in chosen if self.rng.random() < 0.3]
        for proposal, reply in zip(chosen, self.mail.propose(*chosen), strict=True):
            expected = self._predict(proposal.command.cold)
            if expected is None:
                assert reply.refusal.reason == error_pb2.ERROR_REASON_STATE_MISMATCH
                self.seen["rejected"] += 1
            else:
                assert reply.HasField("cold"), reply
                assert reply.cold.count == expected

    def _predict(self, command: cold_pb2.ColdCommand) -> int | None:
        """Apply a command to the model. Return its count, or None if it must be rejected."""
        if command.HasField("move_bodies"):
            return self._predict_move(command.move_bodies)
        count = 0
        for body in command.recall_bodies.bodies:
            count += self.locations.pop((body.index, body.ordinal), None) is not None
        for pack_id in command.seal_packs.packs:
            if self._get_state(pack_id) == OPEN:
                self.packs[pack_id].is_open = False
                count += 1
        for pack_id in command.forget_packs.packs:
            if self._get_state(pack_id) == DEAD:
                del self.packs[pack_id]
                count += 1
        self.seen[command.WhichOneof("action")] += count
        return count

    def _predict_move(self, move: cold_pb2.MoveBodies) -> int | None:
        if self._get_state(move.pack) != OPEN:
            return None
        count, blobs = 0, self.mail.list_blobs()
        for body in move.bodies:
            position = body.index, body.ordinal
            if position not in blobs or self.locations.get(position, b"") != body.source_pack:
                self.seen["skipped"] += 1
                continue
            self.locations[position] = move.pack
            self.seen["repacked" if body.source_pack else "moved"] += 1
            count += 1
        self.packs[move.pack].is_open = not move.seal
        return count

    def _get_state(self, pack_id: bytes) -> int | None:
        if pack_id not in self.packs:
            return None
        if self.packs[pack_id].is_open:
            return OPEN
        return SEALED if pack_id in self.locations.values() else DEAD

    def check(self) -> None:
        mail, view = self.mail, self.mail.view
        cold, packs = dict(rows.scan_bodies(view)), dict(rows.scan_packs(view))
        assert {position: body.pack for position, body in cold.items()} == self.locations
        assert {pack_id: pack.state for pack_id, pack in packs.items()} == {
            pack_id: self._get_state(pack_id) for pack_id in self.packs
        }
        assert not cold.keys() & mail.compressed_bodies.keys()
        for position in mail.list_blobs():
            if (body := cold.get(position)) is None:
                found = mail.store.body(GROUP, *position)
            else:
                found = self.packs[body.pack].data[body.offset_bytes :][: body.length_bytes]
                assert body.summary == repr(position).encode()
            assert found == mail.appended[position]
        for pack_id, pack in packs.items():
            if pack.state == SEALED:
                contents = self.packs[pack_id].contents
                assert bool(pack.garbage_ms) == any(
                    self.locations.get(p) != pack_id for p in contents
                )

    def finish(self) -> None:
        """Check that the log is readable, and that its compaction leaves only the local bodies."""
        mail = self.mail
        mail.audit()
        base, last = mail.store.log_range(GROUP)
        assert list(all_entries(mail.store)) == mail.entries[base - 1 :]
        mail.compact(last)
        stored = {keys.body_position(key): body for key, body in mail.store.bodies(GROUP)}
        assert stored == mail.compressed_bodies

    def _wrap(self, action: cold_pb2.ColdCommand, *bodies: bytes) -> Proposal:
        return Proposal(command_pb2.Command(time_ms=self.mail.now_ms, cold=action), bodies)

    def _sample(self, items: list, count: int) -> list:
        return self.rng.sample(items, min(len(items), count))


@pytest.mark.slow
def test_cold_storage_matches_the_model() -> None:
    """Each body is local or in a pack that is not dead, however late a command is applied."""
    seen: Counter[str] = Counter()
    for seed in range(SEEDS):
        history = ColdHistory(seed)
        for number in range(1, STEPS + 1):
            history.step()
            if not number % 150:
                history.finish()
        seen += history.seen
    cases = "moved repacked skipped rejected collected recall_bodies seal_packs forget_packs"
    assert all(seen[case] for case in cases.split()), seen

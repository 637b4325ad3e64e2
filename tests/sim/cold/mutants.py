"""Removes each safety rule of cold storage, and finds a history that fails without it.

`make cold-mutants` runs all mutants. Arguments select those whose descriptions contain them.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from tests.sim.cold.raft_histories import ColdRaftHistory
from tests.sim.disasters import histories as disasters
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind
from tests.sim.histories import draw_plan
from tests.sim.watch import PropertyError
from tests.support.mutated import mutated

SEEDS_MAX = 100
Change = tuple[str, str, str]  # A module below mailraft, a part of its text, and the replacement.


class ColdMutant(NamedTuple):
    """A bug, and the violation that it causes in disaster histories with the given events.

    A mutant without events runs in the consensus simulator, where any violation counts.
    """

    description: str
    kind: ViolationKind | None
    events: tuple[str, ...]
    changes: tuple[Change, ...]


def _define(
    description: str, kind: ViolationKind | None, events: str, *changes: Change
) -> ColdMutant:
    return ColdMutant(description, kind, tuple(filter(None, events.split(", "))), changes)


LOST, UNREADABLE = ViolationKind.LOST, ViolationKind.UNREADABLE
UNSAFE_DELETION, NOT_CONVERGED = ViolationKind.UNSAFE_DELETION, ViolationKind.NOT_CONVERGED
_COLLECTOR, _WRITER = "node.cold.collector", "node.cold.pack_writer"
_COMMANDS, _REPAIR = "node.mailstore.cold.commands", "node.repair.pack_repair"
_LINEARIZABLE_READ = "replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)"
_LOCAL_READ = "replica.read(common_pb2.CONSISTENCY_LOCAL, deadline_s=deadline_s)"
_NO_READ_BACK = (
    _WRITER,
    "await run(pack.verify_pack, opened.keys, name, data, header, entries)",
    "0",
)
_NO_WAIT_FOR_REPLICAS = "node.cold.objects", "await _wait_for_all_replicas(session)", "pass"
_NO_SEALING = _COLLECTOR, "await _seal_interrupted(session, page, now_ms)", "pass"

MUTANTS = (
    # ---- moving
    _define("an upload is not verified", LOST, "failing requests", _NO_READ_BACK),
    _define(
        "bodies move although a node lacks the key",
        UNREADABLE,
        "key rotation",
        ("node.cold.readiness", "if response.token == token:", "if True:"),
    ),
    # The leader and the state machine each prevent this on their own.
    _define(
        "a move of an earlier term locates bodies in a pack that is no longer open",
        LOST,
        "suspended upload",
        ("node.cold.session", "if replica.leadership.term != self.term:", "if False:"),
        (
            _COMMANDS,
            "txn.edit(keys.pack(command.pack),",
            "txn.edit_or_create(keys.pack(command.pack),",
        ),
        (_COMMANDS, "pack is None or pack.state != cold_pb2.PACK_STATE_OPEN", "False"),
    ),
    _define(
        "a body that was deleted during its upload becomes cold",
        NOT_CONVERGED,
        "suspended upload",
        (_COMMANDS, "if txn.get(keys.blob(index, ordinal)) is None:", "if False:"),
    ),
    _define(
        "a moved body stays on the disks",
        ViolationKind.NOT_RECLAIMED,
        "compaction",
        (_COMMANDS, "txn.delete_body(index, ordinal)", "pass"),
    ),
    # ---- deleting
    _define(
        "a pack dies with its first deleted body",
        LOST,
        "failing requests",
        (
            "node.mailstore.cold.packs",
            "if not pack.live_bodies:",
            "if pack.garbage_ms or not pack.live_bodies:",
        ),
        (_COLLECTOR, "if pack.state != cold_pb2.PACK_STATE_SEALED:", "if True:"),
    ),
    _define(
        "a pack is deleted before its death is committed",
        LOST,
        "key rotation",
        (
            "node.cold.repack",
            'await pack_writer.write_pack(session, outgoing, "repack")',
            (
                "(await session.open_bucket()).bucket.delete("
                "[rows.read_pack(session.view, each).name for each in sources])"
            ),
        ),
    ),
    _define(
        "a dead pack has no grace period",
        UNSAFE_DELETION,
        "key rotation",
        (_COLLECTOR, "pack.dead_ms <= cutoff_ms", "True"),
    ),
    _define(
        "a pack is forgotten although its deletion has failed",
        NOT_CONVERGED,
        "failing requests, key rotation",
        (
            "node.cold.objects",
            "await context.run_in_thread(bucket.delete, exclusive)",
            "with __import__('contextlib').suppress(Exception): bucket.delete(exclusive)",
        ),
    ),
    _define("an interrupted pack stays open", NOT_CONVERGED, "suspended upload", _NO_SEALING),
    _define(
        "a late upload is not swept",
        NOT_CONVERGED,
        "suspended upload, failing requests",
        (_COLLECTOR, 'await objects.delete(session, late, "swept")', "pass"),
    ),
    _define(
        "a pack with deleted mail is not repacked",
        NOT_CONVERGED,
        "failing requests",
        (_COLLECTOR, "if pack.garbage_ms and ", "if False and "),
    ),
    _define(
        "a pack with an old key is not repacked",
        NOT_CONVERGED,
        "key rotation",
        (_COLLECTOR, "read_key_id(pack.encryption_header) != key_id", "False"),
    ),
    _define(
        "a deposed leader finds unknown packs without a linearizable read",
        LOST,
        "suspended upload",
        ("node.cold.objects", _LINEARIZABLE_READ, _LOCAL_READ),
        ("node.repair.pack_check", _LINEARIZABLE_READ, _LOCAL_READ),
        _NO_WAIT_FOR_REPLICAS,  # A leader that is cut off also fails this check.
    ),
    # ---- recalling
    _define(
        "a log compaction deletes a recalled body",
        LOST,
        "recall",
        (
            "node.engine.writes",
            (
                "batch.delete(keys.STATE, state.state_prefix + keys.dead_body(effect.index, "
                "effect.ordinal))"
            ),
            "pass",
        ),
    ),
    _define(
        "recalled bodies are never moved again",
        NOT_CONVERGED,
        "recall",
        (_COMMANDS, 'packs.edit_shard(txn).progress.ClearField("cursor")', "pass"),
    ),
    # ---- forced recovery
    _define(
        "a pack is deleted before all full replicas know of its death",
        LOST,
        "deposed survivor",
        _NO_WAIT_FOR_REPLICAS,
    ),
    _define(
        "the marker of a forced recovery is not read back",
        UNSAFE_DELETION,
        "old majority",
        ("node.cold.fence", "bucket.get(name)", "pass"),
    ),
    _define(
        "a deletion ignores the fence",
        UNSAFE_DELETION,
        "old majority",
        ("node.cold.fence", "if names.strip_slots(name) not in known:", "if False:"),
    ),
    _define(
        "a forced recovery writes no fence",
        UNSAFE_DELETION,
        "old majority",
        (_COLLECTOR, "await self._fence_other_histories(session, shard)", "pass"),
    ),
    _define(
        "a pack that was open at a forced recovery is deleted",
        LOST,
        "stale survivor",
        ("node.mailstore.cold.forced_recovery", "pack.keep_object = True", "pass"),
    ),
    _define(
        "the sweep deletes all unknown packs",
        LOST,
        "stale survivor",
        (_COLLECTOR, "if shard.abandoned_packs and _is_due(", "if _is_due("),
        (_COLLECTOR, "find_abandoned_packs(session)", "find_unknown_packs(session)"),
    ),
    _define(
        "drop-packs does not verify the cold bodies first",
        LOST,
        "stale survivor",
        (_REPAIR, "raise errors.DataLossError(", "errors.DataLossError("),
    ),
    _define(
        "a repair does not search the packs of a lost history",
        UNREADABLE,
        "stale survivor",
        (
            _REPAIR,
            "objects.find_packs(session, _may_hold_copies, include_released=True)",
            "asyncio.sleep(0, [])",
        ),
    ),
    # ---- backups
    _define(
        "a backup silently omits the bodies of a lost pack",
        ViolationKind.DETECTED_BAD_BACKUP,
        "damaged pack",
        ("cluster.backup.format.chunks", "tuple(self._required.list_missing())", "()"),
    ),
    _define(
        "the replay of an archived move deletes the body",
        ViolationKind.DETECTED_BAD_BACKUP,
        "archive",
        ("cluster.backup.restoring.replay", "engine.keep_bodies(group)", "pass"),
    ),
    # ---- the consensus simulator
    _define("under Raft, an interrupted pack stays open", None, "", _NO_SEALING),
    _define(
        "under Raft, a linearizable read of a body does not wait for a quorum",
        None,
        "",
        (
            "node.replica.shard",
            "if consistency == common_pb2.CONSISTENCY_LINEARIZABLE:",
            "if False:",
        ),
    ),
    _define(
        "under Raft, a lagging replica reports a deleted pack as lost",
        None,
        "",
        ("node.services.reading.blob_source", _LINEARIZABLE_READ, _LOCAL_READ),
    ),
)


@contextmanager
def _introduce(mutant: ColdMutant) -> Iterator[None]:
    with ExitStack() as patches:
        for module in dict.fromkeys(change[0] for change in mutant.changes):
            changes = [(old, new) for name, old, new in mutant.changes if name == module]
            patches.enter_context(mutated(f"mailraft.{module}", *changes))
        yield


def _find_violation(mutant: ColdMutant, seed: int) -> str:
    if mutant.events:
        fault = disasters.run(disasters.draw_plan(seed, *mutant.events, bucket=True)).fault
        return fault.description if fault is not None and fault.kind is mutant.kind else ""
    try:
        ColdRaftHistory(draw_plan(seed)).run()
    except (PropertyError, GuaranteeViolation) as violation:
        return str(violation)
    return ""


def find(mutant: ColdMutant) -> str:
    """Describe the first history that exposes a mutant, or return "" if none does."""
    with _introduce(mutant):
        violations = ((seed, _find_violation(mutant, seed)) for seed in range(SEEDS_MAX))
        seed, violation = next((each for each in violations if each[1]), (0, ""))
    if violation and _find_violation(mutant, seed):
        raise AssertionError(f"seed {seed} also fails without the mutant: {violation}")
    return violation and f"seed {seed}: {violation}"


def main(argv: list[str]) -> int:
    """Print the result for each mutant, and return 1 if any has survived."""
    logging.disable(logging.CRITICAL)
    selected = [e for e in MUTANTS if not argv or any(word in e.description for word in argv)]
    caught = 0
    for mutant in selected:
        violation = find(mutant)
        caught += bool(violation)
        print(f"{mutant.description}\n    {violation or 'SURVIVED'}", flush=True)
    print(f"{caught} of {len(selected)} mutants were caught")
    return int(caught < len(selected))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

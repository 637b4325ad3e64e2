"""Mutants that reintroduce former bugs, each with the events that are needed to expose it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

from tests.sim.disasters.histories import HistoryOutcome, draw_plan, run
from tests.sim.disasters.shard_model import ShardModel
from tests.sim.disasters.violations import ViolationKind
from tests.support.mutated import mutated

from mailraft.accounts.copy.index import CopyIndex
from mailraft.accounts.copy.mailboxes import MailboxPlan, MailboxPlanner
from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.reconciler import Reconciler
from mailraft.cluster.backup import create, stream, verify
from mailraft.cluster.backup.format import archive, manifest
from mailraft.cluster.backup.restoring import archived_log, restore
from mailraft.cluster.control.disk_budget import DiskBudget
from mailraft.node.consensus import forcing
from mailraft.node.mailstore import renumber
from mailraft.node.repair.copies import KeptCopies, SurveyResult
from mailraft.node.runtime.copy_space import CopySpace
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime

Patches = Callable[[], AbstractContextManager[None]]


@contextmanager
def hide_quarantined_copies() -> Iterator[None]:
    """Hide quarantined copies, so they are neither reported nor examined before removal."""

    async def fake_survey(_self: KeptCopies, _within_s: float = 0.0) -> SurveyResult:
        return SurveyResult()

    with mock.patch.object(KeptCopies, "survey", fake_survey):
        yield


@contextmanager
def reuse_ids() -> Iterator[None]:
    """Let a forced shard continue from its last log index and counters, which reuses IDs."""
    force = ReplicaManager.force

    def force_without_gap(self: ReplicaManager, group: int) -> Any:
        last = self._store.load(group).last_index
        with mock.patch.object(forcing, "first_index", lambda _: last + 1):  # noqa: PT008
            return force(self, group)

    with (
        mock.patch.object(ReplicaManager, "force", force_without_gap),
        mock.patch.object(renumber, "compute_effects", return_value=()),
    ):
        yield


@contextmanager
def reuse_ids_unchecked() -> Iterator[None]:
    """Reuse IDs and disable the simulator's check for that, to expose the resulting bugs."""
    with reuse_ids(), mock.patch.object(ShardModel, "remember"):
        yield


@contextmanager
def match_by_number() -> Iterator[None]:
    """Make a restore identify messages by their number instead of their content."""
    find_identical = CopyIndex.find_identical

    def by_number(self: CopyIndex, original: Any, **scope: str) -> str:
        return scope["copy_id"] or find_identical(self, original, **scope)

    with reuse_ids_unchecked(), mock.patch.object(CopyIndex, "find_identical", by_number):
        yield


@contextmanager
def reuse_bodies_across_histories() -> Iterator[None]:
    """Make an incremental backup reuse bodies by log position, ignoring forced recoveries."""

    def reuse_all(parent: Any, group: int, _history: int) -> Any:
        return parent.shard(group) if parent is not None else None

    with reuse_ids_unchecked(), mock.patch.object(create, "find_reusable_shard", reuse_all):
        yield


@contextmanager
def mix_archive_histories() -> Iterator[None]:
    """Make the log archive and its readers use only log indexes, ignoring forced recoveries."""

    def broken(self: archived_log.LogAfterBackup, entry: Any, **_options: bool) -> str:
        return "" if entry.index == self.index + 1 else "entries are missing"

    with ExitStack() as patches:
        patches.enter_context(reuse_ids_unchecked())
        for module in (archive, archived_log, manifest, stream):
            patches.enter_context(mock.patch.object(module, "compute_history", return_value=0))
        patches.enter_context(
            mock.patch.object(archived_log.LogAfterBackup, "_explain_discontinuity", broken)
        )
        yield


@contextmanager
def skip_trial_restore() -> Iterator[None]:
    """Make `backup verify` skip its trial restore of an incorrect incremental backup."""
    with (
        reuse_bodies_across_histories(),
        mock.patch.object(verify, "find_unreadable", return_value=()),
        mock.patch.object(verify._BackupVerifier, "_replay_matches", return_value=True),
    ):
        yield


@contextmanager
def keep_new_by_date() -> Iterator[None]:
    """Make --keep-new decide which messages are new by their internal date."""
    match_messages = Reconciler._match_messages

    async def expunge_older(self: Reconciler, scan: Any, *arguments: Any) -> None:
        await match_messages(self, scan, *arguments)
        for each in self.index.iter_unmatched():
            if each.internal_time_ms <= int(scan.state):
                self.index.add_surplus(each.id)

    with mock.patch.object(Reconciler, "_match_messages", expunge_older):
        yield


@contextmanager
def rename_new_mailboxes() -> Iterator[None]:
    """Make --keep-new rename the mailboxes that were created after the backup."""
    plan = MailboxPlanner.plan

    def rename_newer(self: MailboxPlanner, *arguments: Any) -> MailboxPlan:
        found = plan(self, *arguments)
        found.displace |= {each: f"before-restore-{each}" for each in found.newer}
        return found

    with mock.patch.object(MailboxPlanner, "plan", rename_newer):
        yield


@contextmanager
def discard_new_data() -> Iterator[None]:
    """Make a cluster restore treat all unknown data as old, and therefore remove it."""

    def keep_nothing(**options: Any) -> CopyPolicy:
        return CopyPolicy(**options | {"keep": False, "stay_deleted": False})

    with mock.patch.object(restore, "CopyPolicy", keep_nothing):
        yield


@dataclass(frozen=True, slots=True)
class DisasterMutant:
    """A reintroduced bug, the violation that it causes, and the events that expose it."""

    description: str
    reintroduce: Patches
    kind: ViolationKind
    events: tuple[str, ...]
    witness: bool = False


_REPAIR = ("damaged replica", "damaged store", "lost majority")
_RESTORE = ("backup", "lost majority", "restore --keep-new")
MUTANTS = (
    DisasterMutant(
        "a partly rebuilt replica is treated as complete",
        hide_quarantined_copies,
        ViolationKind.LOST,
        _REPAIR,
    ),
    DisasterMutant("IDs are reused", reuse_ids, ViolationKind.ID_REUSED, _RESTORE),
    DisasterMutant(
        "a restore skips lost messages", match_by_number, ViolationKind.WRONG_RESTORE, _RESTORE[1:]
    ),
    DisasterMutant(
        "an incremental backup mixes histories",
        reuse_bodies_across_histories,
        ViolationKind.DETECTED_BAD_BACKUP,
        ("backup", "lost majority"),
    ),
    DisasterMutant(
        "the log archive mixes histories",
        mix_archive_histories,
        ViolationKind.UNDETECTED_BAD_BACKUP,
        ("archive", "lost majority"),
    ),
    DisasterMutant(
        "verify accepts an incorrect backup",
        skip_trial_restore,
        ViolationKind.UNDETECTED_BAD_BACKUP,
        ("backup", "lost majority"),
    ),
    DisasterMutant(
        "--keep-new relies on message dates",
        keep_new_by_date,
        ViolationKind.NEW_LOST,
        _RESTORE[::2],
    ),
    DisasterMutant(
        "--keep-new renames new mailboxes",
        rename_new_mailboxes,
        ViolationKind.NEW_RENAMED,
        _RESTORE[::2],
    ),
    DisasterMutant(
        "a repeated restore removes new messages",
        discard_new_data,
        ViolationKind.REPEATED_RESTORE,
        ("backup", "restore cluster"),
    ),
    DisasterMutant(
        "the controller has no disk budget",
        lambda: mock.patch.object(DiskBudget, "find_shortage", return_value=None),
        ViolationKind.DISK_FILLED,
        ("small disks",),
    ),
    DisasterMutant(
        "a node accepts a copy that is larger than its estimate",
        lambda: mock.patch.object(CopySpace, "admit"),
        ViolationKind.DISK_FILLED,
        ("small disks",),
    ),
)


def _witness_mutant(
    description: str, kind: ViolationKind, event: str, module: str, old: str, new: str
) -> DisasterMutant:
    reintroduce = partial(mutated, f"mailraft.{module}", (old, new))
    return DisasterMutant(description, reintroduce, kind, (event,), witness=True)


WITNESS_MUTANTS = (
    _witness_mutant(
        "a witness discards entries that a full replica lacks",
        ViolationKind.STUCK,
        "lost disk",
        "node.consensus.raft",
        "return min(self.commit_index, *indexes)",
        "return min(self.commit_index, max(indexes))",
    ),
    _witness_mutant(
        "a witness keeps the bodies of discarded entries",
        ViolationKind.NOT_RECLAIMED,
        "outage",
        "node.engine.writes",
        "keys.body(group, generation, first), keys.body(group, generation, end)",
        "keys.body(group, generation, base.index), keys.body(group, generation, end)",
    ),
    _witness_mutant(
        "the repair of a witness waits for it to apply entries",
        ViolationKind.STUCK,
        "damaged store",
        "node.repair.quarantine_release",
        "0 if replica.is_witness else ",
        "",
    ),
    _witness_mutant(
        "a forced recovery omits the log of the witness",
        ViolationKind.LOST,
        "loss during repair",
        "cluster.ops.recovery",
        "if self.ignores_witness or ",
        "if True or ",
    ),
    _witness_mutant(
        "a forced recovery does not report the entries that it omits",
        ViolationKind.LOST,
        "loss during repair",
        "cluster.ops.recovery",
        "return is_ahead or bool(self.damaged_witness)",
        "return False",
    ),
    _witness_mutant(
        "a forced recovery continues from a witness",
        ViolationKind.LOST,
        "lost majority",
        "cluster.ops.recovery",
        " and not is_witness(copy.replica_id)",
        "",
    ),
)


def _repair_mutant(
    description: str, kind: ViolationKind, module: str, *changes: tuple[str, str]
) -> DisasterMutant:
    reintroduce = partial(mutated, f"mailraft.node.repair.{module}", *changes)
    return DisasterMutant(description, reintroduce, kind, ("scattered damage",))


REPAIR_MUTANTS = (
    _repair_mutant(
        "a damaged replica is given up without asking",
        ViolationKind.NOT_SPARED,
        "repairs",
        ("return not any(self._objections[group] for group in groups)", "return True"),
    ),
    _repair_mutant(
        "no other replica needs to be verified",
        ViolationKind.NOT_SPARED,
        "permission",
        ("each.verified and not", "not"),
    ),
    _repair_mutant(
        "one other voter suffices",
        ViolationKind.NOT_SPARED,
        "permission",
        ("any(each not in replies for each in others)", "False"),
        (
            "replies[each].rebuilding for each in others",
            "each.rebuilding for each in replies.values()",
        ),
        ("len(voting) <= len(voters) // 2", "False"),
    ),
    _repair_mutant(
        "a replica that is being rebuilt counts as a voter",
        ViolationKind.NOT_SPARED,
        "repairs",
        ("is_rejoining = self._store.is_lost(group) or", "is_rejoining = False and"),
    ),
    _repair_mutant(
        "two damaged replicas are given up at the same time",
        ViolationKind.NOT_SPARED,
        "permission",
        ("any(replies[each].rebuilding for each in others)", "False"),
    ),
    _repair_mutant(
        "a verified replica need not have fetched its missing bodies",
        ViolationKind.NOT_SPARED,
        "verification",
        # Either statement suffices in these histories. test_last_copy.py tests the first alone.
        (" and self._bodies.has_searched(group, node)", ""),
        ("await self._bodies.run_round()", "pass"),
    ),
    _repair_mutant(
        "a verification reads nothing",
        ViolationKind.NOT_SPARED,
        "verification",
        ("if await self._verify(key[0]):", "if True:"),
    ),
    _repair_mutant(
        "a small disk deletes its quarantine without asking",
        ViolationKind.LOST,
        "quarantine_release",
        (" and await self._have_peers_verified(rebuilding)", ""),
    ),
    DisasterMutant(
        "a repaired body is relied on before it is durable",
        lambda: mock.patch.object(Runtime, "wait_durable", mock.AsyncMock()),
        ViolationKind.NOT_SPARED,
        ("scattered damage",),
    ),
    _repair_mutant(
        "no body is fetched from a quarantined store",
        ViolationKind.NOT_HEALED,
        "copies",
        ("result.copies.extend(response.copies)", "pass"),
    ),
)


def find(mutant: DisasterMutant, seeds: int) -> HistoryOutcome | None:
    """Return the first history that exposes the mutant, or None if no seed does."""
    with mutant.reintroduce():
        for seed in range(seeds):
            found = run(draw_plan(seed, *mutant.events, witness=mutant.witness))
            if found.fault is not None and found.fault.kind is mutant.kind:
                return found
    return None

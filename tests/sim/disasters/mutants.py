"""Mutants that reintroduce former bugs, each with the events that are needed to expose it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

from tests.sim.disasters.histories import Outcome, draw_plan, run
from tests.sim.disasters.history import History, Kind

from mailraft.cluster.backup import create, stream, verify
from mailraft.cluster.backup.format import archive, manifest
from mailraft.cluster.backup.restoring import archived_log, restore
from mailraft.cluster.backup.restoring import mailboxes as boxes
from mailraft.cluster.backup.restoring.account_writer import AccountWriter, Manner
from mailraft.cluster.backup.restoring.contents import Contents
from mailraft.node.consensus import forcing
from mailraft.node.mailstore import renumber
from mailraft.node.repair.copies import Copies, Found
from mailraft.node.runtime.hosting import Hosting
from mailraft.wire import tokens

Patches = Callable[[], AbstractContextManager[None]]


@contextmanager
def no_copies_known() -> Iterator[None]:
    """Hide quarantined copies, so they are neither reported nor examined before removal."""

    async def look(_self: Copies, _within_s: float = 0.0) -> Found:
        return Found()

    with mock.patch.object(Copies, "look", look):
        yield


@contextmanager
def numbers_given_again() -> Iterator[None]:
    """Let a forced shard continue from its last log index and counters, which reuses IDs."""
    force = Hosting.force

    def goes_on(self: Hosting, group: int) -> Any:
        last = self._store.load(group).last_index
        with mock.patch.object(forcing, "first_index", lambda _: last + 1):  # noqa: PT008
            return force(self, group)

    with (
        mock.patch.object(Hosting, "force", goes_on),
        mock.patch.object(renumber, "effects", return_value=()),
    ):
        yield


@contextmanager
def nobody_remembers() -> Iterator[None]:
    """Reuse IDs and disable the simulator's check for that, to expose the resulting bugs."""
    with numbers_given_again(), mock.patch.object(History, "remember"):
        yield


@contextmanager
def known_by_number() -> Iterator[None]:
    """Make a restore identify messages by their number instead of their content."""
    are = Contents.are

    async def by_number(self: Contents, message: Any, record: Any) -> bool:
        return message.id == tokens.message_id(record.message) or await are(self, message, record)

    with nobody_remembers(), mock.patch.object(Contents, "are", by_number):
        yield


@contextmanager
def bodies_of_other_histories() -> Iterator[None]:
    """Make an incremental backup reuse bodies by log position, ignoring forced recoveries."""

    def all_of_them(parent: Any, group: int, _history: int) -> Any:
        return parent.shard(group) if parent is not None else None

    with nobody_remembers(), mock.patch.object(create, "taken_over", all_of_them):
        yield


@contextmanager
def one_archive_for_all() -> Iterator[None]:
    """Make the log archive and its readers use only log indexes, ignoring forced recoveries."""

    def broken(self: archived_log.LogBehind, entry: Any, **_told: bool) -> str:
        return "" if entry.index == self.index + 1 else "entries are missing"

    with ExitStack() as patches:
        patches.enter_context(nobody_remembers())
        for module in (archive, archived_log, manifest, stream):
            patches.enter_context(mock.patch.object(module, "history_of", return_value=0))
        patches.enter_context(mock.patch.object(archived_log.LogBehind, "_broken", broken))
        yield


@contextmanager
def verify_only_counts() -> Iterator[None]:
    """Make `backup verify` skip its trial restore of an incorrect incremental backup."""
    with (
        bodies_of_other_histories(),
        mock.patch.object(verify, "unreadable", return_value=()),
        mock.patch.object(verify._Verifier, "_is_right", return_value=True),
    ):
        yield


@contextmanager
def new_by_date() -> Iterator[None]:
    """Make --keep-new decide which messages are new by their internal date."""
    plan = AccountWriter._plan

    async def older_goes(self: AccountWriter, there: dict[str, Any]) -> Any:
        found = await plan(self, there)
        if self._manner.keep:
            until_ms = self._was.shard.clock_ms
            old = [each for each in found.surplus if there[each].internal_time_ms <= until_ms]
            await self._expunge(old)
        return found

    with mock.patch.object(AccountWriter, "_plan", older_goes):
        yield


@contextmanager
def new_set_aside() -> Iterator[None]:
    """Make --keep-new rename the mailboxes that were created after the backup."""
    plan = boxes.plan

    def asides(wanted: Any, current: Sequence[Any], **how: bool) -> boxes.MailboxPlan:
        found = plan(wanted, current, **how)
        found.aside += [each for each in current if each.id in found.newer]
        return found

    with mock.patch.object(boxes, "plan", asides):
        yield


@contextmanager
def as_new() -> Iterator[None]:
    """Make a cluster restore treat all unknown data as old, and therefore remove it."""

    def nothing_stays(**how: bool) -> Manner:
        return Manner(same_account=how["same_account"], keep=False)

    with mock.patch.object(restore, "Manner", nothing_stays):
        yield


@dataclass(frozen=True, slots=True)
class Mutant:
    """A reintroduced bug, the violation that it causes, and the events that expose it."""

    what: str
    bring_back: Patches
    kind: Kind
    events: tuple[str, ...]


_REPAIR = ("damaged replica", "damaged store", "lost majority")
_RESTORE = ("backup", "lost majority", "restore --keep-new")
MUTANTS = (
    Mutant("a partly rebuilt replica is treated as complete", no_copies_known, Kind.LOST, _REPAIR),
    Mutant("IDs are reused", numbers_given_again, Kind.GIVEN_AGAIN, _RESTORE),
    Mutant("a restore skips lost messages", known_by_number, Kind.RESTORED, _RESTORE),
    Mutant(
        "an incremental backup mixes histories",
        bodies_of_other_histories,
        Kind.BACKUP_TOLD,
        ("backup", "lost majority"),
    ),
    Mutant(
        "the log archive mixes histories",
        one_archive_for_all,
        Kind.BACKED_UP,
        ("archive", "lost majority"),
    ),
    Mutant(
        "verify accepts an incorrect backup",
        verify_only_counts,
        Kind.BACKED_UP,
        ("backup", "lost majority"),
    ),
    Mutant("--keep-new relies on message dates", new_by_date, Kind.NEW_LOST, _RESTORE[::2]),
    Mutant("--keep-new renames new mailboxes", new_set_aside, Kind.NEW_RENAMED, _RESTORE[::2]),
    Mutant(
        "a repeated restore removes new messages",
        as_new,
        Kind.RUN_AGAIN,
        ("backup", "restore cluster"),
    ),
)


def find(mutant: Mutant, seeds: int) -> Outcome | None:
    """Return the first history that exposes the mutant, or None if no seed does."""
    with mutant.bring_back():
        for seed in range(seeds):
            found = run(draw_plan(seed, *mutant.events))
            if found.fault is not None and found.fault.kind is mutant.kind:
                return found
    return None

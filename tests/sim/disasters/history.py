"""One random history: a cluster, its backups, and a model of the expected account contents.

The model is notified of every entry that a leader applies. A client's call must change the account
exactly as requested. The writes of a restore are checked after the restore has finished.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from tests.sim.disasters.account_model import (
    INBOX,
    AccountModel,
    AccountReading,
    CorruptAccountError,
    LiveShard,
    MessageFactory,
    MessageModel,
    list_accounts,
    read_shard_clock,
)
from tests.sim.disasters.calls import SimulatedClient
from tests.sim.disasters.clock import START_MS, SimulatedWallClock
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.nodes import SimulatedNode
from tests.sim.disasters.product import GROUP, Backups, force, has_quarantined_copy, plan
from tests.sim.disasters.timeline import Accounts, ShardMoment, ShardTimeline

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.cluster.backup.stream import ArchiveProgress, LogArchiver
from mailraft.cluster.ops.recovery import LostGroup
from mailraft.internal.v1.recovery_service_pb2 import SurveyedReplica
from mailraft.node.common.interfaces import Entry, EntryKind, get_node_number, is_witness
from mailraft.wire import errors

ACCOUNTS = ("alice", "bob")
# The expected change to an account's contents, given the shard clock.
ExpectedChange = Callable[[AccountModel, int], AccountModel]


class ViolationKind(enum.StrEnum):
    """The kinds of guarantee that a history can violate."""

    LOST = "an acknowledged message was lost beyond what a forced recovery may lose"
    WRONG_EFFECT = "a call had a different effect than requested"
    ID_REUSED = "an identifier of one message was reused for another"
    WRONG_RESTORE = "a restore did not reproduce the backed-up state"
    NEW_LOST = "--keep-new removed a message that arrived after the backup"
    NEW_RENAMED = "--keep-new renamed a mailbox that was created after the backup"
    REPEATED_RESTORE = "a repeated cluster restore changed data that arrived in between"
    UNDETECTED_BAD_BACKUP = "a backup restores the wrong state, and verify reports no problem"
    DETECTED_BAD_BACKUP = "a backup restores the wrong state, and verify reports it"
    FALSE_ALARM = "verify reports a problem in a correct backup"
    NOT_RECLAIMED = "a node keeps data that no replica needs"
    UNREADABLE = "a node cannot read a body that it should be able to read"
    UNSAFE_DELETION = "a pack was deleted before its grace period ended, or despite a fence"
    NOT_CONVERGED = "the bucket does not come to hold exactly the old mail that still exists"
    DISK_FILLED = "a copy that the controller started has filled a disk"
    PURGED_EARLY = "an expunged message cannot be undeleted within its window"
    NOT_SPARED = "a replica was given up although its shard could not spare it"
    NOT_HEALED = "damage was not repaired although every record has an intact copy"
    UNEXPECTED_ERROR = "an operation that must succeed raised an error"


class GuaranteeViolation(
    BaseException
):  # a BaseException, so that no handler converts it to an API error
    """A violated guarantee. `missing` is the number of messages that were lost."""

    def __init__(self, kind: ViolationKind, description: str, missing: int = 0) -> None:
        super().__init__(kind, description, missing)
        self.kind, self.description, self.missing = kind, description, missing

    def __str__(self) -> str:
        return f"{self.kind}: {self.description}"

    @classmethod
    def from_difference(
        cls, kind: ViolationKind, expected: Accounts, actual: Accounts, where: str = ""
    ) -> GuaranteeViolation:
        """Build a violation that describes how the actual accounts differ from the expected
        ones.
        """
        return cls(
            kind,
            where + describe_differences(expected, actual),
            len(collect_message_numbers(expected) - collect_message_numbers(actual)),
        )


class ShardDestroyedError(Exception):
    """No replica or copy with the accounts remains, so only the backups can restore the shard."""


@dataclass(slots=True)
class ClientCall:
    """A client's call. `done` is set once the account reflects the requested change."""

    account: str
    change: ExpectedChange
    at_ms: int
    done: bool = False


@dataclass(slots=True)
class HistoryCounts:
    acknowledged: int = 0  # messages that were acknowledged
    allowed_losses: int = 0  # acknowledged messages that a forced recovery was allowed to lose
    witness_recoveries: int = 0  # forced recoveries that used the entries of a witness
    destroyed: bool = False  # the history ended because no full replica remained
    events: Counter[str] = field(default_factory=Counter)
    disks: Counter[str] = field(default_factory=Counter)  # the copies to small disks
    clocks: Counter[str] = field(default_factory=Counter)  # the wrong clocks and their effects
    damage: Counter[str] = field(default_factory=Counter)  # the scattered damage and its repair
    cold: Counter[str] = field(default_factory=Counter)  # the faults and work of cold storage


class DisasterHistory:
    """The state of one simulated history, on which the steps in steps.py operate."""

    cluster: SimulatedCluster
    client: SimulatedClient

    def __init__(self, directory: Path, seed: int, *, witness: bool = False) -> None:
        self.uses_witness = witness
        self.clock, self.message_factory, self.timeline = (
            SimulatedWallClock(),
            MessageFactory(),
            ShardTimeline(),
        )
        self.counts, self.story = HistoryCounts(), list[str]()
        self.account_readings: dict[str, AccountReading] = {}  # as read from the most recent leader
        self.restoring = ""  # the account that a restore is writing to
        self.backups = Backups(directory / "backups", directory / "scratch")
        # The state that each backup must restore, by backup ID; "" stands for the newest backup.
        self.promised: dict[str, ShardMoment] = {}
        self.stream: LogArchiver | None = None
        self.streamed: list[ArchiveProgress] = []
        # The state that --before-recovery must restore, if a backup or the archive contains one.
        self.before_recovery: ShardMoment | None = None
        self.others = 0  # the number of accounts and clusters created as restore targets
        self._current_call: ClientCall | None = None
        # keyed by the index and term of the call's log entry
        self._calls_by_entry: dict[tuple[int, int], ClientCall] = {}
        # Every identifier that clients have seen, and the object that it identified.
        self._names: dict[tuple[Any, ...], object] = {}
        self.directory = directory
        self._seed = seed

    def log(self, line: str) -> None:
        self.story.append(f"{self.format_time(self.clock.now_ms)}  {line}")

    def format_time(self, time_ms: int) -> str:
        """Format a time relative to the start of the history."""
        days, rest = divmod(time_ms - START_MS, 86_400_000)
        seconds, ms = divmod(rest, 1000)
        return f"{days + 1}d {seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{ms:03}"

    # ---- client actions --------------------------------------------------------------------------

    async def run_call(
        self, account: str, description: str, change: ExpectedChange, call: Awaitable[Any]
    ) -> bool:
        """Run a client call, check its effect, and return whether it was acknowledged."""
        client_call = self._current_call = ClientCall(account, change, self.clock.now_ms)
        try:
            await call
        except errors.UnavailableError as error:
            self.log(f"{account}: {description} ({type(error).__name__})")
            return False
        finally:
            self._current_call = None
        self.log(f"{account}: {description}")
        if not client_call.done:
            raise GuaranteeViolation(
                ViolationKind.WRONG_EFFECT,
                f"{description} was acknowledged, but {account} does not reflect it",
            )
        return True

    def _proposed(self, index: int, term: int) -> None:
        if self._current_call is not None:
            self._calls_by_entry[index, term] = self._current_call

    def _applied(self, node: SimulatedNode, entry: Entry) -> None:
        """Check an entry that a leader applied, unless an earlier leader already applied it."""
        if entry.kind is not EntryKind.COMMAND or entry.index <= self.timeline.now.index:
            return
        live = LiveShard(node.store, GROUP)
        before, actual = self.timeline.now, self._read_accounts(live)
        client_call = self._calls_by_entry.get((entry.index, entry.term))
        clock_ms = read_shard_clock(live.view)
        self.timeline.add(ShardMoment(entry.index, clock_ms, actual, entry.term))
        if client_call is not None:
            was = before.accounts.get(client_call.account, AccountModel())
            expected = {**before.accounts, client_call.account: client_call.change(was, clock_ms)}
            client_call.done = actual == expected
            if actual not in (expected, before.accounts):
                raise GuaranteeViolation.from_difference(
                    ViolationKind.WRONG_EFFECT, expected, actual
                )
        elif not self.restoring and actual != before.accounts:
            raise GuaranteeViolation.from_difference(
                ViolationKind.WRONG_EFFECT, before.accounts, actual
            )

    def _read_accounts(self, live: LiveShard) -> dict[str, AccountModel]:
        """Read all accounts as a client would, and record their identifiers."""
        actual = {}
        for account in list_accounts(live):
            reading = self._read_account(live, account)
            actual[account], self.account_readings[account] = reading.contents, reading
            self.remember(reading)
        return actual

    def remember(self, reading: AccountReading) -> None:
        """Record an account's identifiers, and fail if one now identifies a different object."""
        for name, meant in reading.names.items():
            known = self._names.setdefault(name, meant)
            if known != meant:
                raise GuaranteeViolation(
                    ViolationKind.ID_REUSED, f"{name} identified {known} and now identifies {meant}"
                )

    def _read_account(
        self, shard: LiveShard | RestoredShard, account: str, *, bodies: bool = False
    ) -> AccountReading:
        reading = self.message_factory.read_account(shard, account, bodies=bodies)
        assert reading is not None
        return reading

    # ---- operator actions ------------------------------------------------------------------------

    def create_cluster(self, name: str, rng: Random, **options: Any) -> SimulatedCluster:
        return SimulatedCluster(name, self.directory, self.clock, rng, **options)

    def tolerate_bucket_faults(self) -> AbstractContextManager[None]:
        """Return a context that ends a backup quietly if a fault of the bucket prevents it."""
        return nullcontext()

    async def begin(self) -> None:
        """Start the cluster and create the accounts."""
        self.cluster = self.create_cluster(
            "cluster-a",
            Random(self._seed),
            witness=self.uses_witness,
            proposed=self._proposed,
            applied=self._applied,
        )
        self.client = SimulatedClient(self.cluster)
        for account in ACCOUNTS:
            call = self.client.create_account(account)
            await self.run_call(account, "the account is created", lambda picture, _: picture, call)

    async def end(self) -> None:
        """Let every replica catch up and finish its repairs."""
        for node in self.cluster.members():
            if node is not self.cluster.leader:
                self.cluster.refill(node, 1.0)
        self.cluster.replicate_to_all()
        for node in self.cluster.members():
            await node.run_repairs()

    async def recover(self) -> None:
        """Run `mailraft unsafe recover` after a majority has been permanently lost.

        Raise ShardDestroyedError if there is nothing to continue from.
        """
        best = max(self.copies(), default=(0, 0))
        lost = await plan(self.cluster)
        if not best[0] and lost is not None and lost.survivor is None:
            self.log("no full replica remains")
            raise ShardDestroyedError
        if lost is None or lost.survivor is None:
            description = (
                f"recovery found no survivor, although a quarantined log reaches index {best[1]}"
            )
            raise GuaranteeViolation(
                ViolationKind.LOST,
                description,
                len(collect_message_numbers(self.timeline.get_at_log_end(*best).accounts)),
            )
        if is_witness(lost.survivor.replica_id):
            raise GuaranteeViolation(ViolationKind.LOST, "recovery would continue from a witness")
        if not set(ACCOUNTS) <= self.timeline.get_at_log_end(*best).accounts.keys():
            self.log("the only remaining replica is from before the accounts were created")
            raise ShardDestroyedError
        source = lost.leading_witness if lost.witness_span else lost.survivor
        assert source is not None
        chosen = source.last_term, source.last_index
        client_call = self._find_calls_in(source)
        self._check_witness_is_reported(lost, chosen)
        self.counts.witness_recoveries += lost.witness_span is not None
        node = await force(self.cluster, lost)
        self.log(f"the operator forces n{node.number}, whose log ends at index {chosen[1]}")
        before = self.timeline.now
        kept, surviving = self.timeline.get_at_log_end(*best), self.timeline.get_at_log_end(*chosen)
        self.counts.allowed_losses += len(
            collect_message_numbers(before.accounts) - collect_message_numbers(kept.accounts)
        )
        promised = self.promised.get("")
        is_of_this = promised is not None and self.timeline.is_in_newest_history(promised)
        self.before_recovery = promised if is_of_this else None
        self.timeline.branch_after(surviving)
        self.cluster.adopt_forced_replica(node)
        self.client = SimulatedClient(self.cluster)
        self._check_forced_replica(node, client_call)
        if kept is not surviving:
            await node.run_repairs()
            where = (
                "is still quarantined"
                if has_quarantined_copy(node)
                else "was removed from quarantine"
            )
            gone = sorted(
                collect_message_numbers(kept.accounts)
                - collect_message_numbers(self.timeline.now.accounts)
            )
            raise GuaranteeViolation(
                ViolationKind.LOST,
                f"a log up to index {best[1]} {where}, with messages {gone}",
                len(gone),
            )

    def _check_witness_is_reported(self, lost: LostGroup, chosen: tuple[int, int]) -> None:
        """Check that the operator is warned of a witness's entries that the recovery omits."""
        for node in self.cluster.members():
            is_ahead = node.is_witness and node.log_end > chosen
            if is_ahead and not lost.discards_witness_entries:
                description = f"the log of the witness n{node.number} is silently discarded"
                raise GuaranteeViolation(ViolationKind.LOST, description)

    def _find_calls_in(self, copy: SurveyedReplica) -> list[tuple[int, ClientCall]]:
        """Return the client calls in a surviving copy's log, with their indexes.

        Calls whose entries were overwritten by another leader are excluded.
        """
        end = copy.last_term, copy.last_index
        calls = [each for each in sorted(self._calls_by_entry.items()) if each[0][::-1] <= end]
        if not copy.copy:
            log = self.cluster.nodes[get_node_number(copy.replica_id)]
            calls = [each for each in calls if log.term_at(each[0][0]) == each[0][1]]
        return [(index, client_call) for (index, _), client_call in calls]

    def _check_forced_replica(self, node: SimulatedNode, log: list[tuple[int, ClientCall]]) -> None:
        """Check that the forced replica applied its entire log, including unacknowledged calls."""
        clock_ms, expected = self.timeline.now.clock_ms, dict(self.timeline.now.accounts)
        for index, client_call in log:
            if self.timeline.now.index < index:
                clock_ms = max(clock_ms, client_call.at_ms)
                was = expected.get(client_call.account, AccountModel())
                expected[client_call.account] = client_call.change(was, clock_ms)
        live = LiveShard(node.store, GROUP)
        actual = self._read_accounts(live)
        if actual != expected:
            raise GuaranteeViolation.from_difference(ViolationKind.LOST, expected, actual)
        self.timeline.add(ShardMoment(node.applied, read_shard_clock(live.view), actual))

    def elect(self) -> None:
        """Hold an election, which is needed if the leader is down or isolated."""
        led = self.cluster.leader
        if led is None or not self.cluster.elect():
            self.cluster.elect()
        now = self.cluster.leader
        if now is not led:
            self.log(f"n{now.number} is the leader" if now is not None else "there is no leader")

    async def poll(self) -> None:
        """Let `backup stream`, if it is running, archive the new log entries."""
        if self.stream is None or self.cluster.leader is None:
            return
        self.streamed.clear()
        await self.stream.step()
        if self.streamed and self.streamed[-1].behind_s < 1 and not self.streamed[-1].failed:
            self.promised[""] = self.timeline.now

    def on_stream_backup(self, manifest: BackupManifest, reason: str) -> None:
        """Record a backup that the backup stream has taken."""
        self.record_backup(manifest)
        self.log(f"the stream takes {self.format_backup_name(manifest.id)}: {reason}")

    def record_backup(self, manifest: BackupManifest) -> None:
        """Record that the given backup must restore the current state."""
        self.promised[""] = self.promised[manifest.id] = self.timeline.now

    async def restore(
        self,
        account: str,
        rng: Random | None,
        *,
        at_ms: int | None,
        into: str = "",
        keep_new: bool = False,
        before_recovery: bool = False,
    ) -> AccountModel:
        """Run `mailraft restore account`, and return the messages delivered while it ran.

        If a random number generator is given, it may schedule a delivery during the restore.
        """
        arrived = AccountModel()
        calls_left = rng.choice((0, rng.randrange(4, 12))) if rng is not None else 0

        async def before() -> None:
            nonlocal calls_left, arrived
            calls_left -= 1
            if not calls_left:
                number, mail = await self.deliver_concurrently(account)
                arrived = arrived.with_mail(number, mail)

        self.restoring = into or account
        try:
            await self.backups.restore_account(
                self.cluster,
                account,
                before,
                at_ms=at_ms,
                into=into,
                keep_new=keep_new,
                before_recovery=before_recovery,
            )
        finally:
            self.restoring = ""
        return arrived

    async def deliver_concurrently(self, account: str) -> tuple[int, MessageModel]:
        """Deliver a message concurrently with another operation; return its number and model."""
        number, raw = self.message_factory.write(20)

        def change(picture: AccountModel, clock_ms: int) -> AccountModel:
            return picture.with_mail(number, MessageModel(frozenset({INBOX}), clock_ms))

        call = SimulatedClient(self.cluster).deliver(raw, [account])
        if await self.run_call(account, f"message {number} is delivered", change, call):
            self.counts.acknowledged += 1
        return number, self.timeline.now.accounts[account].messages[number]

    async def restore_all(self, new: SimulatedCluster, fail_at_call: int) -> bool:
        """Run `mailraft restore cluster` and return whether it completed.

        If `fail_at_call` is nonzero, the connection is lost at the call with that number.
        """
        calls = 0

        async def before() -> None:
            nonlocal calls
            calls += 1
            if calls == fail_at_call:
                self.log(f"the restore is interrupted at call {calls}")
                raise errors.UnavailableError("the connection is lost")

        try:
            await self.backups.restore_cluster(self.cluster, new, before)
        except errors.UnavailableError:
            return False
        return True

    async def deliver_to_all(self, new: SimulatedCluster) -> dict[str, AccountModel]:
        """Deliver a message to every account that already exists in the target cluster."""
        arrived = {}
        assert new.leader is not None
        for account in list_accounts(LiveShard(new.leader.store, GROUP)):
            number, raw = self.message_factory.write(20)
            await SimulatedClient(new).deliver(raw, [account])
            reading = self._read_account(LiveShard(new.leader.store, GROUP), account)
            arrived[account] = AccountModel().with_mail(number, reading.contents.messages[number])
            self.log(f"{account} receives message {number} in the new cluster")
        return arrived

    def copies(self) -> list[tuple[int, int]]:
        """Return the last (term, index) of every remaining copy of the shard's log.

        A witness's log counts only if it continues a full replica or a copy of one.
        """
        log_ends = []
        witnesses = [each for each in self.cluster.members() if each.is_witness and each.serves]
        for node in self.cluster.nodes.values():
            if node.is_witness:
                continue
            if has_quarantined_copy(node):
                log_ends.append(node.quarantined_log_end)
            if node.up and not node.replica.stopped:
                log_ends.append(node.log_end)
        return log_ends + [
            witness.log_end
            for witness in witnesses
            if any(term and witness.term_at(index) == term for term, index in log_ends)
        ]

    # ---- final checks ----------------------------------------------------------------------------

    async def check_final_state(self) -> None:
        """Check that every replica and every backup contains the expected messages."""
        for node in self.cluster.list_full_members():
            live = LiveShard(node.store, GROUP)
            try:
                actual = self.read_all_accounts(live)
            except CorruptAccountError as error:
                raise GuaranteeViolation(ViolationKind.LOST, f"n{node.number}: {error}") from None
            if actual != self.timeline.now.accounts:
                where = f"n{node.number}: "
                raise GuaranteeViolation.from_difference(
                    ViolationKind.LOST, self.timeline.now.accounts, actual, where
                )
        self.check_backups()

    def check_backups(self) -> None:
        """Check that every backup restores the expected state, and that `verify` agrees."""
        problems = self.backups.problems(self.cluster) if self.promised else []
        for backup in self.promised:
            self.compare_backup(None, backup)
        if problems:
            raise GuaranteeViolation(ViolationKind.FALSE_ALARM, "; ".join(problems))

    def read_all_accounts(self, shard: LiveShard | RestoredShard) -> dict[str, AccountModel]:
        """Read all accounts and verify their bodies. Raise CorruptAccountError on a mismatch."""
        names = list_accounts(shard)
        return {each: self._read_account(shard, each, bodies=True).contents for each in names}

    def compare_backup(
        self, at_ms: int | None, backup: str = "", *, before_recovery: bool = False
    ) -> Accounts:
        """Check that a restore would read an expected state, and return the accounts it reads.

        Raise NotArchivedError if the requested state is not in the backups.
        """
        if before_recovery:
            assert self.before_recovery is not None
            moments = list(self.timeline.iter_previous_history(self.before_recovery))
        elif at_ms is None:
            moments = list(self.timeline.since(self.promised[backup]))
        else:
            moments = self.timeline.get_states_at(at_ms)
        name = (
            self.format_backup_name(backup)
            if at_ms is None
            else f"the time {self.format_time(at_ms)}"
        )
        name = "the state before the recovery" if before_recovery else name
        try:
            with self.backups.shard_at(
                self.cluster, at_ms, backup, before_recovery=before_recovery
            ) as shard:
                actual = self.read_all_accounts(shard)
        except (CorruptAccountError, DamagedBackupError) as error:
            raise GuaranteeViolation(self._classify_bad_backup(), f"{name}: {error}", 1) from None
        if all(actual != each.accounts for each in moments):
            # The candidate with the shortest difference is most likely the intended state.
            nearest = min(
                moments, key=lambda each: len(describe_differences(each.accounts, actual))
            )
            raise GuaranteeViolation.from_difference(
                self._classify_bad_backup(), nearest.accounts, actual, f"{name}: "
            )
        return actual

    def _classify_bad_backup(self) -> ViolationKind:
        """Classify a wrong backup by whether `backup verify` reports it."""
        return (
            ViolationKind.DETECTED_BAD_BACKUP
            if self.backups.problems(self.cluster)
            else ViolationKind.UNDETECTED_BAD_BACKUP
        )

    def format_backup_name(self, backup: str) -> str:
        """Return a deterministic name for a backup, because backup IDs are random."""
        return f"backup {list(self.promised).index(backup)}" if backup else "the newest backup"


def describe_differences(expected: Accounts, actual: Accounts) -> str:
    """Describe how the actual accounts differ from the expected ones."""
    parts = [
        f"{account}: {', '.join(expected.get(account, AccountModel()).differences(picture))}"
        for account, picture in actual.items()
        if picture != expected.get(account)
    ]
    gone = sorted(expected.keys() - actual.keys())
    return "; ".join(parts + ([f"no account {', '.join(gone)}"] if gone else []))


def collect_message_numbers(accounts: Accounts) -> set[int]:
    """Return the numbers of all messages in the accounts."""
    return {number for picture in accounts.values() for number in picture.messages}


def format_node_names(nodes: Iterable[SimulatedNode]) -> str:
    """Format the names of nodes for the history's log."""
    return " and ".join(f"n{each.number}" for each in nodes)

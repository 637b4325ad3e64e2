"""One random history: a cluster, its backups, and a model of the expected account contents.

The model is notified of every entry that a leader applies. A client's call must change the account
exactly as requested. The writes of a restore are checked after the restore has finished.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from tests.sim.disasters.calls import Client
from tests.sim.disasters.clock import START_MS, Clock
from tests.sim.disasters.cluster import Cluster
from tests.sim.disasters.nodes import Node
from tests.sim.disasters.past import Accounts, Moment, Past
from tests.sim.disasters.pictures import (
    INBOX,
    Live,
    Mail,
    NotWholeError,
    Picture,
    Post,
    Shown,
    accounts_of,
    clock_of,
)
from tests.sim.disasters.product import GROUP, Backups, force, keeps_aside, plan

from mailraft.cluster.backup.format.manifest import Manifest
from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.restoring.replay import ShardAt
from mailraft.cluster.backup.stream import Put, Stream
from mailraft.internal.v1.recovery_service_pb2 import SurveyedReplica
from mailraft.node.common.interfaces import Entry, EntryKind, node_of
from mailraft.wire import errors

ACCOUNTS = ("alice", "bob")
# The expected change to an account's contents, given the shard clock.
Change = Callable[[Picture, int], Picture]


class Kind(enum.StrEnum):
    """The kinds of guarantee that a history can violate."""

    LOST = "an acknowledged message was lost beyond what a forced recovery may lose"
    OTHERWISE = "a call had a different effect than requested"
    GIVEN_AGAIN = "an identifier of one message was reused for another"
    RESTORED = "a restore did not reproduce the backed-up state"
    NEW_LOST = "--keep-new removed a message that arrived after the backup"
    NEW_RENAMED = "--keep-new renamed a mailbox that was created after the backup"
    RUN_AGAIN = "a repeated cluster restore changed data that arrived in between"
    BACKED_UP = "a backup restores the wrong state, and verify reports no problem"
    BACKUP_TOLD = "a backup restores the wrong state, and verify reports it"
    FALSE_ALARM = "verify reports a problem in a correct backup"
    BROKE_OFF = "an operation that must succeed raised an error"


class Fault(BaseException):  # a BaseException, so that no handler converts it to an API error
    """A violated guarantee. `missing` is the number of messages that were lost."""

    def __init__(self, kind: Kind, what: str, missing: int = 0) -> None:
        super().__init__(kind, what, missing)
        self.kind, self.what, self.missing = kind, what, missing

    def __str__(self) -> str:
        return f"{self.kind}: {self.what}"

    @classmethod
    def between(cls, kind: Kind, wanted: Accounts, found: Accounts, where: str = "") -> Fault:
        """Build a violation that describes how the actual accounts differ from the expected
        ones.
        """
        return cls(kind, where + told(wanted, found), len(mails_of(wanted) - mails_of(found)))


@dataclass(slots=True)
class Asked:
    """A client's call. `done` is set once the account reflects the requested change."""

    account: str
    change: Change
    at_ms: int
    done: bool = False


@dataclass(slots=True)
class Counts:
    acknowledged: int = 0  # messages that were acknowledged
    given_up: int = 0  # acknowledged messages that a forced recovery was allowed to lose
    events: Counter[str] = field(default_factory=Counter)


class History:
    """The state of one simulated history, on which the steps in steps.py operate."""

    cluster: Cluster
    client: Client

    def __init__(self, folder: Path, seed: int) -> None:
        self.clock, self.post, self.past = Clock(), Post(), Past()
        self.counts, self.story = Counts(), list[str]()
        self.shown: dict[str, Shown] = {}  # as read from the most recent leader
        self.restoring = ""  # the account that a restore is writing to
        self.backups = Backups(folder / "backups", folder / "scratch")
        # The state that each backup must restore, by backup ID; "" stands for the newest backup.
        self.promised: dict[str, Moment] = {}
        self.stream: Stream | None = None
        self.streamed: list[Put] = []
        # The state that --before-recovery must restore, if a backup or the archive contains one.
        self.before_recovery: Moment | None = None
        self.others = 0  # the number of accounts and clusters created as restore targets
        self._asking: Asked | None = None
        # keyed by the index and term of the call's log entry
        self._asked: dict[tuple[int, int], Asked] = {}
        # Every identifier that clients have seen, and the object that it identified.
        self._names: dict[tuple[Any, ...], object] = {}
        self.folder = folder
        self._seed = seed

    def tell(self, line: str) -> None:
        self.story.append(f"{self.when(self.clock.now_ms)}  {line}")

    def when(self, time_ms: int) -> str:
        """Format a time relative to the start of the history."""
        days, rest = divmod(time_ms - START_MS, 86_400_000)
        seconds, ms = divmod(rest, 1000)
        return f"{days + 1}d {seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{ms:03}"

    # ---- client actions --------------------------------------------------------------------------

    async def ask(self, account: str, what: str, change: Change, call: Awaitable[Any]) -> bool:
        """Run a client call, check its effect, and return whether it was acknowledged."""
        asked = self._asking = Asked(account, change, self.clock.now_ms)
        try:
            await call
        except errors.UnavailableError as error:
            self.tell(f"{account}: {what} ({type(error).__name__})")
            return False
        finally:
            self._asking = None
        self.tell(f"{account}: {what}")
        if not asked.done:
            raise Fault(
                Kind.OTHERWISE, f"{what} was acknowledged, but {account} does not reflect it"
            )
        return True

    def _proposed(self, index: int, term: int) -> None:
        if self._asking is not None:
            self._asked[index, term] = self._asking

    def _applied(self, node: Node, entry: Entry) -> None:
        """Check an entry that a leader applied, unless an earlier leader already applied it."""
        if entry.kind is not EntryKind.COMMAND or entry.index <= self.past.now.index:
            return
        live = Live(node.store, GROUP)
        before, found = self.past.now, self._look(live)
        asked = self._asked.get((entry.index, entry.term))
        clock_ms = clock_of(live.view)
        self.past.add(Moment(entry.index, clock_ms, found))
        if asked is not None:
            was = before.accounts.get(asked.account, Picture())
            wanted = {**before.accounts, asked.account: asked.change(was, clock_ms)}
            asked.done = found == wanted
            if found not in (wanted, before.accounts):
                raise Fault.between(Kind.OTHERWISE, wanted, found)
        elif not self.restoring and found != before.accounts:
            raise Fault.between(Kind.OTHERWISE, before.accounts, found)

    def _look(self, live: Live) -> dict[str, Picture]:
        """Read all accounts as a client would, and record their identifiers."""
        found = {}
        for account in accounts_of(live):
            shown = self._shown(live, account)
            found[account], self.shown[account] = shown.picture, shown
            self.remember(shown)
        return found

    def remember(self, shown: Shown) -> None:
        """Record an account's identifiers, and fail if one now identifies a different object."""
        for name, meant in shown.names.items():
            known = self._names.setdefault(name, meant)
            if known != meant:
                raise Fault(
                    Kind.GIVEN_AGAIN, f"{name} identified {known} and now identifies {meant}"
                )

    def _shown(self, shard: Live | ShardAt, account: str, *, bodies: bool = False) -> Shown:
        shown = self.post.look(shard, account, bodies=bodies)
        assert shown is not None
        return shown

    # ---- operator actions ------------------------------------------------------------------------

    async def begin(self) -> None:
        """Start the cluster and create the accounts."""
        self.cluster = Cluster(
            "cluster-a",
            self.folder,
            self.clock,
            Random(self._seed),
            proposed=self._proposed,
            applied=self._applied,
        )
        self.client = Client(self.cluster)
        for account in ACCOUNTS:
            call = self.client.create_account(account)
            await self.ask(account, "the account is created", lambda picture, _: picture, call)

    async def end(self) -> None:
        """Let every replica catch up and finish its repairs."""
        for node in self.cluster.members():
            if node is not self.cluster.leader:
                self.cluster.refill(node, 1.0)
        self.cluster.settle_down()
        for node in self.cluster.members():
            await node.look_after_repairs()

    async def recover(self) -> None:
        """Run `mailraft unsafe recover` after a majority has been permanently lost."""
        best = max(self.copies())
        lost = await plan(self.cluster)
        if lost is None or lost.survivor is None:
            what = f"recovery found no survivor, although a quarantined log reaches index {best[1]}"
            raise Fault(Kind.LOST, what, len(mails_of(self.past.upto(best[1]).accounts)))
        chosen = lost.survivor.last_term, lost.survivor.last_index
        asked = self._asked_in(lost.survivor)
        node = await force(self.cluster, lost)
        self.tell(f"the operator forces n{node.number}, whose log ends at index {chosen[1]}")
        before = self.past.now
        kept, gone_on = self.past.upto(best[1]), self.past.upto(chosen[1])
        self.counts.given_up += len(mails_of(before.accounts) - mails_of(kept.accounts))
        promised = self.promised.get("")
        is_of_this = promised is not None and self.past.is_of_newest(promised)
        self.before_recovery = promised if is_of_this else None
        self.past.give_up_behind(gone_on)
        self.cluster.forced(node)
        self.client = Client(self.cluster)
        self._goes_on(node, asked)
        if kept is not gone_on:
            await node.look_after_repairs()
            where = "is still quarantined" if keeps_aside(node) else "was removed from quarantine"
            gone = sorted(mails_of(kept.accounts) - mails_of(self.past.now.accounts))
            raise Fault(
                Kind.LOST, f"a log up to index {best[1]} {where}, with messages {gone}", len(gone)
            )

    def _asked_in(self, copy: SurveyedReplica) -> list[tuple[int, Asked]]:
        """Return the client calls in a surviving copy's log, with their indexes.

        Calls whose entries were overwritten by another leader are excluded.
        """
        end = copy.last_term, copy.last_index
        found = [each for each in sorted(self._asked.items()) if each[0][::-1] <= end]
        if not copy.copy:
            log = self.cluster.nodes[node_of(copy.replica_id)]
            found = [each for each in found if log.term_at(each[0][0]) == each[0][1]]
        return [(index, asked) for (index, _), asked in found]

    def _goes_on(self, node: Node, log: list[tuple[int, Asked]]) -> None:
        """Check that the forced replica applied its entire log, including unacknowledged calls."""
        clock_ms, wanted = self.past.now.clock_ms, dict(self.past.now.accounts)
        for index, asked in log:
            if self.past.now.index < index:
                clock_ms = max(clock_ms, asked.at_ms)
                was = wanted.get(asked.account, Picture())
                wanted[asked.account] = asked.change(was, clock_ms)
        live = Live(node.store, GROUP)
        found = self._look(live)
        if found != wanted:
            raise Fault.between(Kind.LOST, wanted, found)
        self.past.add(Moment(node.applied, clock_of(live.view), found))

    def elect(self) -> None:
        """Hold an election, which is needed if the leader is down or isolated."""
        led = self.cluster.leader
        if led is None or not self.cluster.elect():
            self.cluster.elect()
        now = self.cluster.leader
        if now is not led:
            self.tell(f"n{now.number} is the leader" if now is not None else "there is no leader")

    async def poll(self) -> None:
        """Let `backup stream`, if it is running, archive the new log entries."""
        if self.stream is None or self.cluster.leader is None:
            return
        self.streamed.clear()
        await self.stream.step()
        if self.streamed and self.streamed[-1].behind_s < 1 and not self.streamed[-1].failed:
            self.promised[""] = self.past.now

    def took(self, manifest: Manifest, why: str) -> None:
        """Record a backup that the backup stream has taken."""
        self.has_backup(manifest)
        self.tell(f"the stream takes {self.named(manifest.id)}: {why}")

    def has_backup(self, manifest: Manifest) -> None:
        """Record that the given backup must restore the current state."""
        self.promised[""] = self.promised[manifest.id] = self.past.now

    async def restore(
        self,
        account: str,
        chance: Random | None,
        *,
        at_ms: int | None,
        into: str = "",
        keep_new: bool = False,
        before_recovery: bool = False,
    ) -> Picture:
        """Run `mailraft restore account`, and return the messages delivered while it ran.

        If a random number generator is given, it may schedule a delivery during the restore.
        """
        came = Picture()
        calls_left = chance.choice((0, chance.randrange(4, 12))) if chance is not None else 0

        async def before() -> None:
            nonlocal calls_left, came
            calls_left -= 1
            if not calls_left:
                number, mail = await self.arrives(account)
                came = came.with_mail(number, mail)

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
        return came

    async def arrives(self, account: str) -> tuple[int, Mail]:
        """Deliver a message concurrently with another operation; return its number and model."""
        number, raw = self.post.write(20)

        def change(picture: Picture, clock_ms: int) -> Picture:
            return picture.with_mail(number, Mail(frozenset({INBOX}), clock_ms))

        call = Client(self.cluster).deliver(raw, [account])
        if await self.ask(account, f"message {number} is delivered", change, call):
            self.counts.acknowledged += 1
        return number, self.past.now.accounts[account].mails[number]

    async def restore_all(self, new: Cluster, breaks_off: int) -> bool:
        """Run `mailraft restore cluster` and return whether it completed.

        If `breaks_off` is nonzero, the connection is lost at the call with that number.
        """
        calls = 0

        async def before() -> None:
            nonlocal calls
            calls += 1
            if calls == breaks_off:
                self.tell(f"the restore is interrupted at call {calls}")
                raise errors.UnavailableError("the connection is lost")

        try:
            await self.backups.restore_cluster(self.cluster, new, before)
        except errors.UnavailableError:
            return False
        return True

    async def mail_for_all(self, new: Cluster) -> dict[str, Picture]:
        """Deliver a message to every account that already exists in the target cluster."""
        came = {}
        assert new.leader is not None
        for account in accounts_of(Live(new.leader.store, GROUP)):
            number, raw = self.post.write(20)
            await Client(new).deliver(raw, [account])
            shown = self._shown(Live(new.leader.store, GROUP), account)
            came[account] = Picture().with_mail(number, shown.picture.mails[number])
            self.tell(f"{account} receives message {number} in the new cluster")
        return came

    def copies(self) -> list[tuple[int, int]]:
        """Return the last (term, index) of every remaining copy of the shard's log."""
        found = []
        for node in self.cluster.nodes.values():
            if keeps_aside(node):
                found.append(node.set_aside_end)
            if node.up and not node.replica.stopped:
                found.append(node.log_end)
        return found

    # ---- final checks ----------------------------------------------------------------------------

    async def judge(self) -> None:
        """Check that every replica and every backup contains the expected messages."""
        for node in self.cluster.members():
            live = Live(node.store, GROUP)
            try:
                found = self.all_of(live)
            except NotWholeError as error:
                raise Fault(Kind.LOST, f"n{node.number}: {error}") from None
            if found != self.past.now.accounts:
                where = f"n{node.number}: "
                raise Fault.between(Kind.LOST, self.past.now.accounts, found, where)
        problems = self.backups.problems(self.cluster) if self.promised else []
        for backup in self.promised:
            self.compare_backup(None, backup)
        if problems:
            raise Fault(Kind.FALSE_ALARM, "; ".join(problems))

    def all_of(self, shard: Live | ShardAt) -> dict[str, Picture]:
        """Read all accounts and verify their bodies. Raise CorruptAccountError on a mismatch."""
        names = accounts_of(shard)
        return {each: self._shown(shard, each, bodies=True).picture for each in names}

    def compare_backup(
        self, at_ms: int | None, backup: str = "", *, before_recovery: bool = False
    ) -> Accounts:
        """Check that a restore would read an expected state, and return the accounts it reads.

        Raise NotArchivedError if the requested state is not in the backups.
        """
        if before_recovery:
            assert self.before_recovery is not None
            moments = list(self.past.given_up(self.before_recovery))
        elif at_ms is None:
            moments = list(self.past.since(self.promised[backup]))
        else:
            moments = self.past.at(at_ms)
        name = self.named(backup) if at_ms is None else f"the time {self.when(at_ms)}"
        name = "the state before the recovery" if before_recovery else name
        try:
            with self.backups.shard_at(
                self.cluster, at_ms, backup, before_recovery=before_recovery
            ) as shard:
                found = self.all_of(shard)
        except (NotWholeError, DamagedBackupError) as error:
            raise Fault(self._told_by_verify(), f"{name}: {error}", 1) from None
        if all(found != each.accounts for each in moments):
            # The candidate with the shortest difference is most likely the intended state.
            nearest = min(moments, key=lambda each: len(told(each.accounts, found)))
            raise Fault.between(self._told_by_verify(), nearest.accounts, found, f"{name}: ")
        return found

    def _told_by_verify(self) -> Kind:
        """Classify a wrong backup by whether `backup verify` reports it."""
        return Kind.BACKUP_TOLD if self.backups.problems(self.cluster) else Kind.BACKED_UP

    def named(self, backup: str) -> str:
        """Return a deterministic name for a backup, because backup IDs are random."""
        return f"backup {list(self.promised).index(backup)}" if backup else "the newest backup"


def told(wanted: Accounts, found: Accounts) -> str:
    """Describe how the actual accounts differ from the expected ones."""
    parts = [
        f"{account}: {', '.join(wanted.get(account, Picture()).differences(picture))}"
        for account, picture in found.items()
        if picture != wanted.get(account)
    ]
    gone = sorted(wanted.keys() - found.keys())
    return "; ".join(parts + ([f"no account {', '.join(gone)}"] if gone else []))


def mails_of(accounts: Accounts) -> set[int]:
    """Return the numbers of all messages in the accounts."""
    return {number for picture in accounts.values() for number in picture.mails}


def names_of(nodes: Iterable[Node]) -> str:
    """Format the names of nodes for the history's log."""
    return " and ".join(f"n{each.number}" for each in nodes)

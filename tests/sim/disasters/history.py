"""One random history: a cluster, its backups, and a model that knows what has to be where.

The model is told of every entry that a leader applies. What a client asked for has to change the
account in just that way; what a restore writes is judged once it has ended.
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
# How a picture changes, given the shard's clock.
Change = Callable[[Picture, int], Picture]


class Kind(enum.StrEnum):
    """What can be wrong."""

    LOST = "acknowledged mail is lost that the rules do not give up"
    OTHERWISE = "a call did something else than it was asked for"
    GIVEN_AGAIN = "what a client knows one mail by was given to another"
    RESTORED = "a restore did not bring what was there"
    NEW_LOST = "--keep-new removed mail that came since"
    NEW_RENAMED = "--keep-new renamed a mailbox that was made since"
    RUN_AGAIN = "a restore of the cluster that was run again changed what came in between"
    BACKED_UP = "a backup does not give what was there, and verify says that all is well"
    BACKUP_TOLD = "a backup does not give what was there, as verify tells"
    FALSE_ALARM = "verify complains, and nothing is wrong"
    BROKE_OFF = "what has to work ended with an error"


class Fault(BaseException):  # no handler turns it into an error of the API
    """A promise that was broken. missing: mails that should be there."""

    def __init__(self, kind: Kind, what: str, missing: int = 0) -> None:
        super().__init__(kind, what, missing)
        self.kind, self.what, self.missing = kind, what, missing

    def __str__(self) -> str:
        return f"{self.kind}: {self.what}"

    @classmethod
    def between(cls, kind: Kind, wanted: Accounts, found: Accounts, where: str = "") -> Fault:
        """Accounts show something else than they should."""
        return cls(kind, where + told(wanted, found), len(mails_of(wanted) - mails_of(found)))


@dataclass(slots=True)
class Asked:
    """A client's call. done: the account shows what it was to do."""

    account: str
    change: Change
    at_ms: int
    done: bool = False


@dataclass(slots=True)
class Counts:
    acknowledged: int = 0  # mails
    given_up: int = 0  # of them, by the rules
    events: Counter[str] = field(default_factory=Counter)


class History:
    """Steps (steps.py) act on it."""

    cluster: Cluster
    client: Client

    def __init__(self, folder: Path, seed: int) -> None:
        self.clock, self.post, self.past = Clock(), Post(), Past()
        self.counts, self.story = Counts(), list[str]()
        self.shown: dict[str, Shown] = {}  # as the newest leader has them
        self.restoring = ""  # the account that is written to
        self.backups = Backups(folder / "backups", folder / "scratch")
        # What has to come back from backups, by the backup; "": from the newest there is.
        self.promised: dict[str, Moment] = {}
        self.stream: Stream | None = None
        self.streamed: list[Put] = []
        # What has to come back with --before-recovery, if the archive or a backup had anything.
        self.before_recovery: Moment | None = None
        self.others = 0  # accounts and clusters that were restored into
        self._asking: Asked | None = None
        self._asked: dict[tuple[int, int], Asked] = {}  # by index and term of its entry
        # What clients know parts of accounts by, and what it stands for.
        self._names: dict[tuple[Any, ...], object] = {}
        self.folder = folder
        self._seed = seed

    def tell(self, line: str) -> None:
        self.story.append(f"{self.when(self.clock.now_ms)}  {line}")

    def when(self, time_ms: int) -> str:
        """A time as a reader follows it."""
        days, rest = divmod(time_ms - START_MS, 86_400_000)
        seconds, ms = divmod(rest, 1000)
        return f"{days + 1}d {seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{ms:03}"

    # ---- what clients do

    async def ask(self, account: str, what: str, change: Change, call: Awaitable[Any]) -> bool:
        """A call of a client; whether it was acknowledged."""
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
            raise Fault(Kind.OTHERWISE, f"{what} was acknowledged, and {account} does not show it")
        return True

    def _proposed(self, index: int, term: int) -> None:
        if self._asking is not None:
            self._asked[index, term] = self._asking

    def _applied(self, node: Node, entry: Entry) -> None:
        """A leader has applied an entry, maybe one that another leader had applied before."""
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
        """All accounts as clients see them, who remember what they saw."""
        found = {}
        for account in accounts_of(live):
            shown = self._shown(live, account)
            found[account], self.shown[account] = shown.picture, shown
            self.remember(shown)
        return found

    def remember(self, shown: Shown) -> None:
        """As clients do: nothing that they know a mail by may ever stand for another."""
        for name, meant in shown.names.items():
            known = self._names.setdefault(name, meant)
            if known != meant:
                raise Fault(Kind.GIVEN_AGAIN, f"{name} was {known}, and is {meant} now")

    def _shown(self, shard: Live | ShardAt, account: str, *, bodies: bool = False) -> Shown:
        shown = self.post.look(shard, account, bodies=bodies)
        assert shown is not None
        return shown

    # ---- what operators do

    async def begin(self) -> None:
        """Accounts are made."""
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
            await self.ask(account, "the account is made", lambda picture, _: picture, call)

    async def end(self) -> None:
        """All that can heal does."""
        for node in self.cluster.members():
            if node is not self.cluster.leader:
                self.cluster.refill(node, 1.0)
        self.cluster.settle_down()
        for node in self.cluster.members():
            await node.look_after_repairs()

    async def recover(self) -> None:
        """`mailraft unsafe recover`, once a majority is lost for good."""
        best = max(self.copies())
        lost = await plan(self.cluster)
        if lost is None or lost.survivor is None:
            what = f"nothing goes on, and a quarantine has a log up to {best[1]}"
            raise Fault(Kind.LOST, what, len(mails_of(self.past.upto(best[1]).accounts)))
        chosen = lost.survivor.last_term, lost.survivor.last_index
        asked = self._asked_in(lost.survivor)
        node = await force(self.cluster, lost)
        self.tell(f"the operator has n{node.number} go on alone, with its log up to {chosen[1]}")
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
            where = "lies in a quarantine" if keeps_aside(node) else "was removed from a quarantine"
            gone = sorted(mails_of(kept.accounts) - mails_of(self.past.now.accounts))
            raise Fault(Kind.LOST, f"a log up to {best[1]} {where}, with mails {gone}", len(gone))

    def _asked_in(self, copy: SurveyedReplica) -> list[tuple[int, Asked]]:
        """What clients asked for, by its place in a copy's log: another leader may have put
        something else there.
        """
        end = copy.last_term, copy.last_index
        found = [each for each in sorted(self._asked.items()) if each[0][::-1] <= end]
        if not copy.copy:
            log = self.cluster.nodes[node_of(copy.replica_id)]
            found = [each for each in found if log.term_at(each[0][0]) == each[0][1]]
        return [(index, asked) for (index, _), asked in found]

    def _goes_on(self, node: Node, log: list[tuple[int, Asked]]) -> None:
        """All that was in the log counts, also what nobody was answered for."""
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
        """If there is a leader no more, or it is alone."""
        led = self.cluster.leader
        if led is None or not self.cluster.elect():
            self.cluster.elect()
        now = self.cluster.leader
        if now is not led:
            self.tell(f"n{now.number} leads" if now is not None else "nobody leads")

    async def poll(self) -> None:
        """`backup stream`, if it runs, asks for what is new."""
        if self.stream is None or self.cluster.leader is None:
            return
        self.streamed.clear()
        await self.stream.step()
        if self.streamed and self.streamed[-1].behind_s < 1 and not self.streamed[-1].failed:
            self.promised[""] = self.past.now

    def took(self, manifest: Manifest, why: str) -> None:
        """The stream has taken a backup."""
        self.has_backup(manifest)
        self.tell(f"the stream takes {self.named(manifest.id)}: {why}")

    def has_backup(self, manifest: Manifest) -> None:
        """What is there now has to come back from it."""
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
        """`mailraft restore account`; chance: of mail that arrives meanwhile, which is answered."""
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
        """A mail, whatever else goes on."""
        number, raw = self.post.write(20)

        def change(picture: Picture, clock_ms: int) -> Picture:
            return picture.with_mail(number, Mail(frozenset({INBOX}), clock_ms))

        call = Client(self.cluster).deliver(raw, [account])
        if await self.ask(account, f"mail {number} arrives", change, call):
            self.counts.acknowledged += 1
        return number, self.past.now.accounts[account].mails[number]

    async def restore_all(self, new: Cluster, breaks_off: int) -> bool:
        """`mailraft restore cluster`, whose connection may end at a call; whether it ended well."""
        calls = 0

        async def before() -> None:
            nonlocal calls
            calls += 1
            if calls == breaks_off:
                self.tell(f"it breaks off at call {calls}")
                raise errors.UnavailableError("the connection is lost")

        try:
            await self.backups.restore_cluster(self.cluster, new, before)
        except errors.UnavailableError:
            return False
        return True

    async def mail_for_all(self, new: Cluster) -> dict[str, Picture]:
        """Mail arrives in each account that is in another cluster already."""
        came = {}
        assert new.leader is not None
        for account in accounts_of(Live(new.leader.store, GROUP)):
            number, raw = self.post.write(20)
            await Client(new).deliver(raw, [account])
            shown = self._shown(Live(new.leader.store, GROUP), account)
            came[account] = Picture().with_mail(number, shown.picture.mails[number])
            self.tell(f"there {account} gets mail {number}")
        return came

    def copies(self) -> list[tuple[int, int]]:
        """Where the log ends, (term, index), in each copy of the shard that is left."""
        found = []
        for node in self.cluster.nodes.values():
            if keeps_aside(node):
                found.append(node.set_aside_end)
            if node.up and not node.replica.stopped:
                found.append(node.log_end)
        return found

    # ---- what has to be true in the end

    async def judge(self) -> None:
        """Every mail is accounted for, on every replica, and in every backup."""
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
        """Accounts with their very bytes. Raises NotWholeError."""
        names = accounts_of(shard)
        return {each: self._shown(shard, each, bodies=True).picture for each in names}

    def compare_backup(
        self, at_ms: int | None, backup: str = "", *, before_recovery: bool = False
    ) -> Accounts:
        """What a restore reads: that has to be what was there. Raises NotArchivedError."""
        if before_recovery:
            assert self.before_recovery is not None
            moments = list(self.past.given_up(self.before_recovery))
        elif at_ms is None:
            moments = list(self.past.since(self.promised[backup]))
        else:
            moments = self.past.at(at_ms)
        name = self.named(backup) if at_ms is None else f"the time {self.when(at_ms)}"
        name = "what was before the recovery" if before_recovery else name
        try:
            with self.backups.shard_at(
                self.cluster, at_ms, backup, before_recovery=before_recovery
            ) as shard:
                found = self.all_of(shard)
        except (NotWholeError, DamagedBackupError) as error:
            raise Fault(self._told_by_verify(), f"{name}: {error}", 1) from None
        if all(found != each.accounts for each in moments):
            # In words that say least: nearly the same is what it was meant to be.
            nearest = min(moments, key=lambda each: len(told(each.accounts, found)))
            raise Fault.between(self._told_by_verify(), nearest.accounts, found, f"{name}: ")
        return found

    def _told_by_verify(self) -> Kind:
        """What it is that a backup does not give what was there."""
        return Kind.BACKUP_TOLD if self.backups.problems(self.cluster) else Kind.BACKED_UP

    def named(self, backup: str) -> str:
        """For the story: ids have chance in them."""
        return f"backup {list(self.promised).index(backup)}" if backup else "the newest backup"


def told(wanted: Accounts, found: Accounts) -> str:
    """How accounts differ from what they should be."""
    parts = [
        f"{account}: {', '.join(wanted.get(account, Picture()).differences(picture))}"
        for account, picture in found.items()
        if picture != wanted.get(account)
    ]
    gone = sorted(wanted.keys() - found.keys())
    return "; ".join(parts + ([f"no account {', '.join(gone)}"] if gone else []))


def mails_of(accounts: Accounts) -> set[int]:
    """The numbers of all."""
    return {number for picture in accounts.values() for number in picture.mails}


def names_of(nodes: Iterable[Node]) -> str:
    """For the story."""
    return " and ".join(f"n{each.number}" for each in nodes)

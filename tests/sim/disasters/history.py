"""The state of one random history: a cluster, its client, its backups, and their model."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from random import Random
from typing import Any

from tests.sim.disasters.account_model import (
    AccountModel,
    CorruptAccountError,
    LiveShard,
    ReadableShard,
    get_user,
    list_accounts,
    read_aliases,
)
from tests.sim.disasters.backups import HistoryBackups
from tests.sim.disasters.clock import HOUR_MS, MINUTE_MS, START_MS
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.shard_model import ClientCall, ExpectedChange, ShardModel
from tests.sim.disasters.timeline import Accounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind
from tests.sim.disasters.world import SimulatedWorld

from mailraft.client import AsyncClient
from mailraft.client.ids import request_ids
from mailraft.wire import errors

USERS = ("alice", "bob")
CALL_S_MAX = 5.0
HOPELESS_CALL_S_MAX = 0.3  # This applies while the shard has no majority.

StepFunction = Callable[["DisasterHistory", Random], Awaitable[bool]]


@dataclass(slots=True)
class HistoryCounts:
    acknowledged: int = 0  # messages that were acknowledged
    allowed_losses: int = 0  # acknowledged messages that a forced recovery was allowed to lose
    events: Counter[str] = field(default_factory=Counter)  # the steps that had an effect
    details: Counter[str] = field(default_factory=Counter)  # what has happened in those steps


class DisasterHistory:
    """The state on which all steps operate. Await `begin` before the first one."""

    cluster: SimulatedCluster
    client: AsyncClient

    def __init__(self, world: SimulatedWorld, *, witness: bool = False) -> None:
        self.world = world
        self.clock = world.clock
        self.uses_witness = witness
        self.counts = HistoryCounts()
        self.story: list[str] = []
        self.model = ShardModel()
        self.timeline = self.model.timeline
        self.message_factory = self.model.message_factory
        self.backups = HistoryBackups(self)
        self.renames: list[tuple[str, str]] = []  # These have been begun, and may have been lost.
        self._names_drawn = 0

    def log(self, line: str) -> None:
        self.story.append(f"{self.format_time(self.clock.now_ms)}  {line}")

    def format_time(self, time_ms: int) -> str:
        """Format a time relative to the start of the history."""
        days, rest = divmod(time_ms - START_MS, 86_400_000)
        seconds, ms = divmod(rest, 1000)
        return f"{days + 1}d {seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{ms:03}"

    def draw_name(self, prefix: str) -> str:
        """Return a name that the history has never used."""
        self._names_drawn += 1
        return f"{prefix}{self._names_drawn}"

    async def run_step(self, name: str, step: StepFunction, rng: Random) -> None:
        """Let some time pass, run a step, and count the step if it had an effect."""
        self.clock.skip_ms(rng.choice((1, 1000, MINUTE_MS, HOUR_MS)) * rng.randrange(1, 10))
        self.counts.events[name] += 1
        if not await step(self, rng):
            self.counts.events[name] -= 1
        # An idle client does not learn of new nodes, so its operator must give it their addresses.
        if self._client_seeds.isdisjoint(self.cluster.nodes):
            await self.reconnect()

    # ---- the variations of a history with a bucket -----------------------------------------------

    def patch_nodes(self) -> AbstractContextManager[None]:
        return nullcontext()

    def create_cluster(self, name: str, **options: Any) -> SimulatedCluster:
        return SimulatedCluster(name, self.world.directory, self.world.network, **options)

    def suspend_bucket_faults(self) -> AbstractContextManager[None]:
        """Let all requests to a bucket succeed for a while."""
        return nullcontext()

    def put_back_lost_packs(self) -> bool:
        """Undo the loss of objects in a bucket, and return whether there was any."""
        return False

    def read_all_accounts(self, shard: ReadableShard) -> Accounts:
        """Read all accounts and verify their bodies. Raise CorruptAccountError on a mismatch."""
        read = self.message_factory.read_account
        accounts = {name: read(shard, name).contents for name in list_accounts(shard)}
        return accounts | read_aliases(shard)

    # ---- clients ---------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Start the cluster and create the accounts."""
        self.cluster = self.create_cluster("a", witness=self.uses_witness, observer=self.model)
        await self.cluster.start()
        self._connect()
        for user in USERS:
            create = change_account(user, lambda contents, _: contents)
            await self.run_call(f"{user} is created", create, self.client.create_account, user)
        await self.cluster.wait_until(lambda: self.cluster.is_level, "the first accounts")

    async def reconnect(self) -> None:
        """Replace the client with one that knows the nodes that exist now."""
        await self.client.close()
        self._connect()

    def _connect(self) -> None:
        self.client = self.cluster.connect()
        self._client_seeds = set(self.cluster.nodes)

    @property
    def accounts(self) -> Accounts:
        """The accounts and aliases in the newest state of the shard."""
        return self.timeline.now.accounts

    def list_user_accounts(self) -> list[str]:
        """Return the current names of the accounts of USERS."""
        return sorted(name for name in self.model.readings if get_user(name) in USERS)

    def choose_account(self, rng: Random) -> str:
        return rng.choice(self.list_user_accounts())

    async def run_call(
        self, description: str, change: ExpectedChange, method: Callable, *arguments, **options
    ) -> bool:
        """Call a method of the client, check its effect, and return whether it was acknowledged."""
        request_id = request_ids.next()
        call = ClientCall(change)
        self.model.calls[request_id] = call
        deadline_s = CALL_S_MAX if self.cluster.can_serve else HOPELESS_CALL_S_MAX
        try:
            await method(*arguments, **options, request_id=request_id, deadline_s=deadline_s)
        except (errors.UnavailableError, errors.TimedOutError) as error:
            self.log(f"{description} ({type(error).__name__}: {error})")
            self.counts.details["calls that failed"] += 1
            return False
        self.log(description)
        if not call.applied_index:
            problem = f'"{description}" was acknowledged, but the shard does not reflect it'
            raise GuaranteeViolation(ViolationKind.WRONG_EFFECT, problem)
        return True

    async def run_with_event(
        self, work: Coroutine[Any, Any, Any], calls: int, event: Callable[[], Awaitable[object]]
    ) -> Any:
        """Run an operation, and begin an event when it makes its call with the number `calls`."""
        started: list[asyncio.Task[object]] = []

        def count_call() -> None:
            nonlocal calls
            calls -= 1
            if not calls:
                started.append(asyncio.ensure_future(event()))

        self.world.network.on_operator_call = count_call
        try:
            return await work
        finally:
            self.world.network.on_operator_call = lambda: None
            await asyncio.gather(*started)

    async def run_until_killed(self, work: Coroutine[Any, Any, Any], calls: int) -> bool:
        """Run a command, kill it at its call with this number, and return whether it has ended."""
        task = asyncio.create_task(work)

        async def kill() -> None:
            task.cancel()

        await self.run_with_event(asyncio.wait([task]), calls, kill)
        if task.cancelled():
            self.log(f"the command is killed at call {calls}")
            await asyncio.sleep(0.1)  # Its last write may still take effect.
            return False
        task.result()
        return True

    # ---- the final checks ------------------------------------------------------------------------

    def check_replicas(self) -> None:
        """Check that every replica contains the expected messages."""
        for node in self.cluster.list_full_members():
            where = f"n{node.number}: "
            try:
                actual = self.read_all_accounts(LiveShard(node.store, GROUP))
            except CorruptAccountError as error:
                raise GuaranteeViolation(ViolationKind.LOST, f"{where}{error}") from None
            if actual != self.accounts:
                raise GuaranteeViolation.from_difference(
                    ViolationKind.LOST, self.accounts, actual, where
                )


def change_account(
    name: str, change: Callable[[AccountModel, int], AccountModel]
) -> ExpectedChange:
    """Return the change to a shard that consists of a change to one account."""
    return lambda accounts, clock_ms: {
        **accounts,
        name: change(accounts.get(name, AccountModel()), clock_ms),
    }


def format_node_names(nodes: Iterable[SimulatedNode]) -> str:
    """Format the names of nodes for the history's log."""
    return " and ".join(f"n{each.number}" for each in nodes)

"""A random history of users and of an operator, after each step of which the clients synchronize.

A wrong clock shows an arbitrary time. It never repeats the very second in which a destroyed cluster
assigned an ID, because nothing that a new cluster knows could prevent that collision.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.sim.identity_model.clock import HostClock
from tests.sim.identity_model.cluster import ModelCluster
from tests.sim.identity_model.registry import IdRegistry, ModelAccount
from tests.sim.identity_model.users import Users

from mailraft.wire import errors
from waiting import wait_until

OLD_LEVEL = 8  # Accounts of this level, which is that of 1.0.0, count their IDs from 1.
NAMES = ("anna", "bert", "cleo", "dirk", "emma")
SHARDS_MAX = 3
CACHE_AGE_S = 600
HOUR_S = 3_600
DAY_S = 24 * HOUR_S
CLOCK_ERRORS_S = (120, DAY_S, 30 * DAY_S, 400 * DAY_S)

# The values are the weights with which the steps are drawn.
USER_STEPS = {
    "deliver": 3,
    "expunge": 3,
    "create_many_folders": 2,
    "delete_folder": 2,
    "rename_folder": 1,
    "save_filter": 2,
}
# These steps keep all IDs at every feature level.
OLD_LEVEL_STEPS = {
    "back_up": 3,
    "export": 2,
    "restore_in_place": 2,
    "split_shard": 1,
    "recover": 1,
}
OPERATOR_STEPS = OLD_LEVEL_STEPS | {
    "rename_account": 4,
    "create_namesake": 2,
    "restore_deleted_account": 2,
    "import_export": 4,
    "restore_into_empty_cluster": 2,
    "restore_into_used_cluster": 1,
    "rebuild_cluster": 1,
    "set_clock": 2,
}


class Backup(NamedTuple):
    """A backup store, with the accounts that it holds and the number of its shards."""

    store: Path
    accounts: dict[str, ModelAccount]
    shards: int


class Export(NamedTuple):
    """The exported mail of an account."""

    directory: Path
    account: ModelAccount


class IdentityScenario:
    """One history. It records its violations in the registry, and its steps in `log`."""

    def __init__(self, directory: Path, seed: int, clock: HostClock, registry: IdRegistry) -> None:
        self._directory = directory
        self._rng = random.Random(seed)
        self._clock = clock
        self._counts = registry.counts
        self._registry = registry
        self.log: list[str] = []
        self._users = Users(self._rng, self._registry)
        self._numbers = itertools.count(1)
        self._accounts: dict[str, ModelAccount] = {}
        self._backups: list[Backup] = []
        self._exports: list[Export] = []
        self._starts_at_old_level = seed % 3 == 0

    @property
    def _cluster(self) -> ModelCluster:
        return self._users.cluster

    async def run(self, steps: int) -> None:
        """Run this many steps of the operator, with steps of the users between them."""
        level = OLD_LEVEL if self._starts_at_old_level else None
        old_steps = self._rng.randint(1, 1 + steps // 3) if self._starts_at_old_level else 0
        self._users.cluster = ModelCluster(self._make_path("cluster"), 2, level)
        try:
            await self._cluster.start()
            self._note("the creation of the accounts")
            for name in NAMES[:2]:
                await self._use(await self._create_account(name))
            for _ in range(old_steps):
                await self._take_step(OLD_LEVEL_STEPS)
            if self._starts_at_old_level:
                await self._finalize()
            for _ in range(steps - old_steps):
                await self._take_step(OPERATOR_STEPS)
            self._note("the last step")
            await self._use_all()
        finally:
            await self._cluster.aclose()

    async def _take_step(self, weights: dict[str, int]) -> None:
        await self._take_user_steps(self._choose_account())
        # Most steps follow each other at once, so that counters can run ahead of the clock.
        self._clock.elapsed_s += self._rng.choice([0, 0, 0, 5, HOUR_S])
        step = self._draw(weights)
        await getattr(self, f"_{step}")()
        self._counts[step.replace("_", " ")] += 1

    async def _take_user_steps(self, account: ModelAccount) -> None:
        for _ in range(self._rng.randint(1, 3)):
            step = self._draw(USER_STEPS)
            self._note(f"{step} in {account.name}")
            await getattr(self._users, step)(account)
        await self._users.synchronize(account, presents_old_ids=False)

    async def _use(self, account: ModelAccount) -> None:
        """Let an account assign new IDs, which reveal a counter that has gone back."""
        self._clock.advance(CACHE_AGE_S)
        await self._users.create_folder(account)
        await self._users.deliver(account)
        await self._users.check_filter(account)
        await self._users.synchronize(account, presents_old_ids=True)

    async def _use_all(self) -> None:
        for account in self._accounts.values():
            await self._use(account)

    # ---- Steps that concern one account ----------------------------------------------------------

    async def _rename_account(self) -> None:
        account = self._choose_account()
        name = self._rng.choice([each for each in NAMES if each != account.name])
        await self._free_name(name)
        await self._run(f"account rename {account.name} {name} --yes")
        del self._accounts[account.name]
        self._accounts[name] = account._replace(name=name)
        await self._use(self._accounts[name])

    async def _create_namesake(self) -> None:
        name = self._rng.choice(NAMES[:3])
        await self._free_name(name)
        self._note(f"the creation of another {name}")
        await self._use(await self._create_account(name))

    async def _restore_in_place(self) -> None:
        account = self._choose_account()
        backup = await self._choose_backup(lambda each: account in each.accounts.values())
        option = self._rng.choice(["", "", "--keep-new"])
        await self._run(f"restore account {account.name} --store {backup.store} {option}")
        await self._use(account)

    async def _restore_deleted_account(self) -> None:
        backup = await self._choose_backup()
        account = self._rng.choice(list(backup.accounts.values()))
        await self._free_name(account.name)
        await self._run(f"restore account {account.name} --store {backup.store}")
        if self._find_account_of(account.owner):
            # The owner's clients stay with the account that has another name by now.
            account = account._replace(owner=next(self._numbers))
        self._accounts[account.name] = account
        await self._use(account)

    async def _export(self) -> Export:
        export = Export(self._make_path("export"), self._choose_account())
        await self._run(f"mail export {export.account.name} {export.directory} --format maildir")
        self._exports.append(export)
        return export

    async def _import_export(self) -> None:
        if self._exports and self._rng.random() < 0.5:
            export = self._rng.choice(self._exports)
        else:
            export = await self._export()
            if self._rng.random() < 0.5:
                await self._use(export.account)
        owner = export.account.owner
        name = (self._find_account_of(owner) or export.account).name
        await self._free_name(name)
        account = await self._create_account(name, owner)
        state = self._make_path("import-state")
        option = self._rng.choice(["", "--keep-uids", "--keep-uids"])
        await self._run(f"mail import {name} {export.directory} --state {state} {option}")
        await self._use(account)

    # ---- Steps that concern the cluster ----------------------------------------------------------

    async def _finalize(self) -> None:
        await self._run("upgrade finalize --yes")
        await wait_until(lambda: self._cluster.get_current_map().feature_level > OLD_LEVEL)
        self._counts["finalize"] += 1
        await self._use_all()

    async def _back_up(self) -> Backup:
        store = self._make_path("store")
        if self._rng.random() < 0.5:
            await self._run(f"backup create --store {store}")
        else:
            self._note(f"backup stream --store {store}")
            async with self._cluster.archive_log(store):
                await self._take_user_steps(self._choose_account())
        shards = len(self._cluster.get_current_map().shards)
        self._backups.append(Backup(store, dict(self._accounts), shards))
        return self._backups[-1]

    async def _split_shard(self) -> None:
        shards = self._cluster.get_current_map().shards
        if len(shards) < SHARDS_MAX:
            await self._run(f"shard split s{self._rng.choice(shards).id} --wait")
            await self._use_all()

    async def _recover(self) -> None:
        self._note("the loss of contact with the surviving replicas")
        copy = await self._cluster.copy_replicas(self._make_path("replicas"))
        accounts = dict(self._accounts)
        await self._use_all()
        await self._take_user_steps(self._choose_account())
        if self._cluster.get_current_map().feature_level > OLD_LEVEL:
            lost_step = self._rng.choice([self._rename_account, self._create_namesake])
            await lost_step()
        self._note("the forced recovery")
        await self._cluster.recover_from(copy)
        self._accounts = accounts
        await self._use_all()

    async def _restore_into_empty_cluster(self) -> None:
        backup = await self._choose_backup()
        await self._replace_cluster(backup.shards)
        await self._restore_cluster(backup)

    async def _restore_into_used_cluster(self) -> None:
        backup = await self._choose_backup()
        await self._replace_cluster(self._rng.randint(1, 2))
        # The shards of a cluster with an account cannot be replaced, so the mail is copied.
        await self._cluster.client.create_account(f"early{next(self._numbers)}")
        await self._restore_cluster(backup)

    async def _restore_cluster(self, backup: Backup) -> None:
        await self._run(f"restore cluster --store {backup.store}")
        self._accounts = dict(backup.accounts)
        await self._use_all()

    async def _rebuild_cluster(self) -> None:
        await self._replace_cluster(2)
        for name in list(self._accounts):
            await self._use(await self._create_account(name))

    async def _set_clock(self) -> None:
        earlier_error_s = self._clock.error_s
        if earlier_error_s:
            self._clock.error_s = 0
        else:
            size_s = self._rng.choice(CLOCK_ERRORS_S) * self._rng.uniform(1, 2)
            self._clock.error_s = self._rng.choice([-size_s, size_s])
        self._note(f"a change of the clock's error to {self._clock.error_s:.0f} s")
        if self._clock.error_s < earlier_error_s:
            # A shard that is far ahead refuses writes until the operator confirms the time.
            await self._run("clock rewind")
        await self._use_all()

    # ---- Helpers ---------------------------------------------------------------------------------

    def _note(self, step: str) -> None:
        self.log.append(step.replace(f"{self._directory}/", "").strip())
        self._registry.step = f"step {len(self.log)} ({self.log[-1]})"

    async def _run(self, line: str) -> None:
        self._note(line)
        await self._cluster.run(line)

    def _draw(self, weights: dict[str, int]) -> str:
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _make_path(self, prefix: str) -> Path:
        return self._directory / f"{prefix}{next(self._numbers)}"

    def _choose_account(self) -> ModelAccount:
        return self._rng.choice(list(self._accounts.values()))

    def _find_account_of(self, owner: int) -> ModelAccount | None:
        return next((each for each in self._accounts.values() if each.owner == owner), None)

    async def _choose_backup(self, is_suitable: Callable[[Backup], bool] = bool) -> Backup:
        """Return an earlier backup, or a new one, after which clients may see more mail."""
        suitable = list(filter(is_suitable, self._backups))
        if suitable and self._rng.random() < 0.6:
            return self._rng.choice(suitable)
        backup = await self._back_up()
        if self._rng.random() < 0.6:
            await self._use_all()
            await self._take_user_steps(self._choose_account())
        return backup

    async def _create_account(self, name: str, owner: int = 0) -> ModelAccount:
        await self._cluster.client.create_account(name)
        creation = next(self._numbers)
        self._accounts[name] = ModelAccount(name, owner or creation, creation)
        return self._accounts[name]

    async def _free_name(self, name: str) -> None:
        if self._accounts.pop(name, None):
            await self._run(f"account delete {name} --yes")
        with suppress(errors.AliasNotFoundError):
            await self._cluster.client.delete_alias(name)

    async def _replace_cluster(self, shards: int) -> None:
        await self._cluster.aclose()
        # No operator replaces a cluster within the seconds by which a UIDVALIDITY can be ahead.
        self._clock.elapsed_s += HOUR_S
        self._note(f"the start of a new cluster with {shards} shards")
        self._users.cluster = ModelCluster(self._make_path("cluster"), shards)
        await self._cluster.start()

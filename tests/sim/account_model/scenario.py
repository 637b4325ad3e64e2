"""One random history of an account: renames and restores while it is in use, with kills.

The administrator's client is intercepted. Between any two of its calls, the user may act, a node
may restart, or the command may be killed, after which none of its calls is sent.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tests.sim.account_model.meddler import Meddler
from tests.sim.account_model.model import AccountChecker, ModelAccount
from tests.sim.account_model.user import User

from filtered_mail import FilteringGateway
from mailraft.accounts.addresses.rename_guard import AddressMovingError
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.renaming.domains import rename_domain
from mailraft.client import AsyncClient
from mailraft.cluster.backup import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import RestoreTarget, restore_account
from mailraft.wire.credentials import Insecure
from three_nodes import ThreeNodes

DOMAINS = [f"d{number}.example" for number in range(40)]
KILLS_MAX = 4  # The command runs to its end after this many kills.
TURN_S = 0.25  # A command waits this long for a user whom it may be blocking itself.
COMMAND_DEADLINE_S = 300.0
CALL_DEADLINE_S = 60.0  # A killed rename can block the writes of an account for a part of this.

Command = Callable[[AsyncClient], Awaitable[object]]


class _InterceptedDispatcher:
    """A dispatcher that awaits `on_call` before each call is sent, and after its response."""

    def __init__(self, dispatcher, on_call: Callable[[bool], Awaitable[None]]) -> None:
        self._dispatcher, self._on_call = dispatcher, on_call

    def __getattr__(self, name: str):
        return getattr(self._dispatcher, name)

    async def unary(self, *arguments):
        await self._on_call(False)
        response = await self._dispatcher.unary(*arguments)
        await self._on_call(True)
        return response


class Scenario:
    """The person anna, a catch-all that must stay empty, and an administrator."""

    def __init__(
        self,
        nodes: ThreeNodes,
        client: AsyncClient,
        gateways: list[FilteringGateway],
        directory: Path,
        seed: int,
        counts: Counter,
    ) -> None:
        self._nodes, self._client, self._counts = nodes, client, counts
        self._random, self._numbers = random.Random(seed), itertools.count(1)
        self._store = DirectoryStore(directory / "backups", create=True)
        self._resolver, self._checker = AddressResolver(client, DOMAINS), AccountChecker(client)
        self._name, self._domains = f"anna@{DOMAINS[0]}", iter(DOMAINS[1:])
        self._backup: tuple[str, ModelAccount] | None = None
        self._meddler: Meddler | None = None
        self._turn: asyncio.Task[None] | None = None
        self._next_name, self._is_backup_current = "", False
        self.log: list[str] = []
        self.user = User(client, gateways, self._resolver, self._name, seed, self.log)

    async def run(self, commands: int) -> None:
        """Run random commands, and compare the account with the model after each."""
        catch_all = "office@catch.example"
        for name in (self._name, catch_all):
            await self._client.create_account(name)
        await self._client.set_alias(f"@{DOMAINS[0]}", [catch_all])
        await self._client.set_alias(f"team@{DOMAINS[0]}", [self._name])
        self.user.addresses.append(f"team@{DOMAINS[0]}")
        steps = {
            self._rename_account: 4,
            self._rename_domain: 2,
            self._back_up: 2,
            self._restore_in_place: 2,
            self._restore_into_new_account: 1,
            self._change_quota: 1,
        }
        try:
            for _ in range(commands):
                for _ in range(self._random.randrange(25)):
                    await self.user.act()
                (step,) = self._random.choices(list(steps), list(steps.values()))
                await step()
                await self._checker.check(self._name, self.user.model)
                usage = (await self._client.get_account(catch_all)).usage
                assert usage.messages == 0, "the catch-all has received mail"
                self._counts["checks"] += 1
        finally:
            if self._turn is not None:
                self._turn.cancel()
                await asyncio.gather(self._turn, return_exceptions=True)
            user = self.user
            self._counts.update(
                operations=user.operations, deliveries=user.deliveries, deferrals=user.deferrals
            )

    # ---- Commands

    async def _rename_account(self) -> None:
        old, domain = self._name, self._name.partition("@")[2]
        new = f"anna{next(self._numbers)}@{domain}"
        earlier = [each for each in self.user.addresses if each.startswith("anna")]
        earlier = [each for each in earlier if each != old and each.endswith(f"@{domain}")]
        if earlier and self._random.random() < 0.3:
            new = self._random.choice(earlier)
        await self._rename(new, lambda client: rename_account(client, old, new, domains=DOMAINS))
        self._counts["account renames"] += 1

    async def _rename_domain(self) -> None:
        (local_part, _, old), new = self._name.partition("@"), next(self._domains)
        await self._rename(f"{local_part}@{new}", lambda client: rename_domain(client, old, new))
        self._counts["domain renames"] += 1

    async def _rename(self, new: str, command: Command) -> None:
        self.log.append(f"admin: rename {self._name} to {new}")
        self._next_name = new
        await self._run_with_kills(command, with_user=True)
        await self._learn_next_name()
        self._name, self._next_name, self._is_backup_current = new, "", False
        for address in (new, *self.user.addresses):
            assert await self._resolver.find_login_account(address) == new, f"login as {address}"

    async def _learn_next_name(self) -> None:
        """Use the new address from the first moment in which it reaches the user or is deferred."""
        name = self._next_name
        if name and name not in self.user.addresses:
            with suppress(AddressMovingError):
                if not await self._resolver.find_login_account(name):
                    return
            self.user.addresses.append(name)

    async def _change_quota(self) -> None:
        """Remove the quota, or set one that the account exceeds."""
        model = self.user.model
        model.max_messages = 0 if model.max_messages else model.count_messages() // 2
        await self._client.update_account(self._name, max_messages=model.max_messages)
        self.log.append(f"admin: set the quota to {model.max_messages} messages")

    async def _back_up(self) -> None:
        await self._checker.check(self._name, self.user.model)  # This learns the internal times.
        async with BackupNodeClient(self._nodes.map, Insecure()) as nodes:
            await create.create(nodes, self._store)
        self._backup = self._name, copy.deepcopy(self.user.model)
        self._is_backup_current = True
        self.log.append("admin: back up")
        self._counts["backups"] += 1

    async def _restore(self, client: AsyncClient, name: str, into: str = "") -> None:
        async with BackupNodeClient(self._nodes.map, Insecure()) as nodes:
            target = RestoreTarget(client, nodes)
            await restore_account(self._store, self._nodes.map.cluster_id, target, name, into=into)

    async def _restore_in_place(self) -> None:
        """Return the account to the state of a backup that is newer than its last rename."""
        if not self._is_backup_current:
            await self._back_up()
            for _ in range(self._random.randrange(40)):
                await self.user.act()
        name, saved = self._backup
        if self._random.random() < 0.5:
            await self._restore_while_in_use(name)
        self.log.append("admin: restore in place")
        await self._run_with_kills(lambda client: self._restore(client, name), with_user=False)
        restored = copy.deepcopy(saved)
        restored.passwords = self.user.model.passwords  # A restore never revives a password.
        restored.max_messages = self.user.model.max_messages  # Nor does it change the quota.
        self.user.model = restored
        # Messages that the account still had keep their UIDs, so the others follow them.
        await self._checker.check(name, restored, ordered=False)
        self._counts["restores"] += 1

    async def _restore_while_in_use(self, name: str) -> None:
        """Restore an account that keeps changing, which has no single correct result.

        The restore must finish, and keep the mail that arrives after its first call. A second
        restore must then reach the backup's state from whatever is left.
        """
        self.log.append("admin: restore in place while the account is in use")
        self._meddler = Meddler(self._client, name, self._random.getrandbits(32), self.log)

        async def restore(client: AsyncClient) -> None:
            await self._finish_turn()
            self._meddler.begin_restore()
            await self._restore(client, name)

        await self._run_with_kills(restore, with_user=True)
        await self._meddler.check_deliveries()
        self._counts.update(operations=self._meddler.operations, restores=1)
        self._meddler = None

    async def _restore_into_new_account(self) -> None:
        if self._backup is None:
            await self._back_up()
        (name, saved), into = self._backup, f"copy{next(self._numbers)}@catch.example"
        self.log.append(f"admin: restore {name} into {into}")
        await self._run_with_kills(lambda client: self._restore(client, name, into), with_user=True)
        # Another account must not start to forward mail, so its script is not activated.
        await self._checker.check(into, replace(saved, script=b""), is_owner=False)
        self._counts["restores"] += 1

    # ---- Interference

    async def _run_with_kills(self, command: Command, *, with_user: bool) -> None:
        """Run a command again and again, as an administrator would, until it is not killed."""
        activity = self._random.choice([0.05, 0.2, 0.6]) * with_user
        for kills in itertools.count():
            is_doomed = kills < KILLS_MAX and self._random.random() < 0.6
            calls = int(self._random.expovariate(1 / 80)) if is_doomed else -1
            if await self._attempt(command, calls, activity):
                break
            self.log.append(f"admin: killed after {calls // 2} calls")
            self._counts["kills"] += 1
            for _ in range(self._random.randrange(4) * with_user):
                await self._give_turn()
        await self._finish_turn()

    async def _attempt(self, command: Command, calls: int, activity: float) -> bool:
        """Run a command, kill it after `calls` interceptions, and return whether it finished."""
        is_killed = False

        async def on_call(has_response: bool) -> None:
            nonlocal calls, is_killed
            if calls == 0 and not is_killed:
                is_killed = True
                task.cancel()
            if is_killed:
                raise asyncio.CancelledError
            calls -= 1
            if self._meddler is not None and has_response:
                self._meddler.is_restore_running = True
            if self._random.random() < activity:
                await self._give_turn()

        addresses = [node.address for node in self._nodes.map.nodes]
        async with AsyncClient(addresses, insecure=True, deadline_s=CALL_DEADLINE_S) as client:
            await client.cluster_map()
            transport = client._transport
            transport.dispatcher = _InterceptedDispatcher(transport.dispatcher, on_call)
            task = asyncio.ensure_future(command(client))
            await asyncio.wait([task], timeout=COMMAND_DEADLINE_S)
            assert not task.cancel(), "the command does not finish"
            if is_killed:
                with suppress(asyncio.CancelledError):
                    task.exception()
                return False
            task.result()
            return True

    async def _give_turn(self) -> None:
        """Let the user act or a node restart, unless the previous turn is still waiting."""
        if self._turn is not None and self._turn.done():
            self._turn.result()
            self._turn = None
        if self._turn is None:
            self._turn = asyncio.create_task(self._take_turn())
            await asyncio.wait([self._turn], timeout=TURN_S)

    async def _finish_turn(self) -> None:
        if self._turn is not None:
            await self._turn
            self._turn = None

    async def _take_turn(self) -> None:
        if self._random.random() < 0.004:
            number = self._random.choice(list(self._nodes.running))
            self.log.append(f"node {number} restarts")
            await self._nodes.stop(number)
            await self._nodes.start(number)
            self._counts["node restarts"] += 1
        elif self._meddler is not None:
            await self._meddler.act()
        else:
            await self._learn_next_name()
            await self.user.act()

"""Makes one round of random concurrent changes, most of which concern the same few accounts."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Iterator

from tests.sim.admin_races.checker import Operation
from tests.sim.admin_races.processes import AdministeredSite, Outcome
from tests.sim.admin_races.snapshot import GROUPS, INNER_ALIASES, OUTER_ALIASES, USERS, Snapshot

from mailraft.accounts.renaming.intents import Stage, list_unfinished

PEOPLE = 10
ADMINISTRATORS = 8
CHANGES_EACH = 3
ATTEMPTS_MAX = 5


class Round:
    """The operations between two snapshots. `numbers` provides the numbers of new people."""

    def __init__(
        self, site: AdministeredSite, before: Snapshot, rng: random.Random, numbers: Iterator[int]
    ) -> None:
        self.history: list[Operation] = []
        self._site = site
        self._before = before
        self._rng = rng
        self._numbers = numbers
        self._people = sorted(before.people)
        self._contested = rng.sample(self._people, min(3, len(self._people)))
        unused = [each for each in USERS if each not in before.people]
        self._unused = rng.sample(unused, len(unused))

    async def run(self) -> None:
        """Make the changes, and then tidy up the renames that a deletion has stopped."""
        missing = self._unused[: max(0, PEOPLE - len(self._people))]
        async with asyncio.TaskGroup() as tasks:
            for name in missing:
                tasks.create_task(self._create(name))
            if len(self._people) >= PEOPLE // 2:
                for _ in range(ADMINISTRATORS):
                    tasks.create_task(self._administer())
        for _, old, new, stage in await list_unfinished(self._site.client):
            if stage is Stage.COPYING:
                line = f"account rename {old} {new} --abandon --yes"
            elif any(
                each.action == "delete" and each.name == old and each.is_acknowledged
                for each in self.history
            ):
                line = f"account delete {new} --yes"
            else:
                line = f"account rename {old} {new} --yes"
            await self._record(Operation("account", "tidy", old, [new]), self._site.run(line))

    async def _administer(self) -> None:
        weights = {
            self._delete: 4,
            self._rename: 4,
            self._recreate: 2,
            self._edit_alias: 14,
            self._replace_alias: 1,
            self._edit_forwarding: 4,
            self._edit_group: 7,
            self._edit_share: 7,
        }
        for change in self._rng.choices(list(weights), weights.values(), k=CHANGES_EACH):
            await change()

    def _pick_user(self) -> str:
        return self._rng.choice(self._rng.choice([self._people, self._contested]))

    def _pick_action(self) -> str:
        return self._rng.choice(["add", "add", "remove"])

    async def _call(self, method: str, path: str, body: object = None, etag: str = "") -> Outcome:
        return await self._site.call(self._rng.choice(self._site.urls), method, path, body, etag)

    async def _run(self, line: str) -> Outcome:
        run = self._site.run_program if self._rng.random() < 0.05 else self._site.run
        return await run(line)

    async def _run_or_call(self, line: str, method: str, path: str, body: object = None) -> Outcome:
        return await (
            self._run(line) if self._rng.random() < 0.4 else self._call(method, path, body)
        )

    async def _record(self, operation: Operation, request: Awaitable[Outcome]) -> Outcome:
        operation.start_s = time.monotonic()
        outcome = await request
        operation.end_s = time.monotonic()
        operation.detail = f"{outcome.status} {outcome.body!r} {outcome.warnings!r}"
        # With this warning, the response says that a target was not added.
        operation.is_acknowledged = outcome.is_success and "is not a target" not in operation.detail
        if outcome.status != 412:  # A failed precondition must have no effect.
            self.history.append(operation)
        return outcome

    async def _create(self, name: str) -> Outcome:
        person = next(self._numbers)
        line = f"account create {name} --max-messages {person}"
        body = {"id": name, "quota": {"max_messages": person}}
        request = self._run_or_call(line, "POST", "/accounts", body)
        return await self._record(Operation("account", "create", name, person=person), request)

    async def _recreate(self) -> None:
        """Take a name as soon as a deletion or a rename has freed it."""
        name = self._rng.choice(self._contested)
        for _ in range(ATTEMPTS_MAX):
            if (await self._create(name)).is_success:
                return

    async def _delete(self) -> None:
        name = self._rng.choice(self._contested)
        request = self._run_or_call(f"account delete {name} --yes", "DELETE", f"/accounts/{name}")
        await self._record(Operation("account", "delete", name), request)

    async def _rename(self) -> None:
        old = self._rng.choice(self._contested)
        new = self._rng.choice(self._unused[-3:])
        option = self._rng.choice(["", "", "--drop-old-address"])
        request = self._run(f"account rename {old} {new} --yes {option}")
        await self._record(Operation("account", "rename", old, [new]), request)

    async def _edit_alias(self) -> None:
        name = self._rng.choice(INNER_ALIASES + OUTER_ALIASES)
        is_nested = name in OUTER_ALIASES and self._rng.random() < 0.2
        member = self._rng.choice(INNER_ALIASES) if is_nested else self._pick_user()
        await self._edit_targets("alias", name, f"/aliases/{name}", member)

    async def _edit_forwarding(self) -> None:
        name = self._pick_user()
        await self._edit_targets(
            "forwarding", name, f"/accounts/{name}/forwarding", self._pick_user()
        )

    async def _edit_targets(self, kind: str, name: str, path: str, member: str) -> None:
        """Add or remove one target as a provisioning system does, with If-Match."""
        for _ in range(ATTEMPTS_MAX):
            current = await self._call("GET", path)
            targets = current.body.get("targets", [])
            if member in targets:
                wanted = [each for each in targets if each != member]
                operation = Operation(kind, "remove", name, [member], kept=wanted)
            else:
                wanted = [*targets, member]
                operation = Operation(kind, "add", name, [member])
            if current.is_success:
                request = self._call("PUT", path, {"targets": wanted}, current.etag)
            elif kind == "alias":
                request = self._call("POST", "/aliases", {"name": name, "targets": wanted})
            else:
                return
            if (await self._record(operation, request)).status != 412:
                return

    async def _replace_alias(self) -> None:
        name = self._rng.choice(INNER_ALIASES + OUTER_ALIASES)
        # The deletion of an inner alias deliberately leaves it in the outer ones.
        if name in OUTER_ALIASES and self._rng.random() < 0.4:
            targets = []
            request = self._run_or_call(f"alias delete {name}", "DELETE", f"/aliases/{name}")
        else:
            targets = sorted({self._pick_user() for _ in range(3)})
            request = self._run(f"alias set {name} {' '.join(targets)}")
        await self._record(Operation("alias", "set", name, targets), request)

    async def _edit_group(self) -> None:
        name = self._rng.choice(GROUPS)
        action = self._pick_action()
        members = [self._pick_user()]
        line = f"group {action} {name} {members[0]}"
        if f"$group:{name}" not in self._before.entries:
            action = "add"
            line = f"group create {name} --member {members[0]}"
            call = ("POST", "/groups", {"name": name, "members": members})
        elif self._rng.random() < 0.03:
            action = "set"
            members = []
            line = f"group delete {name} --yes"
            call = ("DELETE", f"/groups/{name}")
        elif action == "add":
            call = ("POST", f"/groups/{name}/members", {"id": members[0]})
        else:
            call = ("DELETE", f"/groups/{name}/members/{members[0]}")
        await self._record(
            Operation("group", action, name, members), self._run_or_call(line, *call)
        )

    async def _edit_share(self) -> None:
        owner = self._pick_user()
        path = f"/accounts/{owner}/shares"
        shares = (await self._call("GET", path)).body.get("items")
        action = self._pick_action() if shares else "add"
        if action == "add":
            grantee = self._pick_user()
            line = f"share grant {owner} {grantee} --rights read"
            request = self._run_or_call(line, "POST", path, {"grantee": grantee})
        else:
            share = self._rng.choice(shares)
            grantee = share["grantee"]
            request = self._run_or_call(
                f"share revoke {owner} {grantee}", "DELETE", f"{path}/{share['id']}"
            )
        await self._record(Operation("share", action, owner, [grantee]), request)

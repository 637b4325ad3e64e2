"""Performs single reads and checks them against the guarantee of their consistency level.

A read must be at least as recent as its level requires and must match the state that it reports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from tests.system.readers.asking import Asked
from tests.system.readers.doors import Door, now_s
from tests.system.readers.life import PASSING, Life
from tests.system.readers.versions import EVER, Version, gone_after, life_of

from mailraft.client import Consistency, MailraftError, errors
from mailraft.node.common.interfaces import replica_id
from mailraft.v1 import account_pb2, common_pb2
from mailraft.wire import tokens

NODES = (1, 2, 3)
PINNED_DEADLINE_S = 3.0
REST_S = 0.1

There = Callable[[Version], bool]  # This predicate says whether the target of a call exists.
_MISSING = (
    errors.MailboxNotFoundError | errors.MessageNotFoundError | errors.UidValidityMismatchError
)


class Shown(NamedTuple):
    """A response and the account version that it must match."""

    reply: Any
    version: Version


class Reader:
    """A reader that checks its reads of one account through one client."""

    def __init__(self, life: Life, door: Door, chance: Random) -> None:
        self.life, self.door, self.chance = life, door, chance

    def level(self) -> dict[str, Any]:
        """Return random read options, most often the default of SESSION consistency."""
        drawn = self.chance.random()
        if drawn < 0.6:
            return {}
        if drawn < 0.7:
            node = self.chance.choice(NODES)
            return {"replica": replica_id(node, 1), "deadline_s": PINNED_DEADLINE_S}
        if drawn < 0.8:
            return {"consistency": Consistency.LINEARIZABLE}
        if drawn < 0.87:
            return {"consistency": Consistency.QUORUM, "replicas": self.chance.randrange(4)}
        if drawn < 0.94:
            bound_ms = self.chance.choice((50, 500, 2_000))
            return {"consistency": Consistency.BOUNDED, "max_staleness_ms": bound_ms}
        return {"consistency": Consistency.LOCAL}

    def check(self, kind: str, right: object, text: str) -> None:
        """Count one check of a guarantee and report a violation if it does not hold."""
        self.life.check(kind, right, text, self.door.name)

    async def rest(self) -> None:
        """Sleep for a short random time so that other tasks make progress."""
        await asyncio.sleep(self.chance.random() * REST_S)

    async def read(
        self, method: str, *arguments: Any, there: There, **options: Any
    ) -> Shown | None:
        """Perform a read and check its freshness.

        Return None if the read fails temporarily or its target does not exist.
        """
        life, door = self.life, self.door
        known, how = door.known.get(life.account, (0, ""))
        began_s = now_s()
        reply = await self.ask(method, *arguments, there=there, **options)
        if reply is None:
            return None
        state, served = self._state_of(reply)
        wanted = Asked(method, arguments, options)
        life.steps.note(door.name, f"{wanted}: state {state}")
        least, why = self._least(options, served, began_s, known, how)
        kind = f"{_level_name(options)} reflects {why}"
        self.check(kind, state >= least, f"{wanted}: state {state}, expected at least {least}")
        door.learn(life.account, state, "its earlier read")
        return Shown(reply, await life.version(state))

    async def ask(self, method: str, *arguments: Any, there: There, **options: Any) -> Any:
        """Call a read method and return its result, or check its error and return None."""
        life, door = self.life, self.door
        known, how = door.known.get(life.account, (0, ""))
        began_s = now_s()
        life.report.calls[method] += 1
        try:
            return await door.call(method, life.account, *arguments, **options)
        except PASSING as error:
            life.report.passing[type(error).__name__] += 1
        except MailraftError as error:
            wanted = Asked(method, arguments, options)
            life.steps.note(door.name, f"{wanted}: {error!r}")
            least, why = self._least(options, None, began_s, known, how)
            named = known
            if method == "list_changes":
                named = min(named, life.point(arguments[0]))
            await self._refused(wanted, error, (least, why), named, there)
        return None

    def _least(
        self,
        options: dict[str, Any],
        served: common_pb2.Served | None,
        began_s: float,
        known: int,
        how: str,
    ) -> tuple[int, str]:
        """Return the oldest state that the read is allowed to report, and the reason."""
        level = options.get("consistency", Consistency.SESSION)
        complete = level == Consistency.QUORUM and served is not None and served.complete
        found = [(0, "any state")]
        if level == Consistency.SESSION:
            found.append((known, how))
        if level == Consistency.LINEARIZABLE or complete:
            found.append((self.life.acked(began_s), "all acknowledged writes"))
        if level == Consistency.BOUNDED:
            bound_s = options["max_staleness_ms"] / 1000
            found.append((self.life.acked(began_s - bound_s), "all writes older than the bound"))
        if served is not None and served.consistency_met:
            age_s = served.age_ms / 1000
            found.append(
                (self.life.acked(began_s - age_s), "all writes older than its reported age")
            )
        return max(found, key=lambda each: each[0])

    async def _refused(
        self,
        wanted: Asked,
        error: MailraftError,
        must: tuple[int, str],
        known: int,
        there: There,
    ) -> None:
        """Check that the read's target was missing in at least one state that the read may report.

        `known` is the state that the request referred to.
        """
        life, (least, why) = self.life, must
        await life.settled()
        versions = list(life.versions.between(least, EVER))
        match error:
            case errors.AccountNotFoundError():
                right = not all(version.there for version in versions)
                if known and "consistency" not in wanted.options:
                    self.door.learn(life.account, gone_after(known), "the account's deletion")
            case errors.StateTooOldError():
                right = life_of(versions[-1].point) > life_of(known)
            case _:
                named = isinstance(error, _MISSING)
                right = named and any(each.there and not there(each) for each in versions)
        kind = f"{type(error).__name__} is justified"
        self.check(kind, right, f"{wanted}: {error!r}; {why} requires at least state {least}")

    def _state_of(self, reply: Any) -> tuple[int, common_pb2.Served | None]:
        """Return the position and serving details of a response.

        An Account uses its highest MODSEQ.
        """
        if not isinstance(reply, account_pb2.Account):
            return self.life.point(reply.state), reply.served
        made = tokens.decode_state(reply.etag.removeprefix("E"))
        last = made._replace(modseq=reply.highest_modseq, position=0)
        return self.life.point(tokens.encode_state(last)), None


def _level_name(options: Any) -> str:
    level = options.get("consistency", Consistency.SESSION)
    return str(Consistency(level).name)

"""Performs single reads and checks them against the guarantee of their consistency level.

A read must be at least as recent as its level requires and must match the state that it reports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

from tests.system.readers.account_history import TEMPORARY_ERRORS, AccountHistory
from tests.system.readers.client_calls import ClientCall
from tests.system.readers.clients import TrackedClient, now_s
from tests.system.readers.versions import (
    POINT_MAX,
    AccountVersion,
    deletion_point,
    incarnation_number,
)

from mailraft.client import Consistency, MailraftError, errors
from mailraft.v1 import account_pb2, common_pb2
from mailraft.wire import tokens

MAP_DELAY_MAX_S = 60.0
PINNED_DEADLINE_S = 3.0
REST_S = 0.1

# This predicate tests whether the target of a call exists.
ExistsPredicate = Callable[[AccountVersion], bool]
_MISSING = (
    errors.MailboxNotFoundError | errors.MessageNotFoundError | errors.UidValidityMismatchError
)


class CheckedRead(NamedTuple):
    """A response and the account version that it must match."""

    reply: Any
    version: AccountVersion


class CheckedReader:
    """A reader that checks its reads of one account through one client."""

    def __init__(self, history: AccountHistory, client: TrackedClient, rng: Random) -> None:
        self.history, self.client, self.rng = history, client, rng

    def choose_options(self) -> dict[str, Any]:
        """Return random read options, most often the default of SESSION consistency."""
        drawn = self.rng.random()
        if drawn < 0.6:
            return {}
        if drawn < 0.7:
            replica = self.rng.choice(self.history.replicas)
            return {"replica": replica, "deadline_s": PINNED_DEADLINE_S}
        if drawn < 0.8:
            return {"consistency": Consistency.LINEARIZABLE}
        if drawn < 0.87:
            return {"consistency": Consistency.QUORUM, "replicas": self.rng.randrange(4)}
        if drawn < 0.94:
            bound_ms = self.rng.choice((50, 500, 2_000))
            return {"consistency": Consistency.BOUNDED, "max_staleness_ms": bound_ms}
        return {"consistency": Consistency.LOCAL}

    def check(self, kind: str, ok: object, text: str) -> None:
        """Count one check of a guarantee and report a violation if it does not hold."""
        self.history.check(kind, ok, text, self.client.name)

    async def pause(self) -> None:
        """Sleep for a short random time so that other tasks make progress."""
        await asyncio.sleep(self.rng.random() * REST_S)

    async def read(
        self, method: str, *arguments: Any, exists: ExistsPredicate, **options: Any
    ) -> CheckedRead | None:
        """Perform a read and check its freshness.

        Return None if the read fails temporarily or its target does not exist.
        """
        history, client = self.history, self.client
        known, source = client.known.get(history.account, (0, ""))
        started_s = now_s()
        reply = await self.call(method, *arguments, exists=exists, **options)
        if reply is None:
            return None
        state, served = self._extract_state(reply)
        client_call = ClientCall(method, arguments, options)
        history.steps.note(client.name, f"{client_call}: state {state}")
        least, reason = self._minimum_state(options, served, started_s, known, source)
        kind = f"{_level_name(options)} reflects {reason}"
        self.check(kind, state >= least, f"{client_call}: state {state}, expected at least {least}")
        client.observe(history.account, state, "its earlier read")
        return CheckedRead(reply, await history.version(state))

    async def call(
        self, method: str, *arguments: Any, exists: ExistsPredicate, **options: Any
    ) -> Any:
        """Call a read method and return its result, or check its error and return None."""
        history, client = self.history, self.client
        known, source = client.known.get(history.account, (0, ""))
        started_s = now_s()
        history.report.calls[method] += 1
        try:
            return await client.call(method, history.account, *arguments, **options)
        except TEMPORARY_ERRORS as error:
            history.report.temporary_errors[type(error).__name__] += 1
        except errors.ReplicaNotFoundError as error:
            is_gone = await self._wait_until_replaced(options["replica"])
            self.check("ReplicaNotFoundError is justified", is_gone, repr(error))
        except MailraftError as error:
            client_call = ClientCall(method, arguments, options)
            history.steps.note(client.name, f"{client_call}: {error!r}")
            least, reason = self._minimum_state(options, None, started_s, known, source)
            named = known
            if method == "list_changes":
                named = min(named, history.point(arguments[0]))
            await self._check_rejection(client_call, error, (least, reason), named, exists)
        return None

    async def _wait_until_replaced(self, replica: int) -> bool:
        """Return whether the account's shard lacks the replica, and record those that it has.

        The nodes apply a split or a move before the cluster map shows it.
        """
        until_s = now_s() + MAP_DELAY_MAX_S
        while now_s() < until_s:
            with suppress(*TEMPORARY_ERRORS):
                location = await self.client.call("locate", self.history.account)
                replicas = [each.replica_id for each in location.shard.replicas]
                if replica not in replicas:
                    self.history.replicas = replicas
                    return True
            await asyncio.sleep(REST_S)
        return False

    def _minimum_state(
        self,
        options: dict[str, Any],
        served: common_pb2.Served | None,
        started_s: float,
        known: int,
        source: str,
    ) -> tuple[int, str]:
        """Return the oldest state that the read is allowed to report, and the reason."""
        choose_options = options.get("consistency", Consistency.SESSION)
        complete = choose_options == Consistency.QUORUM and served is not None and served.complete
        candidates = [(0, "any state")]
        if choose_options == Consistency.SESSION:
            candidates.append((known, source))
        if choose_options == Consistency.LINEARIZABLE or complete:
            candidates.append((self.history.acked(started_s), "all acknowledged writes"))
        if choose_options == Consistency.BOUNDED:
            bound_s = options["max_staleness_ms"] / 1000
            candidates.append(
                (self.history.acked(started_s - bound_s), "all writes older than the bound")
            )
        if served is not None and served.consistency_met:
            age_s = served.age_ms / 1000
            candidates.append(
                (self.history.acked(started_s - age_s), "all writes older than its reported age")
            )
        return max(candidates, key=lambda each: each[0])

    async def _check_rejection(
        self,
        client_call: ClientCall,
        error: MailraftError,
        minimum: tuple[int, str],
        known: int,
        exists: ExistsPredicate,
    ) -> None:
        """Check that the read's target was missing in at least one state that the read may report.

        `known` is the state that the request referred to.
        """
        history, (least, reason) = self.history, minimum
        await history.wait_until_idle()
        versions = list(history.versions.between(least, POINT_MAX))
        match error:
            case errors.AccountNotFoundError():
                ok = not all(version.exists for version in versions)
                if known and "consistency" not in client_call.options:
                    self.client.observe(
                        history.account, deletion_point(known), "the account's deletion"
                    )
            case errors.StateTooOldError():
                ok = incarnation_number(versions[-1].point) > incarnation_number(known)
            case _:
                named = isinstance(error, _MISSING)
                ok = named and any(each.exists and not exists(each) for each in versions)
        kind = f"{type(error).__name__} is justified"
        self.check(kind, ok, f"{client_call}: {error!r}; {reason} requires at least state {least}")

    def _extract_state(self, reply: Any) -> tuple[int, common_pb2.Served | None]:
        """Return the position and serving details of a response.

        An Account uses its highest MODSEQ.
        """
        if not isinstance(reply, account_pb2.Account):
            return self.history.point(reply.state), reply.served
        state = tokens.decode_state(reply.etag.removeprefix("E"))
        last = state._replace(modseq=reply.highest_modseq, position=0)
        return self.history.point(tokens.encode_state(last)), None


def _level_name(options: Any) -> str:
    level = options.get("consistency", Consistency.SESSION)
    return str(Consistency(level).name)

"""The history of one account, written by one task in step with the model.

Any number of readers are compared with this history. Because there is only one writer, the model
knows the exact contents at every state that a response reports. The only other states come from the
background cleanup of a large deleted mailbox, which changes nothing visible.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import fields, replace
from random import Random
from typing import Any

from tests.system.readers.asking import Asked, answer, asked
from tests.system.readers.choosing import Chooser
from tests.system.readers.doors import Door, now_s
from tests.system.readers.report import Report, Steps
from tests.system.readers.versions import (
    LIFE,
    Points,
    Version,
    Versions,
    gone_after,
    life_of,
    version_of,
)

import mailbox_driver as d
from mail_model import Account, MailModel
from mailraft.client import LevelNotMetError, MailraftError, errors
from mailraft.client.ids import request_ids
from mailraft.v1 import mailbox_pb2
from mailraft.wire import tokens

# Any call may fail with these temporary errors and is then retried with the same request_id.
PASSING = (
    errors.UnavailableError,
    errors.DeadlineExceededError,
    errors.OverloadedError,
    errors.RateLimitedError,
)
WRITER = "writer"
SETTLED_S = 120.0  # A call that still fails after this long is reported as a violation.
TOLD = 300  # A transcript truncates each value to this many characters.
ANOTHER_S = 0.5  # Readers wait at most this long for the next write.
STEP_MAX = 1_000  # The store removes this many messages in one cleanup step.


class EndedError(Exception):
    """The model has diverged from the store, so the account's run ends with a reported
    violation.
    """


class Life:
    """The writer, model and recorded versions of one account from its creation to its deletion."""

    def __init__(self, account: str, pens: list[Door], report: Report, chance: Random) -> None:
        self.account, self.pens, self.report, self.chance = account, pens, report, chance
        self.steps = Steps(report)
        self.uid_validity: dict[str, int] = {}  # as reported by the server, by mailbox ID
        self.chooser = Chooser(account, chance, self.uid_validity)
        self.versions = Versions()
        self._points = Points()
        self.exact = True  # It becomes false once background cleanup may raise MODSEQs.
        self.clearing = False  # The last call deleted a large mailbox.
        self.over = False
        self._model = MailModel()
        self._acks: list[tuple[float, int]] = []
        self._writing = False
        self._settled = asyncio.Event()
        self._done: list[tuple[bytes, Asked, d.Done]] = []

    @property
    def there(self) -> Account:
        """The model's current state of the account."""
        return self._model.accounts[self.account]

    def fault(self, kind: str, text: str, who: str = WRITER) -> None:
        """Report a violation with the recent steps of the writer and of the client that saw it."""
        steps = self.steps.of(WRITER, who)
        self.report.fault(kind, f"{self.account}, {who}: {text}", steps)

    def check(self, kind: str, right: object, text: str, who: str = WRITER) -> None:
        """Count one check of a guarantee and report a violation if `right` is false."""
        self.report.checks[kind] += 1
        if not right:
            self.fault(kind, text, who)

    # ---- writing

    async def write(self, call: d.Call) -> None:
        """Execute a call exactly once despite failures and compare its outcome with the model."""
        wanted, request = asked(call), request_ids.next()
        self._writing = True
        try:
            result = await self._settle(wanted, request)
            outcome = answer(result)
            if isinstance(call, d.CreateAccount):
                self.exact = True
                result = await self._settle(Asked("get_mailbox", (self.account, "INBOX"), {}), b"")
            if isinstance(result, mailbox_pb2.Mailbox):
                self.uid_validity[result.id] = result.uid_validity
            self._compare(call, wanted, outcome)
        finally:
            self._writing = False
            self._settled.set()
            self._settled = asyncio.Event()
        if isinstance(outcome, d.Done):
            self._done.append((request, wanted, outcome))

    async def write_again(self) -> None:
        """Retry a completed call with its request_id and check that it returns the same result."""
        if not self._done:
            return
        request, wanted, first = self.chance.choice(self._done[-20:])
        outcome = answer(await self._settle(wanted, request))
        kind = f"{wanted.method} is idempotent"
        self.check(kind, outcome == first, f"{wanted}: {_told(first)}, then {_told(outcome)}")

    async def _settle(self, wanted: Asked, request: bytes) -> Any:
        """Retry a call through temporary errors and return its final result or rejection."""
        began_s = now_s()
        while True:
            pen = self.chance.choice(self.pens)
            options = {**wanted.options, **({"request_id": request} if request else {})}
            options["deadline_s"] = self.chance.choice((0.3, 2.0, 8.0))
            self.report.calls[wanted.method] += 1
            self.steps.note(pen.name, str(wanted))
            try:
                result = await pen.call(wanted.method, *wanted.arguments, **options)
            except LevelNotMetError as error:
                result = error.result
            except PASSING as error:
                self.report.passing[type(error).__name__] += 1
                self.steps.note(pen.name, f"{error!r}: retrying with the same request_id")
                if now_s() - began_s > SETTLED_S:
                    self.fault(
                        "calls eventually complete", f"{wanted}: {error!r} for {SETTLED_S:.0f} s"
                    )
                    raise EndedError from None
                await asyncio.sleep(0.05)
                continue
            except MailraftError as error:
                self.steps.note(pen.name, f"rejected: {error!r}")
                return d.Refusal(error.name)
            return result

    def _compare(self, call: d.Call, wanted: Asked, outcome: d.Done | d.Refusal) -> None:
        """Run the call on the model and report any difference in the outcome as a violation."""
        kind = f"{wanted.method} matches the model"
        self.report.checks[kind] += 1
        before = self._model.accounts.get(self.account)
        if isinstance(outcome, d.Done) and _is_large(before, call):
            self.exact, self.clearing = False, True
        said = self._run(call, outcome)
        if isinstance(said, str) or isinstance(outcome, d.Refusal):
            if outcome != d.Refusal(str(said)):
                self.fault(kind, f"{wanted}: {_told(outcome)}, expected {said}")
                raise EndedError
            return
        for name, value in said.items():
            found = self._comparable(name, getattr(outcome, name))
            expected = self._comparable(name, value)
            if found != expected:
                text = f"{wanted}: {name} is {found!s:.{TOLD}}, expected {expected!s:.{TOLD}}"
                self.fault(kind, text)
                raise EndedError
        if isinstance(call, d.DeleteAccount):
            gone = gone_after(self.versions.last.point)
            self._acknowledged(Version(gone, there=False))
            return
        after, point = self.there, self._point_of_session()
        modseq = point % LIFE
        if after.modseq < modseq and not self.exact and before is not None:
            before.modseq += modseq - after.modseq  # Background cleanup has raised the MODSEQ.
            self._model.accounts[self.account] = before
            self._run(call, outcome)
            after = self.there
        if after.modseq != modseq:
            self.fault("states match the model", f"{wanted}: {modseq}, expected {after.modseq}")
            raise EndedError
        last = self.versions.last
        version = version_of(after, point, last, self.uid_validity, exact=self.exact)
        self._acknowledged(version)

    def _point_of_session(self) -> int:
        """Return the account's state from the writer's session, since most results do not include
        it.
        """
        return self.point(self.pens[0].client.session.state_of(self.account))

    def _acknowledged(self, version: Version) -> None:
        self.versions.add(version)
        self._acks.append((now_s(), version.point))
        self.pens[0].learn(self.account, version.point, "its own write")

    def _run(self, call: d.Call, outcome: d.Done | d.Refusal) -> dict[str, object] | str:
        self._model.begin()
        if isinstance(call, d.Undelete) and not call.ids and not self.exact:
            call = self._found(call, outcome)
        return self._model.run(call, call.to[0] if isinstance(call, d.Deliver) else None)

    def _found(self, call: d.Undelete, outcome: d.Done | d.Refusal) -> d.Undelete:
        """Rewrite an undelete by time as one by IDs, because cleanup makes its order unpredictable.

        Also check that the undelete restored every message or reported that more remain.
        """
        kept = [row.mail.id for row in self.there.kept.values()]
        if isinstance(outcome, d.Refusal):
            return d.Undelete(call.account, tuple(kept), target=call.target)
        text = (
            f"{len(outcome.restored)} of {len(kept)} were restored, and none is reported to remain"
        )
        complete = outcome.rest or len(outcome.restored) == len(kept)
        self.check("undelete restores every message", complete, text)
        return d.Undelete(call.account, outcome.restored, target=call.target)

    def _comparable(self, name: str, value: Any) -> object:
        """Reduce a result field to the part that the model can predict."""
        match name:
            case "mapped" if value and isinstance(value[0], d.Mapped):
                return tuple((each.message, each.source_uid, each.place.uid) for each in value)
            case "missing":
                return set(value)
            case "changed" if not self.exact:
                return tuple(replace(each, modseq=0) for each in value)
            case _:
                return value

    # ---- expected results of reads ---------------------------------------------------------------

    def raw(self, message: str) -> bytes | None:
        """Return the bytes of an existing or recently expunged message, or None if it is
        unknown.
        """
        number = str(tokens.parse_message_id(message))
        there = self._model.accounts.get(self.account)
        if there is None:
            return None
        if number in there.mails:
            return there.mails[number].raw
        return there.kept[number].mail.raw if number in there.kept else None

    def point(self, state: str) -> int:
        """Return the position of a state token in the account's history."""
        return self._points.of(tokens.decode_state(state))

    def acked(self, at_s: float) -> int:
        """Return the position of the last state that had been acknowledged at the given time."""
        return max((point for when_s, point in self._acks if when_s <= at_s), default=0)

    async def version(self, point: int) -> Version:
        """Return the expected contents at a position, waiting for a write that may have created
        it.
        """
        while self._writing and point > self.versions.last.point:
            await self._settled.wait()
        last = self.versions.last.point
        if point > last and (self.exact or life_of(point) > life_of(last)):
            self.fault(
                "states match the model", f"{point} was reported, but the last state is {last}"
            )
        return self.versions.at(point)

    async def another_write(self) -> None:
        """Wait briefly for the next write, so that a reader encounters concurrent changes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ANOTHER_S):
                await self._settled.wait()

    async def settled(self) -> None:
        """Wait until no write is in flight whose effect could already be visible."""
        while self._writing:
            await self._settled.wait()


def _is_large(before: Account | None, call: d.Call) -> bool:
    if not isinstance(call, d.DeleteMailbox) or before is None:
        return False
    return call.mailbox in before.boxes and len(before.listed(call.mailbox)) > STEP_MAX


def _told(outcome: d.Done | d.Refusal) -> str:
    """Return a short description of an outcome for a transcript."""
    if isinstance(outcome, d.Refusal):
        return outcome.reason
    told = [f"{each.name}={getattr(outcome, each.name)}" for each in fields(outcome)[1:]]
    return ", ".join(each[:TOLD] for each in told if each[-2:] not in {"''", "()", "=0"}) or "done"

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

from tests.system.readers.call_generator import CallGenerator
from tests.system.readers.client_calls import ClientCall, to_client_call, to_outcome
from tests.system.readers.clients import TrackedClient, now_s
from tests.system.readers.report import ReaderReport, Transcript
from tests.system.readers.versions import (
    POINTS_PER_INCARNATION,
    AccountVersion,
    StateNumbering,
    Versions,
    deletion_point,
    incarnation_number,
    take_snapshot,
)

import mailbox_driver as d
from mail_model import MailModel, ModelAccount
from mailraft.client import LevelNotMetError, MailraftError, errors
from mailraft.client.ids import request_ids
from mailraft.node.common.interfaces import replica_id
from mailraft.v1 import mailbox_pb2
from mailraft.wire import tokens

# Any call may fail with these temporary errors and is then retried with the same request_id.
TEMPORARY_ERRORS = (
    errors.UnavailableError,
    errors.DeadlineExceededError,
    errors.OverloadedError,
    errors.RateLimitedError,
)
NODES = (1, 2, 3)
WRITER = "writer"
RETRY_TIMEOUT_S = 120.0  # A call that still fails after this long is reported as a violation.
VALUE_CHARS_MAX = 300  # A transcript truncates each value to this many characters.
NEXT_WRITE_WAIT_S = 0.5  # Readers wait at most this long for the next write.
STEP_MAX = 1_000  # The store removes this many messages in one cleanup step.


class ModelDivergedError(Exception):
    """The model has diverged from the store, so the account's run ends with a reported
    violation.
    """


class AccountHistory:
    """The writer, model and recorded versions of one account from its creation to its deletion."""

    def __init__(
        self, account: str, writers: list[TrackedClient], report: ReaderReport, rng: Random
    ) -> None:
        self.account, self.writers, self.report, self.rng = account, writers, report, rng
        self.steps = Transcript(report)
        self.uid_validity: dict[str, int] = {}  # as reported by the server, by mailbox ID
        self.chooser = CallGenerator(account, rng, self.uid_validity)
        self.versions = Versions()
        self._points = StateNumbering()
        self.exact = True  # It becomes false once background cleanup may raise MODSEQs.
        self.clearing = False  # The last call deleted a large mailbox.
        self.over = False
        # The replicas that reads name. A split or a move replaces them.
        self.replicas = [replica_id(node, 1) for node in NODES]
        self._model = MailModel()
        self._acks: list[tuple[float, int]] = []
        self._writing = False
        self._settled = asyncio.Event()
        self._done: list[tuple[bytes, ClientCall, d.Success]] = []

    @property
    def model_account(self) -> ModelAccount:
        """The model's current state of the account."""
        return self._model.accounts[self.account]

    def report_violation(self, kind: str, text: str, actor: str = WRITER) -> None:
        """Report a violation with the recent steps of the writer and of the client that saw it."""
        steps = self.steps.merge_steps(WRITER, actor)
        self.report.add_violation(kind, f"{self.account}, {actor}: {text}", steps)

    def check(self, kind: str, ok: object, text: str, actor: str = WRITER) -> None:
        """Count one check of a guarantee and report a violation if `right` is false."""
        self.report.checks[kind] += 1
        if not ok:
            self.report_violation(kind, text, actor)

    # ---- writing

    async def write(self, call: d.Call) -> None:
        """Execute a call exactly once despite failures and compare its outcome with the model."""
        client_call, request = to_client_call(call), request_ids.next()
        self._writing = True
        try:
            result = await self._call_with_retries(client_call, request)
            outcome = to_outcome(result)
            if isinstance(call, d.CreateAccount):
                self.exact = True
                counters = await self._call_with_retries(
                    ClientCall("get_id_counters", (self.account,), {}), b""
                )
                result = await self._call_with_retries(
                    ClientCall("get_mailbox", (self.account, "INBOX"), {}), b""
                )
            if isinstance(result, mailbox_pb2.Mailbox):
                self.uid_validity[result.id] = result.uid_validity
            self._compare(call, client_call, outcome)
            if isinstance(call, d.CreateAccount):  # The first numbers come from the leader's clock.
                self.model_account.next_message = counters.next_message
                self.model_account.next_mailbox = counters.next_mailbox
        finally:
            self._writing = False
            self._settled.set()
            self._settled = asyncio.Event()
        if isinstance(outcome, d.Success):
            if isinstance(call, d.CreateAccount):
                # A new incarnation inherits the request ids of these two methods only.
                inherited = ("create_account", "delete_account")
                self._done = [each for each in self._done if each[1].method in inherited]
            self._done.append((request, client_call, outcome))

    async def retry_write(self) -> None:
        """Retry a completed call with its request_id and check that it returns the same result."""
        if not self._done:
            return
        request, client_call, first = self.rng.choice(self._done[-20:])
        outcome = to_outcome(await self._call_with_retries(client_call, request))
        kind = f"{client_call.method} is idempotent"
        self.check(
            kind, outcome == first, f"{client_call}: {_describe(first)}, then {_describe(outcome)}"
        )

    async def _call_with_retries(self, client_call: ClientCall, request: bytes) -> Any:
        """Retry a call through temporary errors and return its final result or rejection."""
        started_s = now_s()
        while True:
            writer = self.rng.choice(self.writers)
            options = {**client_call.options, **({"request_id": request} if request else {})}
            options["deadline_s"] = self.rng.choice((0.3, 2.0, 8.0))
            self.report.calls[client_call.method] += 1
            self.steps.note(writer.name, str(client_call))
            try:
                result = await writer.call(client_call.method, *client_call.arguments, **options)
            except LevelNotMetError as error:
                result = error.result
            except TEMPORARY_ERRORS as error:
                self.report.temporary_errors[type(error).__name__] += 1
                self.steps.note(writer.name, f"{error!r}: retrying with the same request_id")
                if now_s() - started_s > RETRY_TIMEOUT_S:
                    self.report_violation(
                        "calls eventually complete",
                        f"{client_call}: {error!r} for {RETRY_TIMEOUT_S:.0f} s",
                    )
                    raise ModelDivergedError from None
                await asyncio.sleep(0.05)
                continue
            except MailraftError as error:
                self.steps.note(writer.name, f"rejected: {error!r}")
                return d.RejectedCall(error.name)
            return result

    def _compare(
        self, call: d.Call, client_call: ClientCall, outcome: d.Success | d.RejectedCall
    ) -> None:
        """Run the call on the model and report any difference in the outcome as a violation."""
        kind = f"{client_call.method} matches the model"
        self.report.checks[kind] += 1
        before = self._model.accounts.get(self.account)
        if isinstance(outcome, d.Success) and _is_large(before, call):
            self.exact, self.clearing = False, True
        predicted = self._run(call, outcome)
        if isinstance(predicted, str) or isinstance(outcome, d.RejectedCall):
            if outcome != d.RejectedCall(str(predicted)):
                self.report_violation(
                    kind, f"{client_call}: {_describe(outcome)}, expected {predicted}"
                )
                raise ModelDivergedError
            return
        for name, value in predicted.items():
            actual = self._comparable(name, getattr(outcome, name))
            expected = self._comparable(name, value)
            if actual != expected:
                text = (
                    f"{client_call}: {name} is {actual!s:.{VALUE_CHARS_MAX}}, expected "
                    f"{expected!s:.{VALUE_CHARS_MAX}}"
                )
                self.report_violation(kind, text)
                raise ModelDivergedError
        if isinstance(call, d.DeleteAccount):
            gone = deletion_point(self.versions.last.point)
            self._acknowledged(AccountVersion(gone, exists=False))
            return
        after, point = self.model_account, self._get_session_point()
        modseq = point % POINTS_PER_INCARNATION
        if after.modseq < modseq and not self.exact and before is not None:
            before.modseq += modseq - after.modseq  # Background cleanup has raised the MODSEQ.
            self._model.accounts[self.account] = before
            self._run(call, outcome)
            after = self.model_account
        if after.modseq != modseq:
            self.report_violation(
                "states match the model", f"{client_call}: {modseq}, expected {after.modseq}"
            )
            raise ModelDivergedError
        last = self.versions.last
        version = take_snapshot(after, point, last, self.uid_validity, exact=self.exact)
        self._acknowledged(version)

    def _get_session_point(self) -> int:
        """Return the account's state from the writer's session, since most results do not include
        it.
        """
        return self.point(self.writers[0].client.session.state_of(self.account))

    def _acknowledged(self, version: AccountVersion) -> None:
        self.versions.add(version)
        self._acks.append((now_s(), version.point))
        self.writers[0].observe(self.account, version.point, "its own write")

    def _run(self, call: d.Call, outcome: d.Success | d.RejectedCall) -> dict[str, object] | str:
        self._model.begin()
        if isinstance(call, d.Undelete) and not call.ids and not self.exact:
            call = self._resolve_undelete(call, outcome)
        return self._model.run(call, call.to[0] if isinstance(call, d.Deliver) else None)

    def _resolve_undelete(
        self, call: d.Undelete, outcome: d.Success | d.RejectedCall
    ) -> d.Undelete:
        """Rewrite an undelete by time as one by IDs, because cleanup makes its order unpredictable.

        Also check that the undelete restored every message or reported that more remain.
        """
        kept = [row.mail.id for row in self.model_account.kept.values()]
        if isinstance(outcome, d.RejectedCall):
            return d.Undelete(call.account, tuple(kept), target=call.target)
        text = (
            f"{len(outcome.restored)} of {len(kept)} were restored, and none is reported to remain"
        )
        complete = outcome.resume_uid or len(outcome.restored) == len(kept)
        self.check("undelete restores every message", complete, text)
        return d.Undelete(call.account, outcome.restored, target=call.target)

    def _comparable(self, name: str, value: Any) -> object:
        """Reduce a result field to the part that the model can predict."""
        match name:
            case "mapped" if value and isinstance(value[0], d.CopyMapping):
                return tuple((each.message, each.source_uid, each.membership.uid) for each in value)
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
        account = self._model.accounts.get(self.account)
        if account is None:
            return None
        if number in account.messages:
            return account.messages[number].raw
        return account.kept[number].mail.raw if number in account.kept else None

    def point(self, state: str) -> int:
        """Return the position of a state token in the account's history."""
        return self._points.locate(tokens.decode_state(state))

    def acked(self, at_s: float) -> int:
        """Return the position of the last state that had been acknowledged at the given time."""
        return max((point for when_s, point in self._acks if when_s <= at_s), default=0)

    async def version(self, point: int) -> AccountVersion:
        """Return the expected contents at a position, waiting for a write that may have created
        it.
        """
        while self._writing and point > self.versions.last.point:
            await self._settled.wait()
        last = self.versions.last.point
        if point > last and (self.exact or incarnation_number(point) > incarnation_number(last)):
            self.report_violation(
                "states match the model", f"{point} was reported, but the last state is {last}"
            )
        return self.versions.at(point)

    async def wait_for_next_write(self) -> None:
        """Wait briefly for the next write, so that a reader encounters concurrent changes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(NEXT_WRITE_WAIT_S):
                await self._settled.wait()

    async def wait_until_idle(self) -> None:
        """Wait until no write is in flight whose effect could already be visible."""
        while self._writing:
            await self._settled.wait()


def _is_large(before: ModelAccount | None, call: d.Call) -> bool:
    if not isinstance(call, d.DeleteMailbox) or before is None:
        return False
    return call.mailbox in before.mailboxes and len(before.listed(call.mailbox)) > STEP_MAX


def _describe(outcome: d.Success | d.RejectedCall) -> str:
    """Return a short description of an outcome for a transcript."""
    if isinstance(outcome, d.RejectedCall):
        return outcome.reason
    parts = [f"{each.name}={getattr(outcome, each.name)}" for each in fields(outcome)[1:]]
    return (
        ", ".join(each[:VALUE_CHARS_MAX] for each in parts if each[-2:] not in {"''", "()", "=0"})
        or "done"
    )

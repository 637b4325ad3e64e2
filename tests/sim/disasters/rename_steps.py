"""The step that renames an account, which may be killed, repeated and met by a delivery."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.disasters import client_steps
from tests.sim.disasters.account_model import AccountModel, get_user
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.timeline import Accounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.accounts.renaming.account import rename_account
from mailraft.wire import errors
from mailraft.wire.reserved_attributes import RENAME_COPY, RENAME_SOURCE


async def rename(history: DisasterHistory, rng: Random) -> bool:
    """Run `mailraft account rename`."""
    if not await history.cluster.settle():
        return False
    old = history.choose_account(rng)
    new = history.draw_name(get_user(old))
    history.renames.append((old, new))
    history.log(f"rename {old} to {new}")
    before = history.accounts
    arrived, uncertain = set(), set()

    async def deliver() -> None:
        number = history.message_factory.count + 1
        with suppress(errors.AccountNotFoundError, errors.OverloadedError):  # It is frozen.
            is_acknowledged = await client_steps.deliver(history, old, rng)
            (arrived if is_acknowledged else uncertain).add(number)

    with _allow_rename(history, old):
        has_ended = False
        if rng.random() < 0.4:
            killed = _run_rename(history, old, new)
            has_ended = await history.run_until_killed(killed, rng.randrange(1, 60))
            await history.backups.poll()
        if not has_ended and _is_unfinished(history, old, new):
            work = _run_rename(history, old, new)
            await history.run_with_event(work, rng.randrange(60), deliver)
    await history.cluster.settle()
    # A delivery that has timed out may still have been stored.
    arrived |= uncertain & history.accounts.get(new, AccountModel()).messages.keys()
    _check_renamed(history, before, old, new, arrived)
    return True


async def resume_renames(history: DisasterHistory) -> None:
    """Run each rename again in whose middle a forced recovery has continued."""
    for old, new in history.renames:
        readings = history.model.readings
        if _has_mark(history, old, RENAME_SOURCE) or _has_mark(history, new, RENAME_COPY):
            history.log(f"resume the rename of {old} to {new}")
            history.counts.details["renames that were resumed after a forced recovery"] += 1
            before = {name: each for name, each in history.accounts.items() if name != new}
            if old not in readings:
                before[old] = history.accounts[new]
            with _allow_rename(history, old):
                await _run_rename(history, old, new)
            _check_renamed(history, before, old, new, set())
    # A later recovery may continue from any state, but not from one that this one has discarded.
    history.renames = [each for each in history.renames if history.timeline.has_had(each[1])]


async def _run_rename(history: DisasterHistory, old: str, new: str) -> None:
    """Rename an account. If a fault of the bucket stops the command, end it, and repeat that."""
    try:
        await rename_account(history.client, old, new)
    except errors.BlobCorruptError, errors.ColdStorageUnavailableError:
        has_lost_packs = history.put_back_lost_packs()
        if not has_lost_packs and not history.backups.count_bucket_faults():
            raise
        with history.suspend_bucket_faults():
            await rename_account(history.client, old, new)


def _is_unfinished(history: DisasterHistory, old: str, new: str) -> bool:
    return old in history.model.readings or _has_mark(history, new, RENAME_COPY)


def _has_mark(history: DisasterHistory, account: str, mark: str) -> bool:
    reading = history.model.readings.get(account)
    return reading is not None and mark in reading.rename_marks


def _allow_rename(history: DisasterHistory, old: str):
    return history.model.allow_changes(
        lambda name: get_user(name) == get_user(old) or name in client_steps.ALIASES
    )


def _check_renamed(
    history: DisasterHistory, before: Accounts, old: str, new: str, arrived: set[int]
) -> None:
    """Check that the new account has all that the old one had, and that the aliases follow it."""
    actual = history.accounts
    expected = {
        name: replace(each, targets=tuple(new if n == old else n for n in each.targets))
        for name, each in before.items()
    }
    expected[new] = before[old]
    expected[old] = AccountModel.for_alias([new])
    renamed = actual.get(new, AccountModel())
    if missing := arrived - renamed.messages.keys():
        description = f"{new} lacks the messages {sorted(missing)}, which {old} has acknowledged"
        raise GuaranteeViolation(ViolationKind.LOST, description, len(missing))
    for number in arrived:
        expected[new] = expected[new].with_mail(number, renamed.messages[number])
    if actual != expected:
        raise GuaranteeViolation.from_difference(ViolationKind.WRONG_RENAME, expected, actual)


EVENTS: Final[Mapping[str, StepFunction]] = {"rename": rename}

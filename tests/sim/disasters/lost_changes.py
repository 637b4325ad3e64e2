"""Checks that a restore after a forced recovery repeats or names each lost document and alias."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from tests.sim.disasters.client_steps import ALIASES
from tests.sim.disasters.timeline import Accounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.cluster.backup.restoring.recovery import RecoveryRestoreResult


@dataclass(frozen=True, slots=True)
class DivergedStates:
    """The accounts at the end of the lost changes, and directly after the recovery."""

    old: Accounts
    recovered: Accounts

    def check_restore(
        self,
        before: Accounts,
        after: Accounts,
        names: Collection[str],
        result: RecoveryRestoreResult,
    ) -> None:
        """Check the aliases, and the documents of the accounts that still have some names."""
        notes = [f"{each.account_id}: {note}" for each in result.accounts for note in each.notes]
        notes += result.notes
        for name in ALIASES:
            versions = [_get_targets(e, name) for e in (self.old, self.recovered, before, after)]
            _check_object(f"the alias {name}", versions, _is_named(notes, name, "the alias"))
        for name in self.old.keys() & self.recovered.keys() & set(names):
            if self.old[name].targets:
                continue  # The lost changes have renamed the account, and left this alias.
            states = [each[name].documents for each in (self.old, self.recovered, before, after)]
            for document in set().union(*states):
                versions = [each.get(document) for each in states]
                is_named = _is_named(notes, name, repr(document))
                _check_object(f"{document} of {name}", versions, is_named)


def _get_targets(accounts: Accounts, name: str) -> object:
    return accounts[name].targets if name in accounts else None


def _is_named(notes: list[str], name: str, subject: str) -> bool:
    return any(each.startswith(f"{name}: ") and subject in each for each in notes)


def _check_object(subject: str, versions: list[object], is_named: bool) -> None:
    old, recovered, before, after = versions
    if before not in (recovered, after):
        description = f"the restore has undone a later change of {subject}: {versions}"
        raise GuaranteeViolation(ViolationKind.WRONG_RESTORE, description)
    if old not in (recovered, after) and before == recovered and not is_named:
        description = f"a lost change of {subject} is neither repeated nor named: {versions}"
        raise GuaranteeViolation(ViolationKind.WRONG_REPORT, description)

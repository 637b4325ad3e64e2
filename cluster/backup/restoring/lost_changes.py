"""The rule for the changes that a forced recovery has lost, and the terms in which it is stated.

Every lost change is either repeated or named, and no change that was made since is undone.

- A restore repeats what adds data: messages, flags, mailboxes, documents and whole accounts. It
  does so only if the cluster has neither changed nor deleted that object since. It names whatever
  takes effect by being restored, such as an active script or the forwarding of an account.
- It names all other changes, and leaves them to the operator: deletions, the settings of existing
  accounts and mailboxes, passwords, rights and aliases.
- If the records cannot tell a lost change from a later one, the change is named as uncertain.

Repeating the second group was rejected. Aliases, passwords and grants leave no trace of their
deletion, and a source may end before the old site took a change back. A restore could thus give
access that somebody has revoked, and its result would depend on the order of the sources.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from mailraft.cluster.backup.restoring.comparison import OldAccount
from mailraft.cluster.backup.restoring.ledger import RestoreLedger
from mailraft.internal.v1.backup_service_pb2 import AccountHistory
from mailraft.internal.v1.recovery_service_pb2 import CopiedSettings
from mailraft.v1.account_pb2 import Account


class ChangeStatus(enum.Enum):
    """What becomes of a lost change."""

    REPEATABLE = enum.auto()  # The cluster lacks the change, and a restore repeats it.
    MANUAL = enum.auto()  # The cluster lacks it or may lack it, and the operator has to decide.
    SETTLED = enum.auto()  # It has been repeated, or a later change has superseded it.


@dataclass(frozen=True, slots=True)
class LostChange:
    """A lost change of an account or an alias. One without a text is only counted."""

    name: str
    status: ChangeStatus
    text: str = ""


class Evidence(enum.Enum):
    """What the records say about a difference between an old object and the live one."""

    NOT_LOST = enum.auto()  # The lost changes have not modified the object.
    LOST = enum.auto()  # Only they have modified it.
    UNCERTAIN = enum.auto()  # Both they and the cluster may have modified it.


def describe_change(name: str, event: str, evidence: Evidence) -> list[LostChange]:
    """Return the change for an event such as "the account was disabled", unless it was not lost."""
    if evidence is Evidence.NOT_LOST:
        return []
    advice = "; repeat that"
    if evidence is Evidence.UNCERTAIN:
        advice = ", or the cluster has changed that since; check it"
    return [LostChange(name, ChangeStatus.MANUAL, f"{event} in the lost changes{advice}")]


@dataclass(frozen=True, slots=True)
class AccountVersions:
    """An account in the source of a restore, and the live account that continues it.

    Attributes:
        old: The identity of the old account.
        saved: What the old account stores besides mail.
        live: The account itself, its successor after a rename or a restore, or None if a restore
            has yet to create it.
        later: The history of the live account since the recovery, or None if it is not known.
        ledger: The ledger of the live account.
        base_modseq: The live account has received the old one's settings up to this MODSEQ.
        resumed_modseq: A live MODSEQ above this one belongs to a change since the recovery.
    """

    old: OldAccount
    saved: CopiedSettings
    live: Account | None
    later: AccountHistory | None
    ledger: RestoreLedger
    base_modseq: int
    resumed_modseq: int

    @property
    def name(self) -> str:
        """The name of the old account."""
        return self.old.account_id

    @property
    def is_same(self) -> bool:
        """Whether the live account is the old incarnation, whose IDs and MODSEQs are comparable."""
        return self.live is not None and self.old.is_same(self.live)

    @property
    def has_lost_account_change(self) -> bool:
        """Whether the lost changes may have revoked a password or changed a grant."""
        is_trimmed = self.saved.record.trimmed_modseq > self.base_modseq
        return is_trimmed or self.saved.history.account_modseq > self.base_modseq

    @property
    def has_later_account_change(self) -> bool:
        """Whether the cluster may have revoked a password or changed a grant since."""
        return self.live is not None and (self.later is None or self.later.account_modseq > 0)

    def weigh(self, old_modseq: int, live_modseq: int) -> Evidence:
        """Return what the MODSEQs of an object's last changes say about a difference."""
        if old_modseq <= self.base_modseq:
            return Evidence.NOT_LOST
        if live_modseq > self.resumed_modseq:
            return Evidence.UNCERTAIN
        if live_modseq < old_modseq:
            return Evidence.LOST
        # Either the source is behind the replica that has survived, or their logs have diverged.
        return Evidence.UNCERTAIN if self.base_modseq else Evidence.NOT_LOST

"""The guarantees that a history can violate."""

from __future__ import annotations

import enum

from tests.sim.disasters.account_model import AccountModel
from tests.sim.disasters.timeline import Accounts


class ViolationKind(enum.StrEnum):
    """The kinds of guarantee that a history can violate."""

    LOST = "an acknowledged message was lost beyond what a forced recovery may lose"
    WRONG_EFFECT = "a call had a different effect than requested"
    ID_REUSED = "an identifier of one message was reused for another"
    WRONG_RESTORE = "a restore did not reproduce the backed-up state"
    NEW_LOST = "--keep-new removed a message that arrived after the backup"
    NEW_RENAMED = "--keep-new renamed a mailbox that was created after the backup"
    REPEATED_RESTORE = "a repeated cluster restore changed data that arrived in between"
    UNDETECTED_BAD_BACKUP = "a backup restores the wrong state, and verify reports no problem"
    DETECTED_BAD_BACKUP = "a backup restores the wrong state, and verify reports it"
    FALSE_ALARM = "verify reports a problem in a correct backup"
    NOT_RECLAIMED = "a node keeps data that no replica needs"
    UNREADABLE = "a node cannot read a body that it should be able to read"
    UNSAFE_DELETION = "a pack was deleted before its grace period ended, or despite a fence"
    NOT_CONVERGED = "the bucket does not come to hold exactly the old mail that still exists"
    DISK_FILLED = "a copy that the controller started has filled a disk"
    PURGED_EARLY = "an expunged message cannot be undeleted within its window"
    NOT_SPARED = "a replica was given up although its shard could not spare it"
    NOT_HEALED = "damage was not repaired although every record has an intact copy"
    STUCK = "the nodes do not finish what they must be able to do"
    WRONG_RENAME = "a rename did not carry an account and its aliases over"
    WRONG_REPORT = "a report on a kept copy or a backup is not true"
    UNEXPECTED_ERROR = "an operation that must succeed raised an error"


class GuaranteeViolation(BaseException):
    """A violated guarantee. `missing` is the number of messages that were lost.

    It is a BaseException, so that no handler converts it to an API error.
    """

    def __init__(self, kind: ViolationKind, description: str, missing: int = 0) -> None:
        super().__init__(kind, description, missing)
        self.kind, self.description, self.missing = kind, description, missing

    def __str__(self) -> str:
        return f"{self.kind}: {self.description}"

    @classmethod
    def from_difference(
        cls, kind: ViolationKind, expected: Accounts, actual: Accounts, where: str = ""
    ) -> GuaranteeViolation:
        """Build a violation that describes how the actual accounts differ from the expected
        ones.
        """
        return cls(
            kind,
            where + describe_differences(expected, actual),
            len(collect_message_numbers(expected) - collect_message_numbers(actual)),
        )


def describe_differences(expected: Accounts, actual: Accounts) -> str:
    """Describe how the actual accounts differ from the expected ones."""
    parts = [
        f"{account}: {', '.join(expected.get(account, AccountModel()).differences(picture))}"
        for account, picture in actual.items()
        if picture != expected.get(account)
    ]
    gone = sorted(expected.keys() - actual.keys())
    return "; ".join(parts + ([f"no account {', '.join(gone)}"] if gone else []))


def collect_message_numbers(accounts: Accounts) -> set[int]:
    """Return the numbers of all messages in the accounts."""
    return {number for picture in accounts.values() for number in picture.messages}

"""What a reconciler is asked to do, and what it reports."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from mailraft.wire.data_kinds import Operation


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyPolicy:
    """How a reconciler treats the existing contents of its target."""

    operation: Operation
    # The source is an earlier state of this incarnation of the target, so ids are comparable.
    same_account: bool = False
    keep: bool = False  # Keep messages, mailboxes and documents that are not in the source.
    stay_deleted: bool = False  # Do not write messages that users have expunged from the target.
    keep_later_changes: bool = False  # Keep later changes to a message's keywords and mailboxes.
    requeue: bool = False  # Send the outgoing mail that is queued in the source.
    # The source consists of some mailboxes only, and nothing is done except to add their mail.
    is_partial: bool = False
    # The target cluster's ages in milliseconds, by mailbox role.
    default_ages: Mapping[int, int] = field(default_factory=dict)
    # With `keep`, this is given the ids of an original mailbox and of a target's mailbox at its
    # path. If it returns False, the two are not merged, and the original gets another name.
    may_merge: Callable[[str, str], bool] | None = None
    # If this is set, the caller has chosen the documents that are written, and reports on them.
    # Each has the etag of the version that it replaces, or "" if the target must lack it.
    document_etags: Mapping[str, str] | None = None

    @property
    def is_mirror(self) -> bool:
        """Whether the target is a new account that is to replace the source.

        No client knows the UIDs of such a target, so a message may get a new UID to keep the order.
        Only the messages that the reconciler has written itself are ever expunged from it.
        """
        return self.operation is Operation.RENAME

    @property
    def follows_recovery(self) -> bool:
        """Whether the source is the state of the account before a forced recovery."""
        return self.stay_deleted and self.keep_later_changes

    @property
    def recreates_account(self) -> bool:
        """Whether a lost account returns as a whole, and so with the ages of its mailboxes."""
        return self.operation is Operation.RESTORE and not (self.same_account or self.is_partial)


@dataclass(slots=True)
class CopyResult:
    """What a reconciler changed in one account, or would change in a dry run."""

    account_id: str
    mailboxes: int = 0  # Mailboxes that were created, changed or deleted.
    messages: int = 0  # The number of messages in the source.
    appended: int = 0
    changed: int = 0  # Existing messages whose keywords or mailboxes changed.
    expunged: int = 0
    kept: int = 0  # Messages that are not in the source and were kept.
    deleted: int = 0  # Messages that users have expunged, and that were not written again.
    new_bytes: int = 0
    # The ids of mailboxes that are not in the source, and were kept because they received mail.
    left: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # How the target differs from the source.
    damaged: list[str] = field(default_factory=list)  # Messages that are damaged in the source.
    documents: int = 0  # Documents, such as Sieve scripts, that were written or deleted.
    requeued: int = 0  # Outgoing mails that were queued again.

    def add_note(self, text: str) -> None:
        """Add a note for the operator, unless it is empty or an earlier pass has added it."""
        if text and text not in self.notes:
            self.notes.append(text)

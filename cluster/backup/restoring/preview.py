"""Describes by mailbox and subject which messages a restore would bring back."""

from __future__ import annotations

from dataclasses import dataclass, field

from mailraft.accounts.copy.index import CopyIndex
from mailraft.client import paths
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.v1 import message_pb2

SUBJECTS_PER_MAILBOX_MAX = 20


@dataclass(slots=True)
class MailboxPreview:
    """One mailbox of a backup, and the messages that a restore would add to it."""

    mailbox: str  # The path at the time of the backup, or the current one after a recovery.
    messages: int = 0
    subjects: list[str] = field(default_factory=list)  # Those of the first messages, in UID order.


def preview_mailboxes(source: BackupSnapshotSource, index: CopyIndex) -> list[MailboxPreview]:
    """Describe the pending memberships in an index, sorted by the paths of their mailboxes."""
    names, previews = source.split_paths(), []
    for mailbox_id in sorted(source.selected, key=names.__getitem__):
        preview = MailboxPreview(paths.SEPARATOR.join(names[mailbox_id]))
        for page in index.iter_pending(mailbox_id):
            preview.messages += len(page)
            for each in page[: SUBJECTS_PER_MAILBOX_MAX - len(preview.subjects)]:
                derived = message_pb2.Derived.FromString(source.read_record(each.message).derived)
                preview.subjects.append(derived.envelope.subject)
        previews.append(preview)
    return previews

"""The interface that every import source implements, and the items that a source yields."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from mailraft.client import MailboxRole
from mailraft.migrate.acl_files import ForeignAclEntry


@dataclass(frozen=True, slots=True)
class SourceFolder:
    """A folder of an import source.

    A mailbox is created for it even if it is empty.

    `path` holds the decoded names, starting at the top level. The inbox is ("INBOX",).
    """

    path: tuple[str, ...]
    role: MailboxRole | None = None  # None means that the role is inferred from the name.
    uid_validity: int = 0  # 0 if the source has no UIDs.
    uid_next: int = 0
    subscribed: bool = True
    highest_modseq: int = 0  # RFC 7162. It is 0 if the source does not report it.
    acl: tuple[ForeignAclEntry, ...] = ()  # The rights of users other than the owner.
    # The index of an export does not say whether a role was once inferred from the name.
    is_role_uncertain: bool = False
    exported_id: str = ""  # The ID of the mailbox, if the source is a mailraft export.


class Pop3Identity(NamedTuple):
    """The values from which the source's server determined the POP3 UIDL of a message.

    `uidl` and `order` are what it has saved. `file_name` and `guid` are the values of %f and %g in
    Dovecot's `pop3_uidl_format`. A value that the source does not have is empty.
    """

    uidl: str = ""
    order: int = 0
    file_name: str = ""
    guid: str = ""


_UNKNOWN_IDENTITY = Pop3Identity()


@dataclass(frozen=True, slots=True)
class SourceMessage:
    """A message in one folder of an import source.

    `key` is unique within the source and identifies the message in later runs, even if its flags
    change. `name` identifies it to the user in reports.

    `read` returns its bytes, or None if it has been deleted. It is not called for a message that
    was already imported. It raises CorpusError if the bytes cannot be read, and the import then
    continues with the next message.

    `original_id` is shared by the copies of one message in several folders, so that it is stored
    only once. It is empty if the source has no such ID. `thread_reference` is shared by the
    messages of a thread, if the source knows its threads. `is_remote` means that `read` downloads
    the message from a server.
    """

    folder: SourceFolder
    key: str
    name: str
    read: Callable[[], bytes | None]
    size_bytes: int = 0  # An estimate, for the progress bar.
    keywords: tuple[str, ...] = ()  # For example $seen, $answered, $flagged or $draft.
    deleted: bool = False
    received_ms: int | None = None  # Since the Unix epoch, or None if unknown.
    uid: int = 0  # 0 if the source has no UIDs.
    original_id: str = ""
    pop3: Pop3Identity = _UNKNOWN_IDENTITY
    thread_reference: str = ""
    is_remote: bool = False

    @property
    def content_id(self) -> str:
        """A value that remote messages share if their bytes are the same, or an empty string."""
        if not self.is_remote or not self.original_id:
            return ""
        return f"{self.original_id} {self.size_bytes}"


@dataclass(frozen=True, slots=True)
class SkippedItem:
    """An item that is not imported, and the reason, which the import command prints.

    `lost` is true for mail that should have been imported, and makes the exit status 1. It is false
    for harmless items such as deleted messages or metadata files. `key` is set for a message that
    is left to the next run, so that it is not treated as deleted or moved. `key_prefix` does the
    same for all messages of a folder.
    """

    name: str
    reason: str
    lost: bool = True
    key: str = ""
    key_prefix: str = ""


def build_unreadable_folder(path: tuple[str, ...], reason: str) -> SkippedItem:
    """Return the item for a folder whose messages could not all be listed."""
    name = "/".join(path)
    return SkippedItem(name, reason, key_prefix=f"{name}/")


@dataclass(frozen=True, slots=True)
class SourceNote:
    """A remark about an assumption that the source made, which the import command prints."""

    text: str
    is_inconclusive: bool = False  # The source does not prove that any message was deleted.


SourceItem = SourceFolder | SourceMessage | SkippedItem | SourceNote


class ImportSource(Protocol):
    """A source of mail to import, which yields each folder's messages in UID order.

    It is iterated by one worker thread at a time, so it may block. When an earlier import is
    continued, it is iterated twice, the first time only for the keys, so iterating must not fetch
    message bodies. An error that ends the entire import is raised as a ClusterError.
    """

    def __iter__(self) -> Iterator[SourceItem]: ...

    def size_bytes(self) -> int:
        """Return the approximate total size for the progress bar, or 0 if it is unknown."""

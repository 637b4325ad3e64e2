"""What an import reads from: any source of mail yields its folders and messages like this."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

from mailraft.client import MailboxRole


@dataclass(frozen=True, slots=True)
class Folder:
    """A mailbox of the source, which is made in the account also where it has no messages.

    path: names from the top, decoded. The inbox is ("INBOX",).
    """

    path: tuple[str, ...]
    role: MailboxRole | None = None  # None: what its name says (folders.role_of)
    uid_validity: int = 0  # 0: the source keeps none
    uid_next: int = 0
    subscribed: bool = True
    highest_modseq: int = 0  # RFC 7162; 0 if the source does not say


@dataclass(frozen=True, slots=True)
class Message:
    """A message in one folder.

    key: finds it again in every later run. It is the same whatever flags the message gets, and no
    other message of the source has it. name: what people are told, to find it themselves.

    read: its bytes, read when they are needed: of a message that was imported before they are
    not. None: it was deleted meanwhile. Raises CorpusError if they cannot be had; the next message
    is read all the same.

    original_id: the same wherever the source has this one message in several folders, which yield
    it once each. It is stored once. Empty: the source does not say.
    """

    folder: Folder
    key: str
    name: str
    read: Callable[[], bytes | None]
    size_bytes: int = 0  # about, for the progress bar
    keywords: tuple[str, ...] = ()  # $seen, $answered, $flagged, $draft, $forwarded and any others
    deleted: bool = False
    received_ms: int | None = None  # since 1970; None if the source does not say
    uid: int = 0  # 0: the source keeps none
    original_id: str = ""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """Something that is not imported, and why. The command tells it.

    lost: it is mail that should have come, which makes the exit status 1. False for what nobody
    misses: mail that was deleted, or a program's own notes. key: of a message that is left to the
    next run, and is not gone.
    """

    name: str
    why: str
    lost: bool = True
    key: str = ""


@dataclass(frozen=True, slots=True)
class Note:
    """Something that was guessed. The command tells it."""

    text: str


Found = Folder | Message | LeftOut | Note


class Source(Protocol):
    """Mail somewhere else, each folder in the order of its UIDs.

    It is read in a thread, by one at a time, and twice where an earlier import is continued: first
    for the keys alone. So it may block, and iterating does not fetch what only `read` needs.
    An error that ends the whole import is raised as a ClusterError.
    """

    def __iter__(self) -> Iterator[Found]: ...

    def size_bytes(self) -> int:
        """About how much there is to read, for the progress bar. 0: not known."""

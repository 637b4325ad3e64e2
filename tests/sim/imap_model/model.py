"""What the mailboxes of an account must contain. Flags are in lower case."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

DELETED = "\\deleted"
Flags = frozenset[str]


class FaultError(AssertionError):
    """The server contradicted the model or the protocol."""


@dataclass
class Report:
    """Counts the checks, and collects the faults."""

    checks: int = 0
    steps: int = 0
    faults: list[str] = field(default_factory=list)

    def check(self, holds: object, description: str) -> None:
        """Raise FaultError unless the condition holds."""
        self.checks += 1
        if not holds:
            raise FaultError(description)

    def equal(self, actual: object, expected: object, description: str) -> None:
        """Raise FaultError unless the values are equal."""
        self.checks += 1
        if actual != expected:
            raise FaultError(f"{description}: got {actual!r:.600}, expected {expected!r:.600}")


def stored(flags: Flags, mode: str, argument: Flags) -> Flags:
    """Return the result of STORE with the mode "+", "-" or ""."""
    return {"+": flags | argument, "-": flags - argument, "": argument}[mode]


@dataclass(eq=False)
class Message:
    """A message. All mailboxes that hold it share its keywords."""

    subject: str
    keywords: Flags


@dataclass
class Membership:
    r"""A message in one mailbox. The \Deleted flag belongs to the membership."""

    message: Message
    deleted: bool = False

    @property
    def flags(self) -> Flags:
        """All flags that IMAP shows."""
        return self.message.keywords | ({DELETED} if self.deleted else set())

    def store(self, mode: str, argument: Flags) -> None:
        """Apply a STORE command."""
        flags = stored(self.flags, mode, argument)
        self.message.keywords, self.deleted = flags - {DELETED}, DELETED in flags


@dataclass
class Mailbox:
    """The messages of a mailbox by ascending UID."""

    messages: dict[int, Membership] = field(default_factory=dict)
    uid_next: int = 1

    def add(self, message: Message, deleted: bool = False) -> int:
        """Add a message and return its UID."""
        self.messages[self.uid_next] = Membership(message, deleted)
        self.uid_next += 1
        return self.uid_next - 1

    def holds(self, message: Message) -> bool:
        """Return whether the message is in this mailbox."""
        return any(each.message is message for each in self.messages.values())

    def existing(self, uids: Iterable[int]) -> list[int]:
        """Return those of the UIDs that were not expunged, in ascending order."""
        return sorted(self.messages.keys() & set(uids))

    def flags(self) -> dict[int, Flags]:
        """Return the flags by UID."""
        return {uid: each.flags for uid, each in self.messages.items()}

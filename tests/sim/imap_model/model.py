"""The model of what the mailboxes of an account must contain. All flags are in lower case."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

DELETED = "\\deleted"
Flags = frozenset[str]


class FaultError(AssertionError):
    """The server contradicted the model or the protocol."""


@dataclass
class ModelReport:
    """The results of a model test run: the numbers of checks and steps, and the faults found."""

    checks: int = 0
    steps: int = 0
    faults: list[str] = field(default_factory=list)

    def check(self, condition: object, description: str) -> None:
        """Count one check, and raise FaultError unless the condition holds."""
        self.checks += 1
        if not condition:
            raise FaultError(description)

    def check_equal(self, actual: object, expected: object, description: str) -> None:
        """Count one check, and raise FaultError unless the two values are equal."""
        self.checks += 1
        if actual != expected:
            raise FaultError(f"{description}: got {actual!r:.600}, expected {expected!r:.600}")


def apply_store(flags: Flags, mode: str, argument: Flags) -> Flags:
    """Return the flags that result from a STORE command with the mode "+", "-" or "" (replace)."""
    return {"+": flags | argument, "-": flags - argument, "": argument}[mode]


@dataclass(eq=False)
class Message:
    """A message in the model. Its keywords are shared by all mailboxes that contain it."""

    subject: str
    keywords: Flags


@dataclass
class Membership:
    r"""The presence of a message in one mailbox, which has its own \Deleted flag."""

    message: Message
    deleted: bool = False

    @property
    def flags(self) -> Flags:
        """The flags that IMAP reports for the message in this mailbox."""
        return self.message.keywords | ({DELETED} if self.deleted else set())

    def store(self, mode: str, argument: Flags) -> None:
        """Change the flags of the message as a STORE command with this mode and argument does."""
        flags = apply_store(self.flags, mode, argument)
        self.message.keywords, self.deleted = flags - {DELETED}, DELETED in flags


@dataclass
class Mailbox:
    """A mailbox in the model, which holds its messages in ascending order of UID."""

    messages: dict[int, Membership] = field(default_factory=dict)
    uid_next: int = 1

    def add(self, message: Message, deleted: bool = False) -> int:
        """Add a message and return its UID."""
        self.messages[self.uid_next] = Membership(message, deleted)
        self.uid_next += 1
        return self.uid_next - 1

    def contains(self, message: Message) -> bool:
        """Return whether the message is in this mailbox."""
        return any(each.message is message for each in self.messages.values())

    def filter_existing(self, uids: Iterable[int]) -> list[int]:
        """Return the given UIDs that still exist in this mailbox, in ascending order."""
        return sorted(self.messages.keys() & set(uids))

    def flags_by_uid(self) -> dict[int, Flags]:
        """Return the flags of each message in this mailbox, by UID."""
        return {uid: each.flags for uid, each in self.messages.items()}

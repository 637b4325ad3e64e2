"""A simplified model of account contents, and the code that reads it from a shard."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring.account import iter_account_ids, read_account, read_document
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.queries.documents import scan_names
from mailraft.node.mailstore.queries.logins import scan_aliases
from mailraft.wire.reserved_attributes import RENAME_COPY, RENAME_SOURCE

INBOX = "INBOX"
DOCUMENT_PREFIX = "notes/"  # The model ignores the documents that mailraft itself writes.


@dataclass(frozen=True, slots=True)
class MessageModel:
    """The model of one message in an account."""

    mailboxes: frozenset[str]  # the mailboxes that contain the message
    received_ms: int
    keywords: frozenset[str] = frozenset()

    def __str__(self) -> str:
        words = f" with keywords {', '.join(sorted(self.keywords))}" if self.keywords else ""
        return f"in {', '.join(sorted(self.mailboxes))}{words}, received {self.received_ms}"


@dataclass(frozen=True, slots=True)
class AccountModel:
    """The model of an account's mailboxes and messages.

    A mailbox is identified by its original name, because mailbox numbers might be reused. A rename
    only appends a suffix after a dot, so the original name stays recognizable.
    """

    # Maps the original name of each mailbox to its current name.
    mailboxes: Mapping[str, str] = field(default_factory=lambda: {INBOX: INBOX})
    # keyed by the number in the subject
    messages: Mapping[int, MessageModel] = field(default_factory=dict)
    documents: Mapping[str, bytes] = field(default_factory=dict)
    # Accounts and aliases share their names, so an alias is a model that has nothing but targets.
    targets: tuple[str, ...] = ()

    @classmethod
    def for_alias(cls, targets: Iterable[str]) -> AccountModel:
        return cls(mailboxes={}, targets=tuple(targets))

    def with_document(self, name: str, content: bytes | None) -> AccountModel:
        """Return a copy in which a document has some content, or with None is deleted."""
        documents = {**self.documents, name: content}
        return replace(self, documents={n: e for n, e in documents.items() if e is not None})

    def with_mail(self, number: int, mail: MessageModel) -> AccountModel:
        return replace(self, messages={**self.messages, number: mail})

    def with_changed(
        self, number: int, change: Callable[[MessageModel], MessageModel]
    ) -> AccountModel:
        """Return a copy with one message changed, or this object if the message is missing."""
        known = self.messages.get(number)
        return self if known is None else self.with_mail(number, change(known))

    def without(self, number: int) -> AccountModel:
        return replace(self, messages={n: each for n, each in self.messages.items() if n != number})

    def with_mailbox(self, mailbox: str, name: str) -> AccountModel:
        return replace(self, mailboxes={**self.mailboxes, mailbox: name})

    def restore_over(self, now: AccountModel) -> AccountModel:
        """Return the expected result of restoring these contents over `now`, keeping new data.

        Mailboxes keep their current names, and messages stay in mailboxes that were created later.
        """
        newer = now.mailboxes.keys() - self.mailboxes.keys()
        messages = dict(now.messages)
        for number, mail in self.messages.items():
            known = now.messages.get(number)
            kept = known.mailboxes & newer if known is not None else frozenset[str]()
            messages[number] = replace(mail, mailboxes=mail.mailboxes | kept)
        mailboxes = {**self.mailboxes, **now.mailboxes}
        return AccountModel(mailboxes, messages, {**self.documents, **now.documents}, self.targets)

    def differences(self, other: AccountModel) -> list[str]:
        """Describe how `other` differs from these contents."""
        lines = [
            *_missing("mail", self.messages, other.messages),
            *_missing("mailbox", self.mailboxes, other.mailboxes),
        ]
        if self.documents != other.documents:
            lines.append(f"the documents are {other.documents}, expected {self.documents}")
        if self.targets != other.targets:
            lines.append(f"the targets are {other.targets}, expected {self.targets}")
        lines += [
            f"message {number} is {other.messages[number]}, expected {self.messages[number]}"
            for number in sorted(self.messages.keys() & other.messages.keys())
            if self.messages[number] != other.messages[number]
        ]
        return lines + [
            f"{self.mailboxes[mailbox]} is named {other.mailboxes[mailbox]}"
            for mailbox in sorted(self.mailboxes.keys() & other.mailboxes.keys())
            if self.mailboxes[mailbox] != other.mailboxes[mailbox]
        ]


def _missing(kind: str, expected: Iterable[Any], actual: Iterable[Any]) -> list[str]:
    gone, new = sorted(set(expected) - set(actual)), sorted(set(actual) - set(expected))
    lines = [f"{kind} {', '.join(map(str, gone))} is missing"] if gone else []
    return lines + ([f"{kind} {', '.join(map(str, new))} is unexpected"] if new else [])


class ReadableShard(Protocol):
    """Read access to a shard, with the same interface as a shard restored from a backup."""

    @property
    def view(self) -> View: ...

    def body(self, index: int, ordinal: int) -> bytes | None: ...


class LiveShard:
    """Read access to the replica of a shard on one node."""

    clock_ms = 0

    def __init__(self, store: NodeStore, group: int) -> None:
        self._store, self.group = store, group
        self.view = store.view(group)

    def owns(self, _name: str) -> bool:
        return True  # The simulated shard is never split.

    def body(self, index: int, ordinal: int) -> bytes | None:
        return self._store.body(self.group, index, ordinal)


class CorruptAccountError(Exception):
    """Raised when an account has duplicate entries or unreadable or wrong message bodies."""


@dataclass(slots=True)
class AccountReading:
    """An account as read from a shard, with the identifiers that clients see."""

    contents: AccountModel
    mailboxes: dict[str, int]
    messages: dict[int, int]
    bodies: dict[int, tuple[int, int]]  # The log index and the ordinal of each message's body.
    # Maps each identifier that a client may cache to its object, which must never change.
    names: dict[tuple[Any, ...], object]
    rename_marks: set[str]  # The attributes that mark the source or the copy of a rename.


class MessageFactory:
    """A generator of numbered messages that later recognizes them by their content."""

    def __init__(self) -> None:
        self.count = 0
        self._numbers: dict[bytes, int] = {}
        self._raw: dict[int, bytes] = {}

    def write(self, size: int) -> tuple[int, bytes]:
        """Return the number and bytes of a new message. Many messages share the same size."""
        self.count += 1
        subject = b"Subject: %04d\r\n\r\n" % self.count
        raw = subject + (b"%04d " % self.count) * size
        self._numbers[hashlib.sha256(raw).digest()] = self.count
        self._raw[self.count] = raw
        return self.count, raw

    def get_number(self, sha256: bytes) -> int:
        return self._numbers[sha256]

    def get_raw(self, number: int) -> bytes:
        return self._raw[number]

    def read_account(
        self, shard: ReadableShard, account: str, *, bodies: bool = True
    ) -> AccountReading | None:
        """Read an account from a shard, or return None if the account does not exist.

        With `bodies`, also verify the message bodies. Raise CorruptAccountError if the account is
        inconsistent.
        """
        stored = read_account(shard, account)  # type: ignore[arg-type]  # of a node, or of a backup
        if stored is None:
            return None
        record = stored.record
        incarnation = record.restore_epoch, record.creation_index
        names: dict[tuple[Any, ...], object] = {}
        original_names = {each.mailbox: each.name.split(".")[0] for each in stored.mailboxes}
        mailboxes = {each.name.split(".")[0]: each.name for each in stored.mailboxes}
        if len(mailboxes) < len(stored.mailboxes):
            raise CorruptAccountError(
                f"{account} contains a mailbox twice: {sorted(original_names.values())}"
            )
        messages, numbers, positions = {}, {}, {}
        for each in stored.messages:
            number = self._numbers.get(each.sha256, 0)
            if number in messages:
                raise CorruptAccountError(f"{account} contains message {number} twice")
            if bodies and not is_omitted(shard, (each.body.index, each.body.ordinal)):
                self._compare(number, lambda each=each: stored.read_raw(each))  # type: ignore[misc]
            memberships = frozenset(
                original_names[membership.mailbox] for membership in each.memberships
            )
            messages[number] = MessageModel(
                memberships, each.internal_time_ms, frozenset(each.keywords)
            )
            numbers[number] = each.message
            positions[number] = each.body.index, each.body.ordinal
            names["message", account, *incarnation, each.message] = number
            names["blob", account, each.body.index, each.body.ordinal] = number
            for membership in each.memberships:
                validity = next(
                    mailbox.uid_validity
                    for mailbox in stored.mailboxes
                    if mailbox.mailbox == membership.mailbox
                )
                names["UID", account, membership.mailbox, validity, membership.uid] = number
        documents = {
            name: read_document(stored, name, document)
            for name, document in scan_names(shard.view, account, 0, DOCUMENT_PREFIX)
        }
        contents = AccountModel(mailboxes, messages, documents)
        names["state", account, *incarnation, record.modseq] = contents
        mailbox_numbers = {mailbox: n for n, mailbox in original_names.items()}
        marks = {each.key for each in record.attributes} & {RENAME_SOURCE, RENAME_COPY}
        return AccountReading(contents, mailbox_numbers, numbers, positions, names, marks)

    def _compare(self, number: int, read: Callable[[], bytes]) -> None:
        try:
            same = read() == self._raw.get(number)
        except DamagedBackupError as error:
            raise CorruptAccountError(f"message {number} cannot be read: {error}") from None
        if not same:
            raise CorruptAccountError(f"message {number} has the wrong content")


def is_omitted(shard: ReadableShard, position: tuple[int, int]) -> bool:
    """Return whether a shard is from a backup that states that it lacks a body, and does."""
    return position in getattr(shard, "omitted", ()) and shard.body(*position) is None


def list_accounts(shard: ReadableShard) -> list[str]:
    """Return the IDs of all accounts in a shard."""
    return list(iter_account_ids(shard))  # type: ignore[arg-type]


def read_aliases(shard: ReadableShard) -> dict[str, AccountModel]:
    """Return the models of all aliases in a shard."""
    aliases = scan_aliases(shard.view, b"")
    return {name: AccountModel.for_alias(record.targets) for _, name, record in aliases}


def get_user(name: str) -> str:
    """Return the user who has an account, under whichever name. A rename appends a number."""
    return name.rstrip("0123456789")


def read_shard_clock(view: View) -> int:
    """Return the shard clock in milliseconds."""
    row = view.get(keys.SHARD_CLOCK)
    return record_pb2.ClockRecord.FromString(row).clock_ms if row is not None else 0

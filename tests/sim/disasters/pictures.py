"""A simplified model of account contents, and the code that reads it from a shard."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.restoring.account import account_at, account_ids
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.engine.store import Store

INBOX = "INBOX"


@dataclass(frozen=True, slots=True)
class Mail:
    """The model of one message in an account."""

    places: frozenset[str]  # the mailboxes that contain the message
    received_ms: int
    keywords: frozenset[str] = frozenset()

    def __str__(self) -> str:
        words = f" with keywords {', '.join(sorted(self.keywords))}" if self.keywords else ""
        return f"in {', '.join(sorted(self.places))}{words}, received {self.received_ms}"


@dataclass(frozen=True, slots=True)
class Picture:
    """The model of an account's mailboxes and messages.

    A mailbox is identified by its original name, because mailbox numbers might be reused. A rename
    only appends a suffix after a dot, so the original name stays recognizable.
    """

    # Maps the original name of each mailbox to its current name.
    boxes: Mapping[str, str] = field(default_factory=lambda: {INBOX: INBOX})
    mails: Mapping[int, Mail] = field(default_factory=dict)  # keyed by the number in the subject

    def with_mail(self, number: int, mail: Mail) -> Picture:
        return replace(self, mails={**self.mails, number: mail})

    def with_changed(self, number: int, change: Callable[[Mail], Mail]) -> Picture:
        """Return a copy with one message changed, or this object if the message is missing."""
        known = self.mails.get(number)
        return self if known is None else self.with_mail(number, change(known))

    def without(self, number: int) -> Picture:
        return replace(self, mails={n: each for n, each in self.mails.items() if n != number})

    def with_box(self, box: str, name: str) -> Picture:
        return replace(self, boxes={**self.boxes, box: name})

    def over(self, now: Picture) -> Picture:
        """Return the expected result of restoring these contents over `now`, keeping new data.

        Mailboxes keep their current names, and messages stay in mailboxes that were created later.
        """
        newer = now.boxes.keys() - self.boxes.keys()
        mails = dict(now.mails)
        for number, mail in self.mails.items():
            known = now.mails.get(number)
            kept = known.places & newer if known is not None else frozenset[str]()
            mails[number] = replace(mail, places=mail.places | kept)
        return Picture({**self.boxes, **now.boxes}, mails)

    def differences(self, other: Picture) -> list[str]:
        """Describe how `other` differs from these contents."""
        found = [
            *_missing("mail", self.mails, other.mails),
            *_missing("mailbox", self.boxes, other.boxes),
        ]
        found += [
            f"message {number} is {other.mails[number]}, expected {self.mails[number]}"
            for number in sorted(self.mails.keys() & other.mails.keys())
            if self.mails[number] != other.mails[number]
        ]
        return found + [
            f"{self.boxes[box]} is named {other.boxes[box]}"
            for box in sorted(self.boxes.keys() & other.boxes.keys())
            if self.boxes[box] != other.boxes[box]
        ]


def _missing(what: str, wanted: Iterable[Any], there: Iterable[Any]) -> list[str]:
    gone, new = sorted(set(wanted) - set(there)), sorted(set(there) - set(wanted))
    told = [f"{what} {', '.join(map(str, gone))} is missing"] if gone else []
    return told + ([f"{what} {', '.join(map(str, new))} is unexpected"] if new else [])


class Shard(Protocol):
    """Read access to a shard, with the same interface as a shard restored from a backup."""

    @property
    def view(self) -> View: ...

    def body(self, index: int, ordinal: int) -> bytes | None: ...


class Live:
    """Read access to the replica of a shard on one node."""

    clock_ms = 0

    def __init__(self, store: Store, group: int) -> None:
        self._store, self.group = store, group
        self.view = store.view(group)

    def body(self, index: int, ordinal: int) -> bytes | None:
        return self._store.body(self.group, index, ordinal)


class NotWholeError(Exception):
    """Raised when an account has duplicate entries or unreadable or wrong message bodies."""


@dataclass(slots=True)
class Shown:
    """An account as read from a shard, with the identifiers that clients see."""

    picture: Picture
    boxes: dict[str, int]
    mails: dict[int, int]
    # Maps each identifier that a client may cache to its object, which must never change.
    names: dict[tuple[Any, ...], object]


class Post:
    """A generator of numbered messages that later recognizes them by their content."""

    def __init__(self) -> None:
        self.count = self.boxes = 0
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

    def look(self, shard: Shard, account: str, *, bodies: bool = True) -> Shown | None:
        """Read an account from a shard, or return None if the account does not exist.

        With `bodies`, also verify the message bodies. Raise CorruptAccountError if the account is
        inconsistent.
        """
        found = account_at(shard, account)  # type: ignore[arg-type]  # of a node, or of a backup
        if found is None:
            return None
        record = found.record
        life = record.restore_epoch, record.creation_index
        names: dict[tuple[Any, ...], object] = {}
        called = {each.mailbox: each.name.split(".")[0] for each in found.mailboxes}
        boxes = {each.name.split(".")[0]: each.name for each in found.mailboxes}
        if len(boxes) < len(found.mailboxes):
            raise NotWholeError(f"{account} contains a mailbox twice: {sorted(called.values())}")
        mails, numbers = {}, {}
        for each in found.messages:
            number = self._numbers.get(each.sha256, 0)
            if number in mails:
                raise NotWholeError(f"{account} contains message {number} twice")
            if bodies:
                self._compare(number, lambda each=each: found.raw(each))  # type: ignore[misc]
            places = frozenset(called[place.mailbox] for place in each.memberships)
            mails[number] = Mail(places, each.internal_time_ms, frozenset(each.keywords))
            numbers[number] = each.message
            names["message", account, *life, each.message] = number
            names["blob", account, each.body.index, each.body.ordinal] = number
            for place in each.memberships:
                validity = next(
                    box.uid_validity for box in found.mailboxes if box.mailbox == place.mailbox
                )
                names["UID", account, place.mailbox, validity, place.uid] = number
        picture = Picture(boxes, mails)
        names["state", account, *life, record.modseq] = picture
        return Shown(picture, {box: n for n, box in called.items()}, numbers, names)

    def _compare(self, number: int, read: Callable[[], bytes]) -> None:
        try:
            same = read() == self._raw.get(number)
        except DamagedBackupError as error:
            raise NotWholeError(f"message {number} cannot be read: {error}") from None
        if not same:
            raise NotWholeError(f"message {number} has the wrong content")


def accounts_of(shard: Shard) -> list[str]:
    """Return the IDs of all accounts in a shard."""
    return list(account_ids(shard))  # type: ignore[arg-type]


def clock_of(view: View) -> int:
    """Return the shard clock in milliseconds."""
    row = view.get(keys.SHARD_CLOCK)
    return record_pb2.ClockRecord.FromString(row).clock_ms if row is not None else 0

"""Snapshots of an account as readers should see it, taken from the model after each write.

Every response reports its state, so it can be compared with the snapshot of exactly that state.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import mail_model
from mailraft.v1 import mailbox_pb2, message_pb2
from mailraft.wire import tokens

TOLD_MAX = 4  # A report lists at most this many differences.
EVER = 1 << 62  # This position is greater than that of any state.
LIFE = 1_000_000  # No incarnation in these tests has this many states.


class Place(NamedTuple):
    """A message's membership in a mailbox. Its MODSEQ is 0 if background cleanup may change it."""

    uid: int
    deleted: bool
    modseq: int


class Mail(NamedTuple):
    size_bytes: int
    keywords: tuple[str, ...]
    places: Mapping[str, Place]  # keyed by mailbox ID
    modseq: int


class Box(NamedTuple):
    name: str
    parent: str
    uid_next: int
    total: int
    unseen: int
    deleted: int
    size_bytes: int
    highest_modseq: int
    uid_validity: int


@dataclass(frozen=True, slots=True)
class Version:
    """The contents of an account at one state, keyed by the IDs that the API uses.

    `point` is the position of the state in the account's history. `exact` is true if the model
    knows every MODSEQ.
    """

    point: int
    there: bool = True
    exact: bool = True
    mails: Mapping[str, Mail] = field(default_factory=dict)
    boxes: Mapping[str, Box] = field(default_factory=dict)

    @property
    def used_bytes(self) -> int:
        return sum(mail.size_bytes for mail in self.mails.values())

    def listed(self, box: str) -> dict[str, Mail]:
        """Return the messages of a mailbox, or of the whole account if `box` is empty."""
        if not box:
            return dict(self.mails)
        mails = self.mails.items()
        return {number: mail for number, mail in mails if box in mail.places}


def mail_told(message: message_pb2.Message, *, exact: bool) -> Mail:
    """Convert a message in a response into the form that is compared with the model."""
    places = {
        each.mailbox_id: Place(each.uid, each.deleted, each.modseq if exact else 0)
        for each in message.memberships
    }
    modseq = message.modseq if exact else 0
    return Mail(message.size_bytes, tuple(message.keywords), places, modseq)


def box_told(box: mailbox_pb2.Mailbox, *, exact: bool) -> Box:
    """Convert a mailbox in a response into the form that is compared with the model."""
    return Box(
        box.name,
        box.parent_id,
        box.uid_next,
        box.total_messages,
        box.unseen_messages,
        box.deleted_messages,
        box.size_bytes,
        box.highest_modseq if exact else 0,
        box.uid_validity,
    )


def plain(mails: Mapping[str, Mail]) -> dict[str, Mail]:
    """Return the messages with zeroed MODSEQs, so that exact and inexact versions can be
    compared.
    """
    return {
        number: mail._replace(
            modseq=0,
            places={box: place._replace(modseq=0) for box, place in mail.places.items()},
        )
        for number, mail in mails.items()
    }


class Points:
    """A numbering of an account's states across all of its incarnations.

    For example, 2,000,017 is MODSEQ 17 of the second incarnation. The last number of each
    incarnation represents its deletion.
    """

    def __init__(self) -> None:
        self._lives: list[tuple[int, int]] = []

    def of(self, state: tokens.State) -> int:
        """Return the position of a state. Incarnations are numbered in the order first seen."""
        if state.incarnation not in self._lives:
            self._lives.append(state.incarnation)
        life = self._lives.index(state.incarnation) + 1
        return life * LIFE + state.modseq + (1 if state.position else 0)


def gone_after(point: int) -> int:
    """Return the position that represents the deletion of the incarnation that contains `point`."""
    return (life_of(point) + 1) * LIFE - 1


def life_of(point: int) -> int:
    """Return the incarnation number of a position, starting at 1.

    It is 0 before the first creation.
    """
    return point // LIFE


def version_of(
    account: mail_model.Account,
    point: int,
    before: Version,
    validity: Mapping[str, int],
    *,
    exact: bool,
) -> Version:
    """Return a snapshot of the model account, sharing unchanged messages with the previous one."""
    mails = {}
    for mail in account.mails.values():
        places = {
            tokens.mailbox_id(int(box)): Place(
                place.uid, place.deleted, place.modseq if exact else 0
            )
            for box, place in mail.places.items()
        }
        modseq = mail.modseq if exact else 0
        made = Mail(len(mail.raw), tuple(sorted(mail.words)), places, modseq)
        number = tokens.message_id(int(mail.id))
        known = before.mails.get(number)
        mails[number] = known if known == made else made
    boxes = {
        tokens.mailbox_id(int(box.id)): _box(account, box, validity, exact=exact)
        for box in account.boxes.values()
    }
    return Version(point, True, exact, mails, boxes)


def _box(
    account: mail_model.Account, box: mail_model.Box, validity: Mapping[str, int], *, exact: bool
) -> Box:
    there = [mail for mail in account.mails.values() if box.id in mail.places]
    return Box(
        box.name,
        tokens.mailbox_id(int(box.parent)) if box.parent else "",
        box.uid_next,
        len(there),
        sum(mail_model.SEEN not in mail.words for mail in there),
        sum(mail.places[box.id].deleted for mail in there),
        sum(len(mail.raw) for mail in there),
        box.highest_modseq if exact else 0,
        validity[tokens.mailbox_id(int(box.id))],
    )


class Versions:
    """The snapshots of an account in state order, starting with one in which it does not exist."""

    def __init__(self) -> None:
        self._all = [Version(0, there=False)]
        self._points = [0]

    @property
    def last(self) -> Version:
        return self._all[-1]

    def add(self, version: Version) -> None:
        """Append a snapshot, or replace the last one if the call did not change the state."""
        if version.point == self._points[-1]:
            self._all[-1] = version
            return
        self._all.append(version)
        self._points.append(version.point)

    def at(self, point: int) -> Version:
        """Return the snapshot that is in effect at the given position."""
        return self._all[bisect_right(self._points, point) - 1]

    def between(self, low: int, high: int) -> Iterator[Version]:
        """Yield every snapshot in effect from position `low` to position `high`, inclusive."""
        first = bisect_right(self._points, low) - 1
        yield from self._all[first : bisect_right(self._points, high)]


def differences(told: Mapping[str, object], there: Mapping[str, object]) -> list[str]:
    """Describe the first few keys whose reported value differs from the expected one."""
    keys = [*there, *(key for key in told if key not in there)]
    wrong = [key for key in keys if told.get(key) != there.get(key)]
    found = [f"{key}: got {told.get(key)}, expected {there.get(key)}" for key in wrong[:TOLD_MAX]]
    return [*found, f"and {len(wrong) - TOLD_MAX} more"] if len(wrong) > TOLD_MAX else found

"""An account at each state that it had, as readers are shown it: made of the model after each call.

A reply tells its state, so it can be compared with exactly what was there then.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import mail_model
from mailraft.v1 import mailbox_pb2, message_pb2
from mailraft.wire import tokens

TOLD_MAX = 4  # differences
EVER = 1 << 62  # above every state
LIFE = 1_000_000  # far more than an account has states here


class Place(NamedTuple):
    """MODSEQs are 0 where the store's own work raises them too."""

    uid: int
    deleted: bool
    modseq: int


class Mail(NamedTuple):
    size_bytes: int
    keywords: tuple[str, ...]
    places: Mapping[str, Place]  # by mailbox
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
    """Ids are the API's. point: of the state (Points). exact: every MODSEQ is known."""

    point: int
    there: bool = True
    exact: bool = True
    mails: Mapping[str, Mail] = field(default_factory=dict)
    boxes: Mapping[str, Box] = field(default_factory=dict)

    @property
    def used_bytes(self) -> int:
        return sum(mail.size_bytes for mail in self.mails.values())

    def listed(self, box: str) -> dict[str, Mail]:
        """What a mailbox holds; none: the whole account."""
        if not box:
            return dict(self.mails)
        mails = self.mails.items()
        return {number: mail for number, mail in mails if box in mail.places}


def mail_told(message: message_pb2.Message, *, exact: bool) -> Mail:
    """A message of a reply."""
    places = {
        each.mailbox_id: Place(each.uid, each.deleted, each.modseq if exact else 0)
        for each in message.memberships
    }
    modseq = message.modseq if exact else 0
    return Mail(message.size_bytes, tuple(message.keywords), places, modseq)


def box_told(box: mailbox_pb2.Mailbox, *, exact: bool) -> Box:
    """A mailbox of a reply."""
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
    """Without MODSEQs, to compare versions that know them with others."""
    return {
        number: mail._replace(
            modseq=0,
            places={box: place._replace(modseq=0) for box, place in mail.places.items()},
        )
        for number, mail in mails.items()
    }


class Points:
    """Numbers the states of an account through all its lives: 2,000,017 is MODSEQ 17 of the second.
    The last of a life is that it is gone.
    """

    def __init__(self) -> None:
        self._lives: list[tuple[int, int]] = []

    def of(self, state: tokens.State) -> int:
        """Of a state that a reply told. Lives are told in their order."""
        if state.incarnation not in self._lives:
            self._lives.append(state.incarnation)
        life = self._lives.index(state.incarnation) + 1
        return life * LIFE + state.modseq + (1 if state.position else 0)


def gone_after(point: int) -> int:
    """The end of the life that a state is of."""
    return (life_of(point) + 1) * LIFE - 1


def life_of(point: int) -> int:
    """The first is 1; before it there is nothing."""
    return point // LIFE


def version_of(
    account: mail_model.Account,
    point: int,
    before: Version,
    validity: Mapping[str, int],
    *,
    exact: bool,
) -> Version:
    """What readers are shown of the model as it is. What stayed as it was is the same object."""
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
    """In the order of their states. Before the first there is no account."""

    def __init__(self) -> None:
        self._all = [Version(0, there=False)]
        self._points = [0]

    @property
    def last(self) -> Version:
        return self._all[-1]

    def add(self, version: Version) -> None:
        """One more; in the place of the last if the call changed nothing."""
        if version.point == self._points[-1]:
            self._all[-1] = version
            return
        self._all.append(version)
        self._points.append(version.point)

    def at(self, point: int) -> Version:
        """What a state shows."""
        return self._all[bisect_right(self._points, point) - 1]

    def between(self, low: int, high: int) -> Iterator[Version]:
        """All that were there from one state to another, both among them."""
        first = bisect_right(self._points, low) - 1
        yield from self._all[first : bisect_right(self._points, high)]


def differences(told: Mapping[str, object], there: Mapping[str, object]) -> list[str]:
    """What is told otherwise than it is, of the first few."""
    keys = [*there, *(key for key in told if key not in there)]
    wrong = [key for key in keys if told.get(key) != there.get(key)]
    found = [f"{key}: told {told.get(key)}, there is {there.get(key)}" for key in wrong[:TOLD_MAX]]
    return [*found, f"and {len(wrong) - TOLD_MAX} more"] if len(wrong) > TOLD_MAX else found

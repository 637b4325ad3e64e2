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

DIFFERENCES_MAX = 4  # A report lists at most this many differences.
POINT_MAX = 1 << 62  # This position is greater than that of any state.
POINTS_PER_INCARNATION = 1_000_000  # No incarnation in these tests has this many states.


class MembershipSnapshot(NamedTuple):
    """A message's membership in a mailbox. Its MODSEQ is 0 if background cleanup may change it."""

    uid: int
    deleted: bool
    modseq: int


class MessageSnapshot(NamedTuple):
    size_bytes: int
    keywords: tuple[str, ...]
    memberships: Mapping[str, MembershipSnapshot]  # keyed by mailbox ID
    modseq: int


class MailboxSnapshot(NamedTuple):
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
class AccountVersion:
    """The contents of an account at one state, keyed by the IDs that the API uses.

    `point` is the position of the state in the account's history. `exact` is true if the model
    knows every MODSEQ.
    """

    point: int
    exists: bool = True
    exact: bool = True
    messages: Mapping[str, MessageSnapshot] = field(default_factory=dict)
    mailboxes: Mapping[str, MailboxSnapshot] = field(default_factory=dict)

    @property
    def used_bytes(self) -> int:
        return sum(mail.size_bytes for mail in self.messages.values())

    def listed(self, mailbox: str) -> dict[str, MessageSnapshot]:
        """Return the messages of a mailbox, or of the whole account if `mailbox` is empty."""
        if not mailbox:
            return dict(self.messages)
        messages = self.messages.items()
        return {number: mail for number, mail in messages if mailbox in mail.memberships}


def to_message_snapshot(message: message_pb2.Message, *, exact: bool) -> MessageSnapshot:
    """Convert a message in a response into the form that is compared with the model."""
    memberships = {
        each.mailbox_id: MembershipSnapshot(each.uid, each.deleted, each.modseq if exact else 0)
        for each in message.memberships
    }
    modseq = message.modseq if exact else 0
    return MessageSnapshot(message.size_bytes, tuple(message.keywords), memberships, modseq)


def to_mailbox_snapshot(mailbox: mailbox_pb2.Mailbox, *, exact: bool) -> MailboxSnapshot:
    """Convert a mailbox in a response into the form that is compared with the model."""
    return MailboxSnapshot(
        mailbox.name,
        mailbox.parent_id,
        mailbox.uid_next,
        mailbox.total_messages,
        mailbox.unseen_messages,
        mailbox.deleted_messages,
        mailbox.size_bytes,
        mailbox.highest_modseq if exact else 0,
        mailbox.uid_validity,
    )


def strip_modseqs(messages: Mapping[str, MessageSnapshot]) -> dict[str, MessageSnapshot]:
    """Return the messages with zeroed MODSEQs, so that exact and inexact versions can be
    compared.
    """
    return {
        number: mail._replace(
            modseq=0,
            memberships={
                mailbox: membership._replace(modseq=0)
                for mailbox, membership in mail.memberships.items()
            },
        )
        for number, mail in messages.items()
    }


class StateNumbering:
    """A numbering of an account's states across all of its incarnations.

    For example, 2,000,017 is MODSEQ 17 of the second incarnation. The last number of each
    incarnation represents its deletion.
    """

    def __init__(self) -> None:
        self._incarnations: list[tuple[int, int]] = []

    def locate(self, state: tokens.StateToken) -> int:
        """Return the position of a state. Incarnations are numbered in the order first seen."""
        if state.incarnation not in self._incarnations:
            self._incarnations.append(state.incarnation)
        incarnation = self._incarnations.index(state.incarnation) + 1
        return incarnation * POINTS_PER_INCARNATION + state.modseq + (1 if state.position else 0)


def deletion_point(point: int) -> int:
    """Return the position that represents the deletion of the incarnation that contains `point`."""
    return (incarnation_number(point) + 1) * POINTS_PER_INCARNATION - 1


def incarnation_number(point: int) -> int:
    """Return the incarnation number of a position, starting at 1.

    It is 0 before the first creation.
    """
    return point // POINTS_PER_INCARNATION


def take_snapshot(
    account: mail_model.ModelAccount,
    point: int,
    before: AccountVersion,
    validity: Mapping[str, int],
    *,
    exact: bool,
) -> AccountVersion:
    """Return a snapshot of the model account, sharing unchanged messages with the previous one."""
    messages = {}
    for mail in account.messages.values():
        memberships = {
            tokens.format_mailbox_id(int(mailbox)): MembershipSnapshot(
                membership.uid, membership.deleted, membership.modseq if exact else 0
            )
            for mailbox, membership in mail.memberships.items()
        }
        modseq = mail.modseq if exact else 0
        snapshot = MessageSnapshot(len(mail.raw), tuple(sorted(mail.keywords)), memberships, modseq)
        number = tokens.format_message_id(int(mail.id))
        known = before.messages.get(number)
        messages[number] = known if known == snapshot else snapshot
    mailboxes = {
        tokens.format_mailbox_id(int(mailbox.id)): _to_mailbox(
            account, mailbox, validity, exact=exact
        )
        for mailbox in account.mailboxes.values()
    }
    return AccountVersion(point, True, exact, messages, mailboxes)


def _to_mailbox(
    account: mail_model.ModelAccount,
    mailbox: mail_model.ModelMailbox,
    validity: Mapping[str, int],
    *,
    exact: bool,
) -> MailboxSnapshot:
    messages = [mail for mail in account.messages.values() if mailbox.id in mail.memberships]
    return MailboxSnapshot(
        mailbox.name,
        tokens.format_mailbox_id(int(mailbox.parent)) if mailbox.parent else "",
        mailbox.uid_next,
        len(messages),
        sum(mail_model.SEEN not in mail.keywords for mail in messages),
        sum(mail.memberships[mailbox.id].deleted for mail in messages),
        sum(len(mail.raw) for mail in messages),
        mailbox.highest_modseq if exact else 0,
        validity[tokens.format_mailbox_id(int(mailbox.id))],
    )


class Versions:
    """The snapshots of an account in state order, starting with one in which it does not exist."""

    def __init__(self) -> None:
        self._all = [AccountVersion(0, exists=False)]
        self._points = [0]

    @property
    def last(self) -> AccountVersion:
        return self._all[-1]

    def add(self, version: AccountVersion) -> None:
        """Append a snapshot, or replace the last one if the call did not change the state."""
        if version.point == self._points[-1]:
            self._all[-1] = version
            return
        self._all.append(version)
        self._points.append(version.point)

    def at(self, point: int) -> AccountVersion:
        """Return the snapshot that is in effect at the given position."""
        return self._all[bisect_right(self._points, point) - 1]

    def between(self, low: int, high: int) -> Iterator[AccountVersion]:
        """Yield every snapshot in effect from position `low` to position `high`, inclusive."""
        first = bisect_right(self._points, low) - 1
        yield from self._all[first : bisect_right(self._points, high)]


def differences(actual: Mapping[str, object], expected: Mapping[str, object]) -> list[str]:
    """Describe the first few keys whose reported value differs from the expected one."""
    keys = [*expected, *(key for key in actual if key not in expected)]
    wrong = [key for key in keys if actual.get(key) != expected.get(key)]
    lines = [
        f"{key}: got {actual.get(key)}, expected {expected.get(key)}"
        for key in wrong[:DIFFERENCES_MAX]
    ]
    return (
        [*lines, f"and {len(wrong) - DIFFERENCES_MAX} more"]
        if len(wrong) > DIFFERENCES_MAX
        else lines
    )

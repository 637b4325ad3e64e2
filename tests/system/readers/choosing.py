"""Chooses random operations for an account from its current contents."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

import mailbox_driver as d
from grpc_requests import mailbox_id
from mail_model import INBOX, Account, Mail

WORDS = ("$seen", "$flagged", "work", "later")
NAMES = ("Archive", "Lists", "Trash", "Work")
# There are few distinct times, so that many messages share one.
TIMES_MS = tuple(d.START_MS + 1_000 * number for number in range(4))
BOXES_MAX = 6
MAILS_MAX = 60
SOME = 4
BATCH = 250
BY_IDS_MAX = 1_000
LARGE = 2_600

_WEIGHTS = {
    "deliver": 16,
    "append": 8,
    "modify": 12,
    "move": 14,
    "copy": 12,
    "place": 8,
    "expunge": 8,
    "undelete": 8,
    "make_box": 5,
    "change_box": 3,
    "drop_box": 4,
    "set_quota": 2,
}


class Chooser:
    """A generator of random calls for one account.

    `uid_validity` maps mailbox IDs to the values that the server reported, which the model cannot
    predict.
    """

    def __init__(self, account: str, chance: Random, uid_validity: Mapping[str, int]) -> None:
        self.account, self.chance, self._uid_validity = account, chance, uid_validity
        self._number = 0

    def next(self, there: Account) -> d.Call:
        """Return a random call that usually has an effect."""
        if len(there.mails) < 3:
            kinds = ["deliver"]
        else:
            kinds = self.chance.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        if kinds[0] in {"deliver", "append", "copy"} and len(there.mails) > MAILS_MAX:
            kinds = ["expunge"]
        call: d.Call = getattr(self, kinds[0])(there)
        return call

    def fill(self, there: Account) -> list[d.Call]:
        """Return calls that build a mailbox too large to delete in one step, by repeated
        copying.
        """
        box = str(there.next_box)
        items = tuple(d.Item(self.raw(), mailboxes=(box,)) for _ in range(BATCH))
        calls: list[d.Call] = [
            d.CreateMailbox(self.account, "Large"),
            d.Append(self.account, items),
        ]
        first, count = there.next_mail, BATCH
        while count < LARGE:
            more = min(count, LARGE - count, BY_IDS_MAX)
            ids = tuple(str(first + number) for number in range(more))
            calls.append(d.Copy(self.account, d.Which(ids), box, duplicate=True))
            count += more
        last = first + count
        linked = tuple(str(last - 1 - number) for number in range(self.chance.randrange(1, 300)))
        calls.append(d.Copy(self.account, d.Which(linked), INBOX))
        return calls

    def raw(self) -> bytes:
        """Return a small message that is unique within this account."""
        self._number += 1
        who = self.chance.choice(("ann", "bob", "cy"))
        day = self.chance.randrange(1, 5)
        return (
            f"Subject: {self.chance.choice(('Re: ', ''))}topic {self.chance.randrange(5)}\r\n"
            f"From: {who}@example.org\r\nTo: {self.chance.choice(NAMES)} <x@example.org>\r\n"
            f"Date: {day} Jan 2024 10:00:00 +0000\r\n\r\n{self._number} of {self.account}\r\n"
        ).encode()

    # ---- call types ------------------------------------------------------------------------------

    def deliver(self, there: Account) -> d.Call:
        boxes = tuple(self.some(list(there.boxes), 2)) if self.chance.random() < 0.3 else ()
        to = d.To(self.account, boxes, self._words() if self.chance.random() < 0.3 else ())
        return d.Deliver(self.raw(), (to,), received_ms=self.chance.choice(TIMES_MS))

    def append(self, there: Account) -> d.Call:
        boxes = (self.box(there),)
        items = [
            d.Item(self.raw(), "", boxes, self._words(), self.chance.choice(TIMES_MS))
            for _ in range(self.chance.randrange(1, 5))
        ]
        return d.Append(self.account, tuple(items))

    def modify(self, there: Account) -> d.Call:
        which, words = self.which(there), self._words()
        deleted = self.chance.choice((None, True, False)) if which.mailbox else None
        match self.chance.randrange(3):
            case 0:
                return d.ModifyKeywords(self.account, which, add=words, deleted=deleted)
            case 1:
                return d.ModifyKeywords(self.account, which, remove=words, deleted=deleted)
            case _:
                return d.ModifyKeywords(self.account, which, replace=words, deleted=deleted)

    def move(self, there: Account) -> d.Call:
        which = self.which(there)
        source = "" if which.mailbox else self._home(there, which)
        others = [box for box in there.boxes if box != (which.mailbox or source)]
        target = self.chance.choice(others) if others else self.box(there)
        return d.Move(self.account, which, target, source)

    def copy(self, there: Account) -> d.Call:
        which, to = self.which(there), self.box(there)
        return d.Copy(self.account, which, to, duplicate=self.chance.random() < 0.2)

    def place(self, there: Account) -> d.Call:
        boxes = self.some(list(there.boxes), 3)
        add, remove, marked = tuple(boxes[:1]), tuple(boxes[1:2]), tuple(boxes[2:])
        marks = tuple((box, self.chance.random() < 0.5) for box in (*marked, *add))
        return d.UpdateMemberships(self.account, self.which(there), add, remove, marks)

    def expunge(self, there: Account) -> d.Call:
        which = self.which(there)
        only_deleted = bool(which.mailbox) and self.chance.random() < 0.5
        return d.Expunge(self.account, which, only_deleted=only_deleted)

    def undelete(self, there: Account) -> d.Call:
        kept = list(there.kept)
        to = self.box(there) if self.chance.random() < 0.3 else ""
        if self.chance.random() < 0.5 or not kept:
            return d.Undelete(self.account, target=to)
        if self.chance.random() < 0.5:
            return d.Undelete(self.account, tuple(kept[-500:]), target=to)
        return d.Undelete(self.account, tuple(self.some(kept, SOME)), target=to)

    def make_box(self, there: Account) -> d.Call:
        if len(there.boxes) >= BOXES_MAX:
            return self.drop_box(there)
        parent = self.chance.choice(("", "", *there.boxes))
        return d.CreateMailbox(self.account, self.chance.choice(NAMES), parent)

    def change_box(self, there: Account) -> d.Call:
        parent = self.chance.choice((None, "", *there.boxes))
        return d.UpdateMailbox(self.account, self.box(there), self.chance.choice(NAMES), parent)

    def drop_box(self, there: Account) -> d.Call:
        large = max(there.boxes, key=lambda box: len(there.listed(box)) * (box != INBOX))
        box = large if self.chance.random() < 0.5 else self.box(there)
        return d.DeleteMailbox(self.account, box, force=self.chance.random() < 0.8)

    def set_quota(self, there: Account) -> d.Call:
        room = there.used_bytes() + 200 * self.chance.randrange(10)
        return d.SetQuota(self.account, self.chance.choice((0, 0, room)))

    # ---- call arguments --------------------------------------------------------------------------

    def some(self, among: list[str], count: int) -> list[str]:
        """Return between one and `count` distinct random items."""
        return self.chance.sample(among, min(len(among), self.chance.randrange(1, count + 1)))

    def box(self, there: Account) -> str:
        """Return a random mailbox ID, which occasionally does not exist."""
        if self.chance.random() < 0.02:
            return str(there.next_box + 7)
        return self.chance.choice(list(there.boxes))

    def which(self, there: Account) -> d.Which:
        """Return a random message selector, either by IDs or by UIDs in a nonempty mailbox."""
        mails: list[Mail] = list(there.mails.values())
        chosen = self.chance.choice(mails)
        box = self.chance.choice(list(chosen.places))
        if self.chance.random() < 0.6:
            ids = self.some([mail.id for mail in mails], SOME)
            if self.chance.random() < 0.05:
                ids.append(str(there.next_mail + 7))
            return d.Which(ids=tuple(ids))
        first = chosen.places[box].uid
        pair = (first, first + self.chance.randrange(SOME))
        return d.Which(mailbox=box, uids=(pair,), uid_validity=self._uid_validity[mailbox_id(box)])

    def _home(self, there: Account, which: d.Which) -> str:
        found = [there.mails[number] for number in which.ids if number in there.mails]
        return self.chance.choice(list(found[0].places)) if found else INBOX

    def _words(self) -> tuple[str, ...]:
        return tuple(sorted(self.some(list(WORDS), 2)))

"""Chooses random operations for an account from its current contents."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

import mailbox_driver as d
from grpc_requests import mailbox_id
from mail_model import INBOX, ModelAccount, ModelMessage

WORDS = ("$seen", "$flagged", "work", "later")
NAMES = ("Archive", "Lists", "Trash", "Work")
# There are few distinct times, so that many messages share one.
TIMES_MS = tuple(d.START_MS + 1_000 * number for number in range(4))
MAILBOXES_MAX = 6
MESSAGES_MAX = 60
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
    "update_memberships": 8,
    "expunge": 8,
    "undelete": 8,
    "create_mailbox": 5,
    "update_mailbox": 3,
    "delete_mailbox": 4,
    "set_quota": 2,
}


class CallGenerator:
    """A generator of random calls for one account.

    `uid_validity` maps mailbox IDs to the values that the server reported, which the model cannot
    predict.
    """

    def __init__(self, account: str, rng: Random, uid_validity: Mapping[str, int]) -> None:
        self.account, self.rng, self._uid_validity = account, rng, uid_validity
        self._number = 0

    def next(self, model: ModelAccount) -> d.Call:
        """Return a random call that usually has an effect."""
        if len(model.messages) < 3:
            kinds = ["deliver"]
        else:
            kinds = self.rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        if kinds[0] in {"deliver", "append", "copy"} and len(model.messages) > MESSAGES_MAX:
            kinds = ["expunge"]
        call: d.Call = getattr(self, kinds[0])(model)
        return call

    def fill(self, model: ModelAccount) -> list[d.Call]:
        """Return calls that build a mailbox too large to delete in one step, by repeated
        copying.
        """
        mailbox = str(model.next_mailbox)
        items = tuple(d.MessageToAppend(self.raw(), mailboxes=(mailbox,)) for _ in range(BATCH))
        calls: list[d.Call] = [
            d.CreateMailbox(self.account, "Large"),
            d.Append(self.account, items),
        ]
        first, count = model.next_message, BATCH
        while count < LARGE:
            more = min(count, LARGE - count, BY_IDS_MAX)
            ids = tuple(str(first + number) for number in range(more))
            calls.append(d.Copy(self.account, d.Selector(ids), mailbox, duplicate=True))
            count += more
        last = first + count
        linked = tuple(str(last - 1 - number) for number in range(self.rng.randrange(1, 300)))
        calls.append(d.Copy(self.account, d.Selector(linked), INBOX))
        return calls

    def raw(self) -> bytes:
        """Return a small message that is unique within this account."""
        self._number += 1
        sender = self.rng.choice(("ann", "bob", "cy"))
        day = self.rng.randrange(1, 5)
        return (
            f"Subject: {self.rng.choice(('Re: ', ''))}topic {self.rng.randrange(5)}\r\n"
            f"From: {sender}@example.org\r\nTo: {self.rng.choice(NAMES)} <x@example.org>\r\n"
            f"Date: {day} Jan 2024 10:00:00 +0000\r\n\r\n{self._number} of {self.account}\r\n"
        ).encode()

    # ---- call types ------------------------------------------------------------------------------

    def deliver(self, model: ModelAccount) -> d.Call:
        mailboxes = tuple(self.sample(list(model.mailboxes), 2)) if self.rng.random() < 0.3 else ()
        to = d.CallRecipient(
            self.account, mailboxes, self._words() if self.rng.random() < 0.3 else ()
        )
        return d.Deliver(self.raw(), (to,), received_ms=self.rng.choice(TIMES_MS))

    def append(self, model: ModelAccount) -> d.Call:
        mailboxes = (self.choose_mailbox(model),)
        items = [
            d.MessageToAppend(self.raw(), "", mailboxes, self._words(), self.rng.choice(TIMES_MS))
            for _ in range(self.rng.randrange(1, 5))
        ]
        return d.Append(self.account, tuple(items))

    def modify(self, model: ModelAccount) -> d.Call:
        selector, words = self.choose_selector(model), self._words()
        deleted = self.rng.choice((None, True, False)) if selector.mailbox else None
        match self.rng.randrange(3):
            case 0:
                return d.ModifyKeywords(self.account, selector, add=words, deleted=deleted)
            case 1:
                return d.ModifyKeywords(self.account, selector, remove=words, deleted=deleted)
            case _:
                return d.ModifyKeywords(self.account, selector, replace=words, deleted=deleted)

    def move(self, model: ModelAccount) -> d.Call:
        selector = self.choose_selector(model)
        source = "" if selector.mailbox else self._choose_source(model, selector)
        others = [mailbox for mailbox in model.mailboxes if mailbox != (selector.mailbox or source)]
        target = self.rng.choice(others) if others else self.choose_mailbox(model)
        return d.Move(self.account, selector, target, source)

    def copy(self, model: ModelAccount) -> d.Call:
        selector, to = self.choose_selector(model), self.choose_mailbox(model)
        return d.Copy(self.account, selector, to, duplicate=self.rng.random() < 0.2)

    def update_memberships(self, model: ModelAccount) -> d.Call:
        mailboxes = self.sample(list(model.mailboxes), 3)
        add, remove, marked = tuple(mailboxes[:1]), tuple(mailboxes[1:2]), tuple(mailboxes[2:])
        marks = tuple((mailbox, self.rng.random() < 0.5) for mailbox in (*marked, *add))
        return d.UpdateMemberships(self.account, self.choose_selector(model), add, remove, marks)

    def expunge(self, model: ModelAccount) -> d.Call:
        selector = self.choose_selector(model)
        only_deleted = bool(selector.mailbox) and self.rng.random() < 0.5
        return d.Expunge(self.account, selector, only_deleted=only_deleted)

    def undelete(self, model: ModelAccount) -> d.Call:
        kept = list(model.kept)
        to = self.choose_mailbox(model) if self.rng.random() < 0.3 else ""
        if self.rng.random() < 0.5 or not kept:
            return d.Undelete(self.account, target=to)
        if self.rng.random() < 0.5:
            return d.Undelete(self.account, tuple(kept[-500:]), target=to)
        return d.Undelete(self.account, tuple(self.sample(kept, SOME)), target=to)

    def create_mailbox(self, model: ModelAccount) -> d.Call:
        if len(model.mailboxes) >= MAILBOXES_MAX:
            return self.delete_mailbox(model)
        parent = self.rng.choice(("", "", *model.mailboxes))
        return d.CreateMailbox(self.account, self.rng.choice(NAMES), parent)

    def update_mailbox(self, model: ModelAccount) -> d.Call:
        parent = self.rng.choice((None, "", *model.mailboxes))
        return d.UpdateMailbox(
            self.account, self.choose_mailbox(model), self.rng.choice(NAMES), parent
        )

    def delete_mailbox(self, model: ModelAccount) -> d.Call:
        large = max(
            model.mailboxes, key=lambda mailbox: len(model.listed(mailbox)) * (mailbox != INBOX)
        )
        mailbox = large if self.rng.random() < 0.5 else self.choose_mailbox(model)
        return d.DeleteMailbox(self.account, mailbox, force=self.rng.random() < 0.8)

    def set_quota(self, model: ModelAccount) -> d.Call:
        quota_bytes = model.used_bytes() + 200 * self.rng.randrange(10)
        return d.SetQuota(self.account, self.rng.choice((0, 0, quota_bytes)))

    # ---- call arguments --------------------------------------------------------------------------

    def sample(self, among: list[str], count: int) -> list[str]:
        """Return between one and `count` distinct random items."""
        return self.rng.sample(among, min(len(among), self.rng.randrange(1, count + 1)))

    def choose_mailbox(self, model: ModelAccount) -> str:
        """Return a random mailbox ID, which occasionally does not exist."""
        if self.rng.random() < 0.02:
            return str(model.next_mailbox + 7)
        return self.rng.choice(list(model.mailboxes))

    def choose_selector(self, model: ModelAccount) -> d.Selector:
        """Return a random message selector, either by IDs or by UIDs in a nonempty mailbox."""
        messages: list[ModelMessage] = list(model.messages.values())
        chosen = self.rng.choice(messages)
        mailbox = self.rng.choice(list(chosen.memberships))
        if self.rng.random() < 0.6:
            ids = self.sample([mail.id for mail in messages], SOME)
            if self.rng.random() < 0.05:
                ids.append(str(model.next_message + 7))
            return d.Selector(ids=tuple(ids))
        first = chosen.memberships[mailbox].uid
        pair = (first, first + self.rng.randrange(SOME))
        return d.Selector(
            mailbox=mailbox, uids=(pair,), uid_validity=self._uid_validity[mailbox_id(mailbox)]
        )

    def _choose_source(self, model: ModelAccount, selector: d.Selector) -> str:
        messages = [model.messages[number] for number in selector.ids if number in model.messages]
        return self.rng.choice(list(messages[0].memberships)) if messages else INBOX

    def _words(self) -> tuple[str, ...]:
        return tuple(sorted(self.sample(list(WORDS), 2)))

"""Readers that maintain a copy from change feeds and check that it matches the account."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from tests.system.readers.clients import now_s
from tests.system.readers.reading import CheckedRead, CheckedReader
from tests.system.readers.versions import (
    POINT_MAX,
    POINTS_PER_INCARNATION,
    AccountVersion,
    MailboxSnapshot,
    MessageSnapshot,
    differences,
    incarnation_number,
    strip_modseqs,
)

from mailraft.client import AsyncClient, ObjectType
from mailraft.v1 import change_pb2

# A watch that has not reported the last change after this long is considered stuck.
CAUGHT_UP_S = 60.0
ATTEMPTS_MAX = 6
REOPEN_PROBABILITY = 0.05  # This is the probability of reopening a watch after an event.


class AccountFollower:
    """A copy of an account that one client keeps current with list_changes."""

    def __init__(self, reader: CheckedReader) -> None:
        self.reader = reader
        self._state = ""
        self._messages: dict[str, MessageSnapshot] = {}
        self._mailboxes: dict[str, MailboxSnapshot] = {}

    async def follow(self) -> None:
        """Apply all changes up to the latest state and compare the copy with the model."""
        history = self.reader.history
        if not self._state:
            await self._begin()
            return
        touched: dict[tuple[int, str], bool] = {}  # The value records whether the object exists.
        attempts = 0
        while True:
            result = await self._page()
            if result is None:
                attempts += 1
                if incarnation_number(history.point(self._state)) < incarnation_number(
                    history.versions.last.point
                ):
                    self._state = ""  # The state belongs to an earlier incarnation.
                if attempts == ATTEMPTS_MAX or not self._state:
                    return
                continue
            reply, version = result
            for each in reply.changes:
                updates = [(number, True) for number in (*each.created, *each.updated)]
                updates += [(number, False) for number in each.destroyed]
                touched.update({(each.type, number): exists for number, exists in updates})
            self._state = reply.new_state
            self._apply(touched, version)
            touched.clear()
            if not reply.more:
                self._compare(version)
                return

    async def _begin(self) -> None:
        result = await self.reader.read("list_messages", exists=lambda _: True, page_size=1)
        if result is not None:
            self._state = result.reply.state
            self._messages, self._mailboxes = (
                dict(result.version.messages),
                dict(result.version.mailboxes),
            )

    async def _page(self) -> CheckedRead | None:
        size = self.reader.rng.choice((1, 3, 10, 1000))
        return await self.reader.read(
            "list_changes", self._state, exists=lambda _: True, page_size=size
        )

    def _apply(self, touched: dict[tuple[int, str], bool], version: AccountVersion) -> None:
        """Update the copy as a client would by fetching the changed objects at the response's
        state.
        """
        for (kind, number), exists in touched.items():
            if kind == ObjectType.MESSAGE:
                self._messages.pop(number, None)
                if exists and number in version.messages:
                    self._messages[number] = version.messages[number]
            elif kind == ObjectType.MAILBOX:
                self._mailboxes.pop(number, None)
                if exists and number in version.mailboxes:
                    self._mailboxes[number] = version.mailboxes[number]
                elif not exists:
                    self._drop(number)

    def _drop(self, mailbox: str) -> None:
        """Remove the memberships of a destroyed mailbox, and any message that has no other."""
        for number, mail in list(self._messages.items()):
            if mailbox in mail.memberships:
                memberships = {
                    name: membership
                    for name, membership in mail.memberships.items()
                    if name != mailbox
                }
                if memberships:
                    self._messages[number] = mail._replace(memberships=memberships)
                else:
                    del self._messages[number]

    def _compare(self, version: AccountVersion) -> None:
        messages, expected = self._messages, version.messages
        if not version.exact:
            messages, expected = strip_modseqs(messages), strip_modseqs(expected)
        wrong = list(differences(messages, expected))
        text = f"followed to {version.point}: {wrong}"
        self.reader.check("list_changes is complete (messages)", not wrong, text)
        mailboxes = self._mailboxes if version.exact else _counts(self._mailboxes)
        wrong = list(differences(mailboxes, version.mailboxes))
        text = f"followed to {version.point}: {wrong}"
        self.reader.check("list_changes is complete (mailboxes)", not wrong, text)
        self._messages, self._mailboxes = dict(version.messages), dict(version.mailboxes)


def _counts(mailboxes: dict[str, MailboxSnapshot]) -> dict[str, MailboxSnapshot]:
    return {number: mailbox._replace(highest_modseq=0) for number, mailbox in mailboxes.items()}


class MailboxFollower:
    """A copy of one mailbox's UIDs and flags that is kept current with list_mailbox_changes."""

    def __init__(self, reader: CheckedReader) -> None:
        self.reader = reader
        self._mailbox = ""
        self._validity = 0
        self._modseq = 0
        self._copy: dict[str, tuple[str, tuple[str, ...], bool]] = {}

    async def follow(self) -> None:
        """Resynchronize the copy as an IMAP client does with QRESYNC, and compare it with the
        model.
        """
        history, rng = self.reader.history, self.reader.rng
        if not self._mailbox_exists(history.versions.last):
            self._begin()
        attempts = 0
        while self._mailbox:
            result = await self.reader.read(
                "list_mailbox_changes",
                self._mailbox,
                self._validity,
                self._modseq,
                exists=self._mailbox_exists,
                page_size=rng.choice((1, 5, 1000)),
            )
            if result is None:
                attempts += 1
                if attempts == ATTEMPTS_MAX or not self._mailbox_exists(history.versions.last):
                    self._mailbox = ""
                continue
            reply, version = result
            self._apply(reply)
            self._modseq = reply.new_modseq
            if not reply.more:
                self._compare(reply, version)
                return

    def _mailbox_exists(self, version: AccountVersion) -> bool:
        mailbox = version.mailboxes.get(self._mailbox)
        return mailbox is not None and mailbox.uid_validity == self._validity

    def _begin(self) -> None:
        """Choose a random mailbox and start with an empty copy."""
        mailboxes = self.reader.history.versions.last.mailboxes
        self._mailbox = self.reader.rng.choice([*mailboxes]) if mailboxes else ""
        self._validity = mailboxes[self._mailbox].uid_validity if mailboxes else 0
        self._modseq, self._copy = 0, {}

    def _apply(self, reply: change_pb2.ListMailboxChangesResponse) -> None:
        for each in reply.changed:
            self._copy[str(each.uid)] = each.message_id, tuple(each.keywords), each.deleted
        ranges = reply.vanished_ranges
        for first, last in zip(ranges[::2], ranges[1::2], strict=True):
            for uid in [uid for uid in self._copy if first <= int(uid) <= last]:
                del self._copy[uid]

    def _compare(
        self, reply: change_pb2.ListMailboxChangesResponse, version: AccountVersion
    ) -> None:
        expected = {
            str(mail.memberships[self._mailbox].uid): (
                number,
                mail.keywords,
                mail.memberships[self._mailbox].deleted,
            )
            for number, mail in version.listed(self._mailbox).items()
        }
        wrong = list(differences(self._copy, expected))
        text = f"{self._mailbox} followed to {version.point}: {wrong}"
        self.reader.check("list_mailbox_changes is complete", not wrong, text)
        uid_next = version.mailboxes[self._mailbox].uid_next
        text = f"{self._mailbox}: {reply.uid_next}, not {uid_next}"
        self.reader.check("uid_next is exact", reply.uid_next == uid_next, text)


class AccountWatcher:
    """A watch on one account that checks that a read after each event is at least as recent."""

    def __init__(self, reader: CheckedReader) -> None:
        self.reader = reader
        self.last_point = 0  # This is the last state that the watch reported.
        self._since = ""

    async def run(self) -> None:
        """Watch until cancelled or until the account is deleted, occasionally reopening the
        watch.
        """
        client = self.reader.client.client
        assert isinstance(client, AsyncClient)
        running = True
        while running:
            accounts = {self.reader.history.account: self._since}
            async with aclosing(client.watch(accounts)) as events:
                async for event in events:
                    running = await self._apply(event)
                    if not running or self.reader.rng.random() < REOPEN_PROBABILITY:
                        break

    async def _apply(self, event: change_pb2.WatchResponse) -> bool:
        """Check one watch event and return whether more events will follow."""
        history, tracked = self.reader.history, self.reader.client
        history.steps.note(tracked.name, f"watch event {' '.join(str(event).split())}")
        if event.WhichOneof("event") != "change":
            await history.wait_until_idle()
            gone = not all(
                each.exists for each in history.versions.between(self.last_point, POINT_MAX)
            )
            self.reader.check("a watch ends only on deletion", gone, str(event))
            return False
        point = history.point(event.change.state)
        self.reader.check(
            "watch states never decrease", point >= self.last_point, f"{point} < {self.last_point}"
        )
        if incarnation_number(self.last_point) == incarnation_number(point):
            await self._check_event(event.change, point)
        self.last_point, self._since = point, event.change.state
        tracked.observe(history.account, point, "the state reported by a watch")
        await self.reader.read("list_messages", exists=lambda _: True, page_size=1)
        return True

    async def wait_for_point(self, point: int) -> None:
        """Check that the watch eventually reports the final state after writes have stopped."""
        until_s = now_s() + CAUGHT_UP_S
        while self.last_point < point and now_s() < until_s:  # noqa: ASYNC110  # the watch waits too
            await asyncio.sleep(0.02)
        text = (
            f"reported {self.last_point} after {CAUGHT_UP_S:.0f} s, but the last state is {point}"
        )
        self.reader.check("a watch reports the last change", self.last_point >= point, text)

    async def _check_event(self, change: change_pb2.WatchChange, state: int) -> None:
        """Check that an event names every mailbox that changed since the previous event."""
        history = self.reader.history
        version = await history.version(state)
        if not version.exact or not change.mailboxes:
            return
        named = {each.mailbox_id for each in change.mailboxes}
        mailboxes = version.mailboxes.items()
        changed = {
            number
            for number, mailbox in mailboxes
            if self.last_point % POINTS_PER_INCARNATION < mailbox.highest_modseq
        }
        text = f"from {self.last_point} to {state}: {changed - named} are not among {named}"
        self.reader.check("a watch reports every changed mailbox", changed <= named, text)

"""Readers that maintain a copy from change feeds and check that it matches the account."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from tests.system.readers.doors import now_s
from tests.system.readers.reading import Reader, Shown
from tests.system.readers.versions import (
    EVER,
    LIFE,
    Box,
    Mail,
    Version,
    differences,
    life_of,
    plain,
)

from mailraft.client import AsyncClient, ObjectType
from mailraft.v1 import change_pb2

# A watch that has not reported the last change after this long is considered stuck.
CAUGHT_UP_S = 60.0
TRIES = 6
ANOTHER = 0.05  # This is the probability of reopening a watch after an event.


class Follower:
    """A copy of an account that one client keeps current with list_changes."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        self._state = ""
        self._mails: dict[str, Mail] = {}
        self._boxes: dict[str, Box] = {}

    async def follow(self) -> None:
        """Apply all changes up to the latest state and compare the copy with the model."""
        life = self.reader.life
        if not self._state:
            await self._begin()
            return
        touched: dict[tuple[int, str], bool] = {}  # The value says whether the object exists.
        tries = 0
        while True:
            shown = await self._page()
            if shown is None:
                tries += 1
                if life_of(life.point(self._state)) < life_of(life.versions.last.point):
                    self._state = ""  # The state belongs to an earlier incarnation.
                if tries == TRIES or not self._state:
                    return
                continue
            reply, version = shown
            for each in reply.changes:
                told = [(number, True) for number in (*each.created, *each.updated)]
                told += [(number, False) for number in each.destroyed]
                touched.update({(each.type, number): there for number, there in told})
            self._state = reply.new_state
            self._take(touched, version)
            touched.clear()
            if not reply.more:
                self._compare(version)
                return

    async def _begin(self) -> None:
        shown = await self.reader.read("list_messages", there=lambda _: True, page_size=1)
        if shown is not None:
            self._state = shown.reply.state
            self._mails, self._boxes = dict(shown.version.mails), dict(shown.version.boxes)

    async def _page(self) -> Shown | None:
        size = self.reader.chance.choice((1, 3, 10, 1000))
        return await self.reader.read(
            "list_changes", self._state, there=lambda _: True, page_size=size
        )

    def _take(self, touched: dict[tuple[int, str], bool], version: Version) -> None:
        """Update the copy as a client would by fetching the changed objects at the response's
        state.
        """
        for (kind, number), there in touched.items():
            if kind == ObjectType.MESSAGE:
                self._mails.pop(number, None)
                if there and number in version.mails:
                    self._mails[number] = version.mails[number]
            elif kind == ObjectType.MAILBOX:
                self._boxes.pop(number, None)
                if there and number in version.boxes:
                    self._boxes[number] = version.boxes[number]
                elif not there:
                    self._drop(number)

    def _drop(self, box: str) -> None:
        """Remove the memberships of a destroyed mailbox, and any message that has no other."""
        for number, mail in list(self._mails.items()):
            if box in mail.places:
                places = {name: place for name, place in mail.places.items() if name != box}
                if places:
                    self._mails[number] = mail._replace(places=places)
                else:
                    del self._mails[number]

    def _compare(self, version: Version) -> None:
        mails, there = self._mails, version.mails
        if not version.exact:
            mails, there = plain(mails), plain(there)
        wrong = list(differences(mails, there))
        text = f"followed to {version.point}: {wrong}"
        self.reader.check("list_changes is complete (messages)", not wrong, text)
        boxes = self._boxes if version.exact else _counts(self._boxes)
        wrong = list(differences(boxes, version.boxes))
        text = f"followed to {version.point}: {wrong}"
        self.reader.check("list_changes is complete (mailboxes)", not wrong, text)
        self._mails, self._boxes = dict(version.mails), dict(version.boxes)


def _counts(boxes: dict[str, Box]) -> dict[str, Box]:
    return {number: box._replace(highest_modseq=0) for number, box in boxes.items()}


class BoxFollower:
    """A copy of one mailbox's UIDs and flags that is kept current with list_mailbox_changes."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        self._box = ""
        self._validity = 0
        self._modseq = 0
        self._copy: dict[str, tuple[str, tuple[str, ...], bool]] = {}

    async def follow(self) -> None:
        """Resynchronize the copy as an IMAP client does with QRESYNC, and compare it with the
        model.
        """
        life, chance = self.reader.life, self.reader.chance
        if not self._is_there(life.versions.last):
            self._begin()
        tries = 0
        while self._box:
            shown = await self.reader.read(
                "list_mailbox_changes",
                self._box,
                self._validity,
                self._modseq,
                there=self._is_there,
                page_size=chance.choice((1, 5, 1000)),
            )
            if shown is None:
                tries += 1
                if tries == TRIES or not self._is_there(life.versions.last):
                    self._box = ""
                continue
            reply, version = shown
            self._take(reply)
            self._modseq = reply.new_modseq
            if not reply.more:
                self._compare(reply, version)
                return

    def _is_there(self, version: Version) -> bool:
        box = version.boxes.get(self._box)
        return box is not None and box.uid_validity == self._validity

    def _begin(self) -> None:
        """Choose a random mailbox and start with an empty copy."""
        boxes = self.reader.life.versions.last.boxes
        self._box = self.reader.chance.choice([*boxes]) if boxes else ""
        self._validity = boxes[self._box].uid_validity if boxes else 0
        self._modseq, self._copy = 0, {}

    def _take(self, reply: change_pb2.ListMailboxChangesResponse) -> None:
        for each in reply.changed:
            self._copy[str(each.uid)] = each.message_id, tuple(each.keywords), each.deleted
        ranges = reply.vanished_ranges
        for first, last in zip(ranges[::2], ranges[1::2], strict=True):
            for uid in [uid for uid in self._copy if first <= int(uid) <= last]:
                del self._copy[uid]

    def _compare(self, reply: change_pb2.ListMailboxChangesResponse, version: Version) -> None:
        there = {
            str(mail.places[self._box].uid): (
                number,
                mail.keywords,
                mail.places[self._box].deleted,
            )
            for number, mail in version.listed(self._box).items()
        }
        wrong = list(differences(self._copy, there))
        text = f"{self._box} followed to {version.point}: {wrong}"
        self.reader.check("list_mailbox_changes is complete", not wrong, text)
        uid_next = version.boxes[self._box].uid_next
        text = f"{self._box}: {reply.uid_next}, not {uid_next}"
        self.reader.check("uid_next is exact", reply.uid_next == uid_next, text)


class Watcher:
    """A watch on one account that checks that a read after each event is at least as recent."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        self.told = 0  # This is the last state that the watch reported.
        self._since = ""

    async def run(self) -> None:
        """Watch until cancelled or until the account is deleted, occasionally reopening the
        watch.
        """
        client = self.reader.door.client
        assert isinstance(client, AsyncClient)
        going = True
        while going:
            accounts = {self.reader.life.account: self._since}
            async with aclosing(client.watch(accounts)) as events:
                async for event in events:
                    going = await self._take(event)
                    if not going or self.reader.chance.random() < ANOTHER:
                        break

    async def _take(self, event: change_pb2.WatchResponse) -> bool:
        """Check one watch event and return whether more events will follow."""
        life, door = self.reader.life, self.reader.door
        life.steps.note(door.name, f"watch event {' '.join(str(event).split())}")
        if event.WhichOneof("event") != "change":
            await life.settled()
            gone = not all(each.there for each in life.versions.between(self.told, EVER))
            self.reader.check("a watch ends only on deletion", gone, str(event))
            return False
        point = life.point(event.change.state)
        self.reader.check(
            "watch states never decrease", point >= self.told, f"{point} < {self.told}"
        )
        if life_of(self.told) == life_of(point):
            await self._check_event(event.change, point)
        self.told, self._since = point, event.change.state
        door.learn(life.account, point, "the state reported by a watch")
        await self.reader.read("list_messages", there=lambda _: True, page_size=1)
        return True

    async def tells(self, point: int) -> None:
        """Check that the watch eventually reports the final state after writes have stopped."""
        until_s = now_s() + CAUGHT_UP_S
        while self.told < point and now_s() < until_s:  # noqa: ASYNC110  # the watch waits too
            await asyncio.sleep(0.02)
        text = f"reported {self.told} after {CAUGHT_UP_S:.0f} s, but the last state is {point}"
        self.reader.check("a watch reports the last change", self.told >= point, text)

    async def _check_event(self, change: change_pb2.WatchChange, state: int) -> None:
        """Check that an event names every mailbox that changed since the previous event."""
        life = self.reader.life
        version = await life.version(state)
        if not version.exact or not change.mailboxes:
            return
        named = {each.mailbox_id for each in change.mailboxes}
        boxes = version.boxes.items()
        changed = {number for number, box in boxes if self.told % LIFE < box.highest_modseq}
        text = f"from {self.told} to {state}: {changed - named} are not among {named}"
        self.reader.check("a watch reports every changed mailbox", changed <= named, text)

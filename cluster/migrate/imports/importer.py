"""Imports mail from a source into an account, storing each message once across repeated runs.

A later run imports new messages and applies flag changes and moves. On request, it also expunges
the messages that are no longer in the source.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

from mailraft.client import AsyncClient
from mailraft.cluster.errors import CorpusError
from mailraft.cluster.migrate import header, marks
from mailraft.cluster.migrate.imports import leftovers, resuming
from mailraft.cluster.migrate.imports.account import Account
from mailraft.cluster.migrate.imports.mailboxes import Mailboxes, Place
from mailraft.cluster.migrate.imports.report import Report
from mailraft.cluster.migrate.imports.state import Done, State, earlier_key
from mailraft.cluster.migrate.imports.writer import Arrival, Change, Writer
from mailraft.cluster.migrate.sources.source import Folder, Found, LeftOut, Message, Note, Source
from mailraft.cluster.progress import Progress

# This much is buffered before it is written to the account.
WAITING_MAX, WAITING_MAX_BYTES = 500, 8 * 1024 * 1024
LATE_MAX = 10_000  # Messages that are deferred to the end because their UIDs are already taken.

Step = Callable[[], Awaitable[object]]


class Importer:
    def __init__(
        self,
        client: AsyncClient,
        account: str,
        source: Source,
        state: State,
        mailbox: str,
        bar: Progress,
    ) -> None:
        """Prepare an import from a source into an account.

        `mailbox` is the ID, the path or "INBOX" of a single mailbox that receives all mail. If it
        is empty, the folder structure of the source is kept.
        """
        self.report = Report()
        self._account = Account(client, account, state, self.report)
        self._source, self._mailbox, self._bar = source, mailbox, bar

    async def run(
        self, *, expunge: bool = False, keep_uids: bool = False, again: bool = False
    ) -> Report:
        """Run the import and return its report.

        `expunge` removes the messages that are no longer in the source. `keep_uids` preserves the
        UIDs of the source. `again` reimports the messages that were expunged from the account.
        """
        account, only = self._account, None
        if self._mailbox:
            only = await account.client.find_mailbox(account.name, self._mailbox)
        await resuming.resume(account, only.id if only else "", again=again)
        keep_uids = keep_uids or account.state.keeps_uids()
        mailboxes = Mailboxes(account, only, keep_uids)
        await mailboxes.look()
        reader = _Reader(account, self._source, mailboxes, self._bar)
        await reader.run()
        await mailboxes.finish_uids()
        await leftovers.clear(account, whole=reader.whole, expunge=expunge, keep_uids=keep_uids)
        if reader.whole:
            await mailboxes.remove_left()
        return self.report


@dataclass(slots=True)
class _Waiting:
    """The messages and changes that have been read but not yet written to the account.

    `keys` holds the source keys of all of them. `moved` holds the previous keys of those that were
    moved or renamed.
    """

    keys: set[str] = field(default_factory=set)
    moved: set[str] = field(default_factory=set)
    size_bytes: int = 0
    arrivals: dict[Place, list[Arrival]] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)


class _Reader:
    """Reads the source of an import and decides what to do with each message.

    `is_complete` stays true as long as everything in the source could be read.
    """

    def __init__(
        self, account: Account, source: Source, mailboxes: Mailboxes, bar: Progress
    ) -> None:
        self._state, self._report = account.state, account.report
        self._source, self._mailboxes, self._bar = source, mailboxes, bar
        self._writer = Writer(account, mailboxes)
        self._waiting = _Waiting()
        self._interrupted = threading.Event()
        self._is_first = self._state.is_new()
        self.whole = True

    async def run(self) -> None:
        """Read the source in a thread, and perform the resulting writes on the event loop.

        Reading may block, and the client needs the event loop for its calls.
        """
        steps = self._steps()
        while True:
            reading = asyncio.ensure_future(asyncio.to_thread(next, steps, None))
            try:
                step = await asyncio.shield(reading)
            except asyncio.CancelledError:  # The state must stay open until the thread ends.
                self._interrupted.set()
                await asyncio.gather(reading, return_exceptions=True)
                raise
            if step is None:
                return
            await step()

    async def _send(self) -> None:
        waiting, self._waiting = self._waiting, _Waiting()
        await self._writer.follow(waiting.changes)
        for place, arrivals in waiting.arrivals.items():
            await self._writer.add(place, arrivals)

    # ---- The following methods run in the reader thread. -----------------------------------------

    def _found(self) -> Iterator[Found]:
        for found in self._source:
            if self._interrupted.is_set():
                return
            yield found

    def _look_again(self) -> None:
        """Mark every message that is still in the source as seen, so that moves can be detected."""
        with self._state.step():
            for found in self._found():
                if isinstance(found, Message | LeftOut):
                    self._state.see(found.key)

    def _steps(self) -> Iterator[Step]:
        """Read the source and yield async actions.

        Each must finish before the next is requested.
        """
        if not self._is_first:
            self._look_again()
        late: list[tuple[Message, Place]] = []
        for found in self._found():
            if isinstance(found, LeftOut | Note):
                self._tell(found)
                continue
            folder = found if isinstance(found, Folder) else found.folder
            while (place := self._mailboxes.place_of(folder)) is None:
                yield partial(self._mailboxes.open, folder)
            if isinstance(found, Folder):
                continue
            if self._is_full() or found.key in self._waiting.keys:
                yield self._send
            if known := self._state.get(found.key):
                self._known(found, place, known)
            elif place.keeps_uids and 0 < found.uid < place.uid_next and len(late) < LATE_MAX:
                late.append((found, place))  # Stored now, it would take the next message's UID.
            else:
                self._new(found, place)
        for message, place in late:
            if self._is_full():
                yield self._send
            self._new(message, place)
        yield self._send

    def _is_full(self) -> bool:
        waiting = self._waiting
        return len(waiting.keys) >= WAITING_MAX or waiting.size_bytes >= WAITING_MAX_BYTES

    def _tell(self, found: LeftOut | Note) -> None:
        if isinstance(found, Note):
            self._report.notes.append(found.text)
        elif found.lost:
            self.whole = False
            self._report.skipped.append(f"{found.name}: {found.why}")
        else:
            self._report.pass_over(found.name, found.why)

    def _count(self, done: Done) -> None:
        self._report.found += 1
        self._waiting.keys.add(done.key)
        self._bar.advance(done.size_bytes)

    def _known(self, message: Message, place: Place, known: Done) -> None:
        self._count(known)
        self._report.before += 1
        self._state.see(known.key)  # The first pass may have missed it.
        place.check(message.uid, known.uid)
        now = replace(known, keywords=message.keywords, deleted=message.deleted)
        if now != known:
            self._report.changed += 1
            self._waiting.changes.append((known, now))

    def _new(self, message: Message, place: Place) -> None:
        new = self._read(message, place)
        if new is None:
            return
        self._count(new.done)
        waiting = self._waiting
        before = None if self._is_first else self._before(message, new.done, place)
        if before:
            waiting.moved.add(before.key)  # An old record can match only one message.
            self._report.before += 1
            self._report.changed += _shown(before) != _shown(new.done)
        if before and before.mailbox_id == place.id:
            now = replace(new.done, message_id=before.message_id, uid=before.uid)
            place.check(message.uid, now.uid)
            waiting.changes.append((before, now))
        else:
            waiting.size_bytes += len(new.raw)
            waiting.arrivals.setdefault(place, []).append(replace(new, before=before))

    def _before(self, message: Message, done: Done, place: Place) -> Done | None:
        """Return the earlier record of a message whose key changed by a rename or move, or None."""
        earlier = self._state.get(earlier_key(message.name))
        if earlier and earlier.size_bytes == done.size_bytes:
            return replace(done, key=earlier.key, message_id=earlier.message_id)
        left = [
            each
            for each in self._state.left(done.digest)
            if each.key not in self._waiting.moved
            # A UID cannot change within a mailbox.
            and not (
                place.keeps_uids and each.mailbox_id == place.id and done.uid >= place.uid_next
            )
        ]
        return min(
            left,
            key=lambda each: (each.received_ms != done.received_ms, each.mailbox_id != place.id),
            default=None,
        )

    def _read(self, message: Message, place: Place) -> Arrival | None:
        """Read the bytes of a source message. Return None if it has disappeared or is skipped."""
        raw = None
        try:
            raw = message.read()
            if raw is None:
                self._report.pass_over(message.name, "moved or deleted during the import")
                return None
            checked(raw, self._state.max_bytes)
        except CorpusError as error:
            self._report.found += 1
            self._report.skipped.append(f"{message.name}: {error.message}")
            self.whole &= raw is not None  # An unreadable message may be one that was moved.
            return None
        received_ms = message.received_ms
        if received_ms is None:
            received_ms = header.received_ms(header.fields(raw))
        done = Done(
            message.key,
            message_id="",
            mailbox_id=place.id,
            digest=marks.digest(raw),
            size_bytes=len(raw),
            keywords=message.keywords,
            deleted=message.deleted,
            original_id=message.original_id,
            received_ms=received_ms,
            uid=message.uid,
        )
        return Arrival(message.name, raw, done)


def _shown(done: Done) -> tuple[object, ...]:
    return done.mailbox_id, done.keywords, done.deleted


def checked(raw: bytes, max_bytes: int) -> bytes:
    """Return a message unchanged, or raise CorpusError if it is empty or too large to store."""
    if not raw:
        raise CorpusError("empty")
    if len(raw) > max_bytes:
        raise CorpusError(f"larger than {max_bytes} bytes")
    return raw

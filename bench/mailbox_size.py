"""Measure how the cost of each operation depends on the size of the mailbox.

All mailboxes are in one shard, and are accessed through the state machine and storage engine
without network or consensus. Operations run on each mailbox in rotation, at random positions, with
a warm cache of the default size. Nothing is flushed, because that constant cost would hide the
differences.
"""

from __future__ import annotations

import argparse
import hashlib
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from bench import figures
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CompactLog,
    Configuration,
    Entry,
    EntryKind,
    LogBase,
    Proposal,
    View,
    replica_id,
)
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.queries import queries
from mailraft.v1 import message_pb2
from mailraft.wire import bodies

SIZES: Final = (1_000, 10_000, 100_000, 1_000_000)
ROUNDS: Final = 200
WARM_UP_ROUNDS: Final = 20
INBOX: Final = 1
GROUP: Final = 1
TERM: Final = 1
START_MS: Final = 1_750_000_000_000
PAGE: Final = 50
BODY_BYTES: Final = 200
ITEMS_PER_COMMAND: Final = 250
COMMANDS_PER_ENTRY: Final = 4
COMPACT_EVERY_ENTRIES: Final = 50
# The interval between message dates, and the maximum random deviation from it.
INTERVAL_MS: Final = 30_000
JITTER_MS: Final = 3_600_000
# The fraction of messages whose date is unrelated to their UID, as after an import.
SCATTERED: Final = 0.1
KEYWORDS: Final = (("$seen",), ("$seen", "$flagged"), ())


class BenchShard:
    """A store and a state machine that form one shard, without consensus."""

    def __init__(self, directory: Path) -> None:
        self._machine = MailStateMachine()
        self._store = NodeStore.open(directory, cluster_id="bench", node=1)
        self._configuration = Configuration(1, (replica_id(1, 1),))
        self._store.create_group(GROUP, replica_id(1, 1), self._configuration)
        self._index = self._store.applied(GROUP)[0]
        self.close = self._store.close

    @property
    def view(self) -> View:
        return self._store.view(GROUP)

    def commit(self, *proposals: Proposal) -> None:
        """Write and apply one log entry as a leader does, but without flushing."""
        payload, packed = self._machine.encode(proposals)
        self._index += 1
        entry = Entry(self._index, TERM, EntryKind.COMMAND, payload, packed)
        self._store.write([AppendEntries(GROUP, (entry,))])
        done = self._machine.apply(self.view, entry)
        self._store.write([ApplyWrite(GROUP, entry.index, TERM, done.effects)])
        if self._index % COMPACT_EVERY_ENTRIES == 0:
            base = LogBase(self._index, TERM, self._configuration)
            self._store.write([CompactLog(GROUP, base)])


class BenchMailbox:
    """An account's INBOX that is filled with `size` messages."""

    def __init__(self, shard: BenchShard, size: int) -> None:
        self.shard, self.size = shard, size
        self.account = f"with-{size}"
        self.random = random.Random(size)
        self._number = 0  # The number of the last message.
        created = command_pb2.Command(time_ms=START_MS)
        created.create_account.account_id = self.account
        shard.commit(Proposal(created))
        start_s = time.monotonic()
        while self._number < size:
            shard.commit(*self._appends())
        print(f"{size:,} messages appended in {time.monotonic() - start_s:.1f} s", flush=True)

    @property
    def view(self) -> View:
        return self.shard.view

    def append(self, count: int) -> Proposal:
        """Return a proposal that appends `count` unique messages."""
        command = command_pb2.Command(time_ms=START_MS + self._number)
        command.append.account_id = self.account
        packed = []
        for ordinal in range(count):
            self._number += 1
            raw = b"Subject: %d\r\n\r\n" % self._number
            raw += b"x" * (BODY_BYTES - len(raw))
            packed.append(bodies.encode(raw))
            envelope = message_pb2.Envelope(message_id=f"{self._number}@example.org")
            derived = message_pb2.Derived(parser_version=1, envelope=envelope)
            command.append.items.add(
                body=command_pb2.NewBody(
                    ordinal=ordinal,
                    size_bytes=len(raw),
                    stored_bytes=len(packed[-1]),
                    sha256=hashlib.sha256(raw).digest(),
                ),
                keywords=KEYWORDS[self._number % len(KEYWORDS)],
                internal_time_ms=self._received_ms(),
                derived=derived.SerializeToString(),
            )
        return Proposal(command, tuple(packed))

    def _received_ms(self) -> int:
        if self.random.random() < SCATTERED:
            return START_MS + self.random.randrange(self.size) * INTERVAL_MS
        return START_MS + self._number * INTERVAL_MS + self.random.randrange(JITTER_MS)

    def _appends(self) -> Iterator[Proposal]:
        for _ in range(COMMANDS_PER_ENTRY):
            left = self.size - self._number
            if left > 0:
                yield self.append(min(left, ITEMS_PER_COMMAND))


# ---- Each operation below prepares and returns a call, and only that call is timed. --------------

TimedCall = Callable[[], object]


def _page(
    mailbox: BenchMailbox, order: queries.ListingOrder, cursor: queries.PageCursor | None
) -> TimedCall:
    inbox = queries.get_mailbox(mailbox.view, mailbox.account, INBOX)
    return lambda: queries.list_messages(mailbox.view, mailbox.account, inbox, order, PAGE, cursor)


def _uid(mailbox: BenchMailbox) -> int:
    """Return a random UID that has a full page of messages on both sides."""
    return mailbox.random.randint(PAGE + 1, mailbox.size - PAGE)


def page_newest(mailbox: BenchMailbox) -> TimedCall:
    return _page(mailbox, queries.ListingOrder.UID_DESCENDING, None)


def page_after_uid(mailbox: BenchMailbox) -> TimedCall:
    validity = queries.get_mailbox(mailbox.view, mailbox.account, INBOX).uid_validity
    order = queries.ListingOrder.UID_ASCENDING
    return _page(mailbox, order, queries.PageCursor(INBOX, validity, order, _uid(mailbox), 0))


def page_by_date(mailbox: BenchMailbox) -> TimedCall:
    """Prepare reading a page in date order, starting at a random message."""
    validity = queries.get_mailbox(mailbox.view, mailbox.account, INBOX).uid_validity
    uid = _uid(mailbox)
    time_ms = queries.get_message(
        mailbox.view, mailbox.account, uid
    ).internal_time_ms  # id = UID here
    order = queries.ListingOrder.RECEIVED_DESCENDING
    return _page(mailbox, order, queries.PageCursor(INBOX, validity, order, uid, time_ms))


def one_message(mailbox: BenchMailbox) -> TimedCall:
    number = _uid(mailbox)
    return lambda: queries.get_message(mailbox.view, mailbox.account, number)


def counts(mailbox: BenchMailbox) -> TimedCall:
    """Prepare reading the counters and the keywords in use, as GetMailbox does."""
    view, account = mailbox.view, mailbox.account
    return lambda: (
        queries.get_mailbox(view, account, INBOX),
        queries.get_account_state(view, account),
        queries.list_keywords(view, account, INBOX),
    )


def flag_change(mailbox: BenchMailbox) -> TimedCall:
    command = command_pb2.Command(time_ms=START_MS)
    change = command.modify_keywords
    change.account_id = mailbox.account
    change.messages.messages.append(_uid(mailbox))
    change.replace = True
    change.keywords.append(f"word{mailbox.random.randrange(8)}")
    return lambda: mailbox.shard.commit(Proposal(command))


def one_append(mailbox: BenchMailbox) -> TimedCall:
    proposal = mailbox.append(1)
    return lambda: mailbox.shard.commit(proposal)


OPERATIONS: Final[dict[str, Callable[[BenchMailbox], TimedCall]]] = {
    "page of 50, newest first": page_newest,
    "page of 50 after a random UID": page_after_uid,
    "page of 50 from a random date": page_by_date,
    "one message by id": one_message,
    "counts (GetMailbox)": counts,
    "flag change": flag_change,
    "append": one_append,
}


def medians_us(mailboxes: Sequence[BenchMailbox], rounds: int) -> Iterator[tuple[str, list[float]]]:
    """Yield each operation's median time per mailbox, alternating the order of mailboxes."""
    took_us: dict[str, list[list[float]]] = {name: [[] for _ in mailboxes] for name in OPERATIONS}
    for number in range(WARM_UP_ROUNDS + rounds):
        for name, prepare in OPERATIONS.items():
            both = list(zip(mailboxes, took_us[name], strict=True))
            for mailbox, taken in both if number % 2 else reversed(both):
                call = prepare(mailbox)
                start_s = time.perf_counter()
                call()
                if number >= WARM_UP_ROUNDS:
                    taken.append((time.perf_counter() - start_s) * 1e6)
    for name, each in took_us.items():
        yield name, list(map(statistics.median, each))


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench mailbox-size", description=__doc__)
    parser.add_argument(
        "--messages", type=int, default=SIZES[-1], help="size of the largest mailbox"
    )
    parser.add_argument("--quick", dest="messages", action="store_const", const=SIZES[1])
    messages = parser.parse_args(arguments).messages
    with tempfile.TemporaryDirectory(prefix="mailraft-size-") as directory:
        shard = BenchShard(Path(directory) / "data")
        sizes = [each for each in SIZES if each < messages] + [max(messages, SIZES[0])]
        mailboxes = [BenchMailbox(shard, size) for size in sizes]
        for _ in shard.view.scan(b"", b"\xff\xff\xff"):
            pass  # Reading everything once warms the cache.
        rows = [
            (name, *(f"{each:,.0f}" for each in took_us))
            for name, took_us in medians_us(mailboxes, ROUNDS)
        ]
        shard.close()
    lines = figures.table(["µs", *(f"{size:,}" for size in sizes)], rows)
    print("\n".join(lines))
    if messages == SIZES[-1]:
        figures.write(
            "mailbox-size", [figures.format_provenance("make bench NAME=mailbox-size"), "", *lines]
        )
    return 0

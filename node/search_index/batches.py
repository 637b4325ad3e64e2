"""Updates several accounts of a shard from one pinned view, with one commit for all of them."""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from functools import partial

import zstandard

from mailraft.internal.v1 import search_index_service_pb2 as pb
from mailraft.node.common.interfaces import View
from mailraft.node.search_index import history, indexer
from mailraft.node.search_index.cold_bodies import BodySource
from mailraft.node.search_index.copying import CopiedTexts
from mailraft.node.search_index.database import IndexWriter
from mailraft.node.search_index.extraction import TextExtractor

ACCOUNTS_MAX = 64
# No further account is started after this much CPU time. That limits how long a batch pins its
# view, and how long other shards wait.
BATCH_CPU_S = 0.1


@dataclass(slots=True)
class AccountUpdate:
    """The update of one account, with its sources and its result."""

    prefix: bytes
    bodies: BodySource
    copy: pb.AccountChunks | None = None
    awaits_leader: bool = False  # Purged text is removed, but no message is added.
    added: int = 0
    has_more: bool = False


def list_unindexed(db: IndexWriter, prefixes: Sequence[bytes]) -> Generator[None, None, set[bytes]]:
    """Return those of the accounts that have no index."""
    unindexed = set()
    for prefix in prefixes:
        if db.read_account(prefix) is None:
            unindexed.add(prefix)
        yield
    return unindexed


def list_positions(
    db: IndexWriter, view: View, updates: Sequence[AccountUpdate]
) -> Generator[None, None, list[pb.IndexPosition]]:
    """Return the end of the index of each account that has newer messages."""
    positions = []
    for update in updates:
        snapshot = history.read_snapshot(view, update.prefix, "")
        indexed = db.read_account(update.prefix)
        number = indexed.indexed_end if indexed else 0
        if snapshot is not None and snapshot.has_mail and number < snapshot.record.next_message:
            positions.append(pb.IndexPosition(prefix=update.prefix, number=number))
        yield
    return positions


def assign_copies(
    updates: list[AccountUpdate],
    positions: Sequence[pb.IndexPosition],
    copies: Sequence[pb.AccountChunks],
    may_wait: bool,
) -> list[AccountUpdate]:
    """Add the leader's results to the updates, and return those that need no further request."""
    numbers = {each.prefix: number for number, each in enumerate(updates)}
    for position, copy in zip(positions, copies, strict=False):
        update = updates[numbers[position.prefix]]
        update.copy, update.awaits_leader = copy, copy.is_queued and may_wait
    if 0 < len(copies) < len(positions):
        return updates[: numbers[positions[len(copies)].prefix]]
    return updates


def update_accounts(
    db: IndexWriter,
    view: View,
    updates: Sequence[AccountUpdate],
    origin: str,
    extractor: TextExtractor,
    messages_max: int,
) -> Generator[None, None, int]:
    """Run one or more of the first updates, and return their number.

    `origin` is the source of history.PinnedAccount, and `messages_max` limits all updates together.
    """
    decompressor, until_s = zstandard.ZstdDecompressor(), time.thread_time() + BATCH_CPU_S
    added = 0
    for count, update in enumerate(updates, 1):
        read: indexer.TextReader = partial(extractor.read_text, view, update.bodies)
        if update.copy is not None and update.copy.chunks:
            read = CopiedTexts(update.copy, read, decompressor).read_text
        limit = 0 if update.awaits_leader else messages_max - added
        update.added, update.has_more = yield from indexer.update_account(
            db, view, update.prefix, origin, read, limit
        )
        added += update.added
        if time.thread_time() >= until_s or added >= messages_max > 0:
            return count
        yield
    return len(updates)

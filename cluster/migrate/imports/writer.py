"""Writes the new messages, moves and flag changes of an import, and records them in its state."""

from __future__ import annotations

import contextlib
import datetime as dt
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby

from mailraft.client import NewMessage
from mailraft.client.ids import request_ids
from mailraft.cluster.migrate.imports.account import Account, uid_in
from mailraft.cluster.migrate.imports.mailboxes import Mailboxes, Place
from mailraft.cluster.migrate.imports.state import Done
from mailraft.gateway.common.keywords import KeywordSpellings
from mailraft.wire import errors
from mailraft.wire.limits import TARGETS_PER_MESSAGE_MAX

BATCH_MESSAGES_MAX = 50
BATCH_MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Arrival:
    """A message that is new in a source folder.

    `record` is what will be saved in the import state. It has no message ID yet, and has the UID of
    the source. `previous` is the earlier record if the message was moved from another folder.
    """

    name: str
    raw: bytes
    done: Done
    before: Done | None = None


Change = tuple[Done, Done]  # The saved record of a message, and its current record.


class Writer:
    def __init__(self, account: Account, mailboxes: Mailboxes) -> None:
        self._account, self._mailboxes = account, mailboxes
        self._client, self._state, self._report = account.client, account.state, account.report
        self._spellings = KeywordSpellings(account.client, account.name)

    async def add(self, place: Place, arrivals: list[Arrival]) -> None:
        """Add messages to a mailbox in the given order, which is the order of their source UIDs.

        A message that is already in the account is moved or linked instead of being uploaded again.
        """
        await self._spellings.register(word for each in arrivals for word in each.done.keywords)
        for batch in _batches(arrivals):
            known = [each.before or self._original(place, each.done) for each in batch]
            there = await self._account.messages(each.message_id for each in known if each)
            # Each message is paired with the ID of the mailbox that it leaves. An empty ID means
            # that it is only linked, and None that it is uploaded.
            ways: list[tuple[str | None, Arrival]] = []
            settled: list[Change] = []
            for each, old in zip(batch, known, strict=True):
                now = there[old.message_id].memberships if old and old.message_id in there else ()
                if not old or not (each.before or 0 < len(now) < TARGETS_PER_MESSAGE_MAX):
                    ways.append((None, each))
                    continue
                done = replace(each.done, message_id=old.message_id)
                if each.before and not (uid_in(now, old.mailbox_id) or uid_in(now, place.id)):
                    settled.append((old, done))  # Keep the user's move or expunge in the account.
                else:
                    leaves = each.before and uid_in(now, old.mailbox_id)
                    ways.append((old.mailbox_id if leaves else "", replace(each, done=done)))
            for left, group in groupby(ways, key=lambda way: way[0]):
                some = [each for _, each in group]
                await (self._append(place, some) if left is None else self._join(place, some, left))
            await self.follow(settled)

    def _original(self, place: Place, done: Done) -> Done | None:
        """Return the record of the same message if it was imported from another folder, or None.

        A second copy within one folder is a separate message.
        """
        found = self._state.originals(done.original_id)
        if place.folder.path and any(each.mailbox_id == place.id for each in found):
            return None
        same = (done.digest, done.keywords)
        return next((each for each in found if (each.digest, each.keywords) == same), None)

    async def _append(self, place: Place, new: list[Arrival], *, any_uid: bool = False) -> None:
        with_uids = place.keeps_uids and not any_uid
        done = [replace(it.done, uid=uid) for it, uid in zip(new, _uids(place, new), strict=True)]
        messages = [
            NewMessage(
                each.raw,
                it.keywords,
                _time(it.received_ms),
                it.deleted,
                uid=it.uid if with_uids else 0,
            )
            for each, it in zip(new, done, strict=True)
        ]
        request_id = request_ids.next()
        self._state.sending(request_id, done)
        try:
            stored = await self._client.append(
                self._account.name, messages, place.id, request_id=request_id
            )
        except (errors.InvalidArgumentError, errors.LimitReachedError) as error:
            self._state.answered(done, [])
            if len(new) > 1:
                for each in new:  # Retry one by one to find the rejected message.
                    await self._append(place, [each])
            elif with_uids:  # A delivery may have taken its UID.
                await self._append(place, new, any_uid=True)
            else:
                self._report.skipped.append(f"{new[0].name}: {error.message}")
            return
        ids = [(each.message_id, each.memberships[0].uid) for each in stored]
        self._state.answered(done, ids)
        self._report.imported += len(stored)
        for each, (_, uid) in zip(new, ids, strict=True):
            place.check(each.done.uid, uid)
            place.uid_next = uid + 1

    async def _join(self, place: Place, arrivals: list[Arrival], left: str) -> None:
        """Add messages that are already in the account to a mailbox.

        If `source_mailbox_id` is not empty, they are removed from that mailbox.
        """
        uids = list(_uids(place, arrivals))
        # Consecutive UIDs.
        for _, group in groupby(range(len(uids)), key=lambda at: uids[at] - at):
            first, *rest = group
            some = arrivals[first : first + len(rest) + 1]
            await self._mailboxes.skip_to(place, uids[first])
            reply = await self._client.update_memberships(
                self._account.name,
                _ids([each.done for each in some]),
                add=[place.id],
                remove=[left] if left else [],
            )
            got = {each.message_id: uid_in(each.memberships, place.id) for each in reply.changed}
            changes = []
            for each in some:
                now = replace(each.done, uid=got.get(each.done.message_id, 0))
                place.check(each.done.uid, now.uid)
                place.uid_next = max(place.uid_next, now.uid + 1)
                self._report.imported += each.before is None
                # The Deleted flag belongs to one mailbox and does not move with the message.
                changes.append((replace(each.before or now, deleted=False), now))
            await self.follow(changes)

    async def follow(self, changes: list[Change]) -> None:
        """Apply the flag changes found in the source, leave other flags alone, and save the
        records.
        """
        keywords: defaultdict[tuple[frozenset[str], frozenset[str]], list[Done]] = defaultdict(list)
        marks: defaultdict[tuple[str, bool], list[Done]] = defaultdict(list)
        for before, now in changes:
            had, has = (frozenset(map(str.lower, each.keywords)) for each in (before, now))
            if had != has:
                keywords[has - had, had - has].append(now)
            if before.deleted != now.deleted:
                marks[now.mailbox_id, now.deleted].append(now)
        await self._spellings.register(word for _, now in changes for word in now.keywords)
        name = self._account.name
        for (add, remove), some in keywords.items():
            await self._client.modify_keywords(
                name, _ids(some), add=sorted(add), remove=sorted(remove)
            )
        for (mailbox, deleted), some in marks.items():
            with contextlib.suppress(errors.MailboxNotFoundError):
                await self._client.update_memberships(name, _ids(some), deleted={mailbox: deleted})
        with self._state.step():
            for before, now in changes:
                self._state.forget(before.key)
                self._state.keep([now])


def _batches(arrivals: list[Arrival]) -> Iterator[list[Arrival]]:
    """Split new messages into batches that each fit into one request.

    Two copies of one message go into different batches, so that the second can be linked to the
    first.
    """
    batch: list[Arrival] = []
    size_bytes = 0
    for each in arrivals:
        original = each.done.original_id
        if batch and (
            len(batch) == BATCH_MESSAGES_MAX
            or size_bytes + len(each.raw) > BATCH_MAX_BYTES
            or (original and any(it.done.original_id == original for it in batch))
        ):
            yield batch
            batch, size_bytes = [], 0
        batch.append(each)
        size_bytes += len(each.raw)
    yield batch


def _uids(place: Place, arrivals: list[Arrival]) -> Iterator[int]:
    """Yield the UID that each new message will get in the target mailbox.

    A message that cannot keep its UID gets one that the source has never assigned.
    """
    uid = place.uid_next
    for each in arrivals:
        if place.keeps_uids:
            uid = each.done.uid if each.done.uid >= uid else max(uid, place.folder.uid_next)
        yield uid
        uid += 1


def _ids(messages: list[Done]) -> list[str]:
    """Return the distinct message IDs of records. A message can be in several source folders."""
    return list(dict.fromkeys(each.message_id for each in messages))


def _time(received_ms: int | None) -> dt.datetime | None:
    if received_ms is None:
        return None
    try:
        return dt.datetime.fromtimestamp(received_ms / 1000, dt.UTC)
    except (OverflowError, ValueError, OSError):
        return None

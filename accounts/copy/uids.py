"""Gives the messages of a renamed or recreated account the UIDs of their originals.

The mailboxes get a new UIDVALIDITY all the same, because mail may reach the target during the copy.
mbsync accepts a new UIDVALIDITY only if the messages that it knows still have their UIDs, and then
fetches only UIDs above those that it has seen.

It also deletes its copies of the messages that the mailbox lacks. A restore therefore records the
UIDs that may be missing, and gateways refuse such a client (accounts/lost_uids.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from mailraft.accounts import lost_uids
from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.uid_gaps import UID_GAP_MIN, choose_uid_after_gap, has_uid_gap
from mailraft.client import Consistency, PutDocument
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.wire import feature_levels

_ALL_UIDS: Final = range(1, 1 << 32)


class UidKeeper:
    """The UIDNEXT of each mailbox of a target whose messages are to keep their UIDs."""

    def __init__(self, target: CopyTarget, policy: CopyPolicy) -> None:
        self._target = target
        self._policy = policy
        self._feature_level = 0
        self._uid_next: dict[str, int] = {}
        self._excluded: set[str] = set()

    async def start_pass(self, copy_ids: Mapping[str, str], current: Sequence[Mailbox]) -> None:
        """Take the UIDNEXT values from `current`, which lacks the copies of this pass."""
        if not (self._policy.is_mirror or self._policy.recreates_account):
            return
        if not self._feature_level:
            self._feature_level = (await self._target.client.capabilities()).feature_level
        if self._feature_level >= feature_levels.KEPT_UIDS:
            known = {each.id: each.uid_next for each in current}
            kept_ids = set(copy_ids.values()) - self._excluded
            self._uid_next = {each: known.get(each, 1) for each in kept_ids}

    def exclude(self, mailbox_id: str) -> None:
        """Let the store number the copies in a mailbox that has received other mail.

        That mail has low UIDs. If mbsync recognized the copies, it would never fetch it.
        """
        self._excluded.add(mailbox_id)
        self._uid_next.pop(mailbox_id, None)

    def keeps_uids(self, mailbox_id: str) -> bool:
        """Return whether the copies in a mailbox are to have the UIDs of their originals."""
        return mailbox_id in self._uid_next

    def choose_uids(self, mailbox_id: str, original_uids: Sequence[int]) -> list[int]:
        """Return the UIDs for the next copies in a mailbox. With 0, the store chooses one."""
        if not self.keeps_uids(mailbox_id):
            return [0] * len(original_uids)
        chosen = []
        uid_next = self._uid_next[mailbox_id]
        for uid in original_uids:
            chosen.append(max(uid, uid_next))
            uid_next = chosen[-1] + 1
        return chosen

    def record_uid(self, mailbox_id: str, uid: int) -> None:
        """Record the last UID that a mailbox has assigned."""
        if self.keeps_uids(mailbox_id):
            self._uid_next[mailbox_id] = max(self._uid_next[mailbox_id], uid + 1)

    async def skip_to(self, mailbox_id: str, uid: int) -> None:
        """Raise the UIDNEXT of a mailbox that keeps its UIDs, if it is lower than `uid`."""
        if self.keeps_uids(mailbox_id) and uid > self._uid_next[mailbox_id]:
            update = self._target.client.update_mailbox
            updated = await self._target.write(update, mailbox_id, uid_next=uid)
            self._uid_next[mailbox_id] = updated.uid_next

    async def finish_mailbox(self, original: Mailbox, mailbox_id: str) -> None:
        """Make a filled mailbox continue above every UID that its original may have assigned."""
        if not self.keeps_uids(mailbox_id):
            return
        if self._policy.is_mirror:
            await self.skip_to(mailbox_id, original.uid_next)
        elif not has_uid_gap(original.uid_next, self._uid_next[mailbox_id]):
            await self.skip_to(mailbox_id, choose_uid_after_gap(original.uid_next))

    async def mark_incomplete(
        self, originals: Sequence[Mailbox], copy_ids: Mapping[str, str]
    ) -> None:
        """Record that any UID may be missing in the mailboxes that a restore has yet to fill."""
        if not self._records_lost_uids():
            return
        ranges = {}
        for original, copy in await self._pair_mailboxes(originals, copy_ids):
            if self.keeps_uids(copy.id) and not has_uid_gap(original.uid_next, copy.uid_next):
                ranges[copy.uid_validity] = _ALL_UIDS
        if ranges:
            await self._write_lost_uids(await self._read_lost_uids() | ranges)

    async def mark_complete(
        self, originals: Sequence[Mailbox], copy_ids: Mapping[str, str]
    ) -> None:
        """Record that the restored mailboxes can lack only the UIDs that follow the backup."""
        ranges = await self._read_lost_uids() if self._records_lost_uids() else {}
        if _ALL_UIDS not in ranges.values():
            return
        for original, copy in await self._pair_mailboxes(originals, copy_ids):
            if ranges.get(copy.uid_validity) == _ALL_UIDS:
                end = max(copy.uid_next, original.uid_next + UID_GAP_MIN)
                ranges[copy.uid_validity] = range(original.uid_next, end)
        await self._write_lost_uids(ranges)

    def _records_lost_uids(self) -> bool:
        return self._policy.recreates_account and self._feature_level >= feature_levels.DOCUMENTS

    async def _pair_mailboxes(
        self, originals: Sequence[Mailbox], copy_ids: Mapping[str, str]
    ) -> list[tuple[Mailbox, Mailbox]]:
        current = await self._target.client.list_mailboxes(
            self._target.account_id, consistency=Consistency.LINEARIZABLE
        )
        copies = {each.id: each for each in current}
        return [
            (each, copies[copy_ids[each.id]]) for each in originals if copy_ids[each.id] in copies
        ]

    async def _read_lost_uids(self) -> dict[int, range]:
        return await lost_uids.read_ranges(self._target.client, self._target.account_id)

    async def _write_lost_uids(self, ranges: Mapping[int, range]) -> None:
        expire_time_ms = now_ms() + lost_uids.LIFETIME_MS
        content = lost_uids.encode(ranges)
        change = PutDocument(lost_uids.DOCUMENT, content, expire_time_ms=expire_time_ms)
        await self._target.write_documents([change])

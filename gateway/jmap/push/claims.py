"""Pushes the changes for one subscription, for as long as this gateway has claimed it.

The subscription and its credential are read after the changes and before each request. A change
that follows a revocation is therefore never pushed, whatever the watches have missed.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mailraft.accounts.queue.entries import generate_id, now_ms
from mailraft.client import errors
from mailraft.gateway.jmap.core.user import JmapUser
from mailraft.gateway.jmap.push.changes import AccountPosition, ChangeFollower, select_types
from mailraft.gateway.jmap.subscriptions.records import SubscriptionRecord, SubscriptionStore
from mailraft.gateway.jmap.subscriptions.topics import TopicSet

if TYPE_CHECKING:
    from mailraft.gateway.jmap.subscriptions.sender import PushSender

# Each renewal is a write. A longer claim would delay the pushes more after a gateway has died.
CLAIM_S = 300.0
PAUSE_S = 1.0  # The changes of a burst are combined into few requests.
BACKOFF_MIN_S = 5.0
_BACKOFF_MAX_S: Final = 300.0
_RETRY_AFTER_MAX_S: Final = 3_600
_SAVED_TOPICS_MAX: Final = 8  # The next gateway does not replace the messages of further topics.


class SubscriptionLostError(Exception):
    """The subscription has ended, or belongs to another gateway."""


class SubscriptionClaim:
    """One gateway's claim on a subscription. The methods raise SubscriptionLostError."""

    def __init__(
        self, subscription_id: str, user: JmapUser, follower: ChangeFollower, sender: PushSender
    ) -> None:
        self._id = subscription_id
        self._user = user
        self._follower = follower
        self._sender = sender
        self._store = SubscriptionStore(user.services.client, user.own.name, user.own.incarnation)
        self._claim = generate_id()
        self._url = ""
        self._types: frozenset[str] = frozenset()
        self._pushed: dict[str, AccountPosition] = {}
        self._topics = TopicSet()
        self._renewal_due_s = 0.0
        self._backoff_s = 0.0

    async def acquire(self) -> None:
        """Claim the subscription if it is due. Raises MailraftError if another gateway is first."""
        record = await self._read()
        is_due = record.is_verified and record.due_time_ms <= now_ms()
        if not is_due or not self._sender.allows(record.url):
            raise SubscriptionLostError
        self._url = record.url
        self._types = select_types(record.types)
        self._pushed = {key: AccountPosition(*each) for key, each in record.positions.items()}
        self._topics = TopicSet(record.topics)
        await self._extend(record)
        self._follower.rewind(self._pushed)

    async def run(self) -> None:
        """Push changes until the subscription is lost."""
        push_due_s = 0.0
        while not self._follower.is_closed:
            try:
                if time.monotonic() >= self._renewal_due_s:
                    await self._renew()
                if time.monotonic() >= push_due_s:
                    pause_s = await self._push()
                    push_due_s = time.monotonic() + pause_s
            except errors.MailraftError, TimeoutError:
                self._follower.rewind(self._pushed)
                await asyncio.sleep(BACKOFF_MIN_S)
                continue
            await asyncio.sleep(min(push_due_s, self._renewal_due_s) - time.monotonic())
            await self._follower.wait(self._renewal_due_s - time.monotonic())

    async def release(self) -> None:
        """Let another gateway continue at once. Raises MailraftError."""
        await self._save(await self._confirm(), due_time_ms=1)

    async def _push(self) -> float:
        """Push the changes since the last accepted request, and return the pause after that."""
        await self._user.refresh(max_age_s=CLAIM_S / 2)
        types = self._types
        changed = await self._follower.collect(types)
        if not changed:
            await self._confirm()
        self._topics.restrict(self._follower.positions, types)
        self._topics.add(changed, now_ms())
        for topic in self._topics.list_pending():
            async with self._sender.take_turn(self._user.own.name, self._url):
                record = await self._confirm()
                if self._types != types:
                    break
                result = await self._sender.post(
                    record, topic.encode(), is_urgent=topic.is_urgent, topic=topic.name
                )
            if result.outcome == "gone":
                await self._store.delete(self._id)
                raise SubscriptionLostError
            if result.outcome != "accepted":
                self._follower.rewind(self._pushed)
                self._backoff_s = min(max(2 * self._backoff_s, BACKOFF_MIN_S), _BACKOFF_MAX_S)
                return max(self._backoff_s, min(result.retry_after_s, _RETRY_AFTER_MAX_S))
            topic.is_pending = False
            self._backoff_s = 0.0
        if self._types == types:
            self._pushed = dict(self._follower.positions)
        else:
            self._follower.rewind(self._pushed)
        return PAUSE_S

    async def _renew(self) -> None:
        await self._extend(await self._confirm())
        own = self._user.own
        # Without a session, nothing else notices that the user has left an external group.
        with suppress(errors.MailraftError):
            await self._user.services.logins.groups.refresh(own.name, own.incarnation)
        self._follower.mark_all()

    async def _extend(self, record: SubscriptionRecord) -> None:
        await self._save(record, now_ms() + round(CLAIM_S * 1000))
        # The subscriptions that were claimed together must not be renewed together.
        self._renewal_due_s = time.monotonic() + CLAIM_S * random.uniform(0.6, 0.8)

    async def _save(self, record: SubscriptionRecord, due_time_ms: int) -> None:
        # Gateways of release 0.8.0 cannot read a position with more elements.
        positions = {key: [each.token, each.quota_state] for key, each in self._pushed.items()}
        # After a crash, the changes since these positions restore what the saved topics lack.
        topics = self._topics.topics[:_SAVED_TOPICS_MAX]
        record = replace(record, positions=positions, topics=topics)
        await self._store.update(replace(record, claim=self._claim, due_time_ms=due_time_ms))

    async def _confirm(self) -> SubscriptionRecord:
        record = await self._read()
        if record.claim != self._claim:
            raise SubscriptionLostError
        self._types = select_types(record.types)
        return record

    async def _read(self) -> SubscriptionRecord:
        key = await self._sender.get_key()
        try:
            record = await self._store.read(self._id, key.public)
        except errors.AccountNotFoundError:
            raise SubscriptionLostError from None
        if record is None:
            raise SubscriptionLostError
        if self._user.services.addresses.table.is_account_suspended(self._user.own.name):
            await self._store.delete(self._id)
            raise SubscriptionLostError
        return record

"""Finds the push subscriptions that no gateway serves, and runs a task for each that it claims."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from mailraft.accounts.queue.entries import list_shards
from mailraft.client import Consistency, ObjectType, errors
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.concurrency import run_concurrently
from mailraft.common.process_tasks import start_task
from mailraft.gateway.auth.logins import AuthenticatedUser
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.jmap.core.user import JmapServices, JmapUser
from mailraft.gateway.jmap.push.changes import ChangeFollower
from mailraft.gateway.jmap.push.claims import SubscriptionClaim, SubscriptionLostError
from mailraft.gateway.jmap.subscriptions.records import SubscriptionRecord, SubscriptionRef
from mailraft.wire.documents import PUSH_SUBSCRIPTIONS
from mailraft.wire.fairness.slots import FairSlots

if TYPE_CHECKING:
    from mailraft.gateway.jmap.subscriptions.sender import PushSender

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 15.0
CLAIMS_MAX = 10_000
_LISTED_PER_SHARD_MAX: Final = 30_000
_POLL_DEADLINE_S: Final = 3.0
_RELEASE_TIMEOUT_S: Final = 5.0
_CONCURRENT_SHARDS_MAX: Final = 8
_CONCURRENT_WRITES_MAX: Final = 32
_WRITES_PER_SHARD_MAX: Final = 8


class SubscriptionRunner:
    """Serves this gateway's share of the subscriptions, from `start` until `close`."""

    def __init__(
        self,
        services: JmapServices,
        sender: PushSender,
        create_follower: Callable[[JmapUser, AccountWatchRegistry], ChangeFollower],
        metrics: GatewayMetrics,
    ) -> None:
        self._services = services
        self._client = services.client
        self._sender = sender
        self._create_follower = create_follower
        self._gauge = metrics.jmap_subscriptions
        # With a stream of their own, subscriptions take no capacity from connected clients.
        self._watching = AccountWatchRegistry(services.client, list(ObjectType))
        self._claiming = FairSlots(_CONCURRENT_WRITES_MAX, _WRITES_PER_SHARD_MAX)
        self._tasks: dict[SubscriptionRef, asyncio.Task[None]] = {}
        self._claims: set[SubscriptionClaim] = set()
        self._poller: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start to poll, and serve the subscriptions that are verified at this gateway at once."""
        self._sender.on_verified = self._offer
        poll = BackgroundTask(
            "push subscription poll",
            self._poll,
            interval_s=lambda: POLL_INTERVAL_S * random.uniform(0.75, 1.25),
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=POLL_INTERVAL_S,
        )
        self._poller = start_task(poll)

    async def close(self) -> None:
        """Stop, and hand as many subscriptions over as a short time allows."""
        releases = [partial(_release, each) for each in self._claims]
        if self._poller is not None:
            await _cancel_all({self._poller})
        await _cancel_all(set(self._tasks.values()))
        with suppress(TimeoutError):
            async with asyncio.timeout(_RELEASE_TIMEOUT_S):
                await run_concurrently(releases, _CONCURRENT_WRITES_MAX)
        await self._watching.close()
        await self._sender.close()

    @property
    def _is_full(self) -> bool:
        return len(self._tasks) >= CLAIMS_MAX or self._watching.is_full

    async def _poll(self) -> None:
        try:
            await self._sender.load_key()
        except errors.FeatureNotEnabledError:
            return
        except errors.MailraftError:
            if self._sender.key is None:  # Otherwise the shard of the key must not stop the others.
                raise
        shards = await self._client.find_due_shards(
            await list_shards(self._client),
            PUSH_SUBSCRIPTIONS.collections,
            deadline_s=_POLL_DEADLINE_S,
        )
        random.shuffle(shards)  # Otherwise all gateways would compete for the same subscriptions.
        polls = [partial(self._poll_shard, each) for each in shards]
        for failure in await run_concurrently(polls, _CONCURRENT_SHARDS_MAX):
            if failure is not None:
                raise failure

    async def _poll_shard(self, shard: int) -> errors.MailraftError | None:
        # Any replica may answer, because the claim verifies what the listing has found.
        listing = self._client.list_due_documents(
            shard,
            PUSH_SUBSCRIPTIONS.collections,
            with_content=True,
            consistency=Consistency.LOCAL,
            deadline_s=_POLL_DEADLINE_S,
        )
        listed = 0
        try:
            async with aclosing(listing):
                async for due in listing:
                    if self._is_full:
                        return errors.LimitReachedError("this gateway serves no more subscriptions")
                    record = SubscriptionRecord.parse(due.document)
                    # Another gateway may list the service, for example during a rolling restart.
                    if record and self._sender.allows(record.url):
                        ref = SubscriptionRef(due.account_id, due.incarnation, record.id)
                        self._offer(ref, shard)
                    listed += 1
                    if listed == _LISTED_PER_SHARD_MAX:
                        break
        except errors.MailraftError as error:
            return error
        return None

    def _offer(self, ref: SubscriptionRef, shard: int | None = None) -> None:
        if ref not in self._tasks and not self._is_full:
            self._tasks[ref] = asyncio.create_task(self._serve(ref, shard))
            self._tasks[ref].add_done_callback(lambda _: self._tasks.pop(ref))

    async def _serve(self, ref: SubscriptionRef, shard: int | None) -> None:
        user = JmapUser(self._services, AuthenticatedUser(ref.account_id, ref.incarnation))
        with closing(self._create_follower(user, self._watching)) as follower:
            claim = SubscriptionClaim(ref.id, user, follower, self._sender)
            try:
                async with self._claiming.hold(shard):
                    await self._services.addresses.read_table()  # It tells of suspensions.
                    await claim.acquire()
                self._claims.add(claim)
                with self._gauge.track_inprogress():
                    await claim.run()
            except SubscriptionLostError, errors.MailraftError:
                pass  # If the subscription is still due, the next poll finds it.
            except Exception:
                log.exception("a push subscription waits for its next claim after an error")
            finally:
                self._claims.discard(claim)


async def _cancel_all(tasks: set[asyncio.Task[None]]) -> None:
    # The cleanup of a task can wait for the cluster, so it is cancelled too.
    while tasks:
        for task in tasks:
            task.cancel()
        _, tasks = await asyncio.wait(tasks, timeout=1)


async def _release(claim: SubscriptionClaim) -> None:
    with suppress(SubscriptionLostError, errors.MailraftError):  # The claim also ends by itself.
        await claim.release()

"""Defers mail while a restore may still bring back its recipients (docs/delivery.md).

A restored account does not prove that its aliases, its script or its domain are back, so a restore
defers all mail. Three signs are needed, because each covers a time that the others miss:

- A cluster without accounts and aliases may be waiting for a restore that has not begun.
- The cluster map shows a restore from feature level 10 on. The copy of a gateway may be stale, so
  it counts only once it is as new as that of a node that has served a name.
- A restore that copies accounts also marks the table of domains, which works at lower levels. It
  waits until every cached table has expired before it writes anything.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from mailraft.accounts.domains.cache import READ_DEADLINE_S, DomainCache
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.concurrency import run_concurrently, wait_shielded
from mailraft.v1 import account_pb2, common_pb2, login_pb2
from mailraft.wire import feature_levels

log = logging.getLogger(__name__)

RESTORING_REPLY: Final = "451 4.3.2 the cluster is being restored: try again later"
EMPTY_CLUSTER_TEXT: Final = "the cluster has no accounts yet"
EMPTY_CLUSTER_REPLY: Final = f"450 4.1.1 {EMPTY_CLUSTER_TEXT}: try again later"
MAP_MAX_AGE_S: Final = 0.2
NAME_MAX_AGE_S: Final = 5.0
RECENT_WAIT_S: Final = 0.2  # After this time, a slow refresh no longer delays mail.
MAP_POLLS_MAX: Final = 20
MAP_POLL_S: Final = 0.05
_CONCURRENT_SHARDS_MAX: Final = 16
_SERVED_DEADLINE_S: Final = 10.0


class RestoreInProgressError(errors.UnavailableError):
    """The answer could be different once the restore of the cluster has finished."""

    def __init__(self) -> None:
        super().__init__("the cluster is being restored")


class EmptyClusterError(errors.UnavailableError):
    """A name is unknown in a cluster that has no names at all, and may be about to be restored."""

    def __init__(self) -> None:
        super().__init__(EMPTY_CLUSTER_TEXT)


class _SharedRead[T]:
    """A read that concurrent callers share. `value` is the latest result, if there is one."""

    def __init__(self, read: Callable[[], Awaitable[T]], now: Callable[[], float]) -> None:
        self.value: T | None = None
        self._read = read
        self._now = now
        self._failure: errors.MailraftError | None = None
        self._task: asyncio.Task[None] | None = None
        self._started_s = -math.inf

    async def refresh(self) -> T:
        """Return the result of a read that has begun after this call. Raises MailraftError."""
        if self._task is not None:
            await wait_shielded(self._task)
        await wait_shielded(self._task or self._start())
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        assert self.value is not None
        return self.value

    def assume(self, value: T) -> None:
        """Take a value that the caller has just read by other means."""
        self.value = value
        self._started_s = self._now()

    async def get_recent(self, max_age_s: float) -> T:
        """Return a recent result, or the last one if the store is slow or does not respond."""
        if self.value is None:
            return await self.refresh()
        if self._task is None and self._now() - self._started_s >= max_age_s:
            self._start()
        if self._task is not None:
            remaining_s = self._started_s + RECENT_WAIT_S - self._now()
            await asyncio.wait([self._task], timeout=max(0, remaining_s))
        return self.value

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> asyncio.Task[None]:
        self._started_s = self._now()
        self._task = asyncio.create_task(self._run())
        return self._task

    async def _run(self) -> None:
        try:
            self.value = await self._read()
        except errors.MailraftError as error:
            self._failure = error
        else:
            self._failure = None
        finally:
            self._task = None


class RestoreGate:
    """Tells the parts of one gateway whether they may act on what the store contains.

    All methods raise MailraftError if they cannot tell. `generation` grows when a restore has
    ended or the cluster was created again, so that the owners of other caches can discard them.
    """

    def __init__(
        self, client: AsyncClient, domains: DomainCache, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.generation = 0
        self._client = client
        self._domains = domains
        self._map = _SharedRead(lambda: client.cluster_map(policy_only=True), now)
        self._any_name = _SharedRead(self._find_name, now)
        self._is_restoring = False
        self._cluster_id = ""
        # A name was seen, and then a map that is too new to precede the restore of that name.
        self._is_in_use = False
        self._is_search_denied = False

    async def check(self, *, as_of_request: bool = False) -> None:
        """Raise RestoreInProgressError during a restore. Call it before reading the store.

        With `as_of_request`, a restore that has begun during `as_one_request` may go unnoticed.
        """
        cluster_map = await self._map.get_recent(MAP_MAX_AGE_S)
        self._observe_cluster(cluster_map.cluster_id)
        # The shard with the domains does not respond until a restore has installed it.
        is_restoring = cluster_map.HasField("restore")
        if not is_restoring:
            is_restoring = (await self._domains.read(as_of_request=as_of_request)).is_restoring
        if is_restoring:
            if not self._is_restoring:
                log.warning("mail is deferred until `mailraft restore cluster` has finished")
            self._is_restoring = True
            raise RestoreInProgressError
        if self._is_restoring:
            log.info("the restore of the cluster has finished, so mail is accepted again")
            self._is_restoring = False
            self.generation += 1
            self._domains.discard()

    async def confirm(self, seen_name: str, *, as_of_request: bool = False) -> None:
        """Raise RestoreInProgressError if a read that has just ended may have met a restore.

        `seen_name` is an account or an alias that the read has found, if there is one.
        `as_of_request` is safe only if the read had ended before `as_one_request` began.
        """
        generation = self.generation
        if seen_name and not self._is_in_use:
            await self.check()  # During a restore, the name's shard may not respond.
            if await self._wait_for_map(seen_name):
                self._is_in_use = True
                self._any_name.assume(seen_name)
        await self.check(as_of_request=as_of_request)
        if self.generation != generation:
            raise RestoreInProgressError

    async def confirm_absence(self, seen_name: str = "", *, was_deleted: bool = False) -> None:
        """Confirm a read that leads to a refusal. In an empty cluster, raise EmptyClusterError.

        `was_deleted` means that the read has met a deleted account, so the cluster is not new.
        """
        if not seen_name and self._is_in_use:
            # The read may have been the first one in a cluster that was created again.
            self._observe_cluster((await self._map.refresh()).cluster_id)
        if not seen_name and self._is_in_use:
            # A new cluster is empty again after `mailraft doctor` has deleted its test account.
            self._is_in_use = bool(await self._any_name.get_recent(NAME_MAX_AGE_S))
        if not seen_name and not self._is_in_use:
            await self.check()
            seen_name = await self._any_name.refresh()
        await self.confirm(seen_name)
        if not (self._is_in_use or was_deleted or self._is_search_denied):
            raise EmptyClusterError

    def close(self) -> None:
        """Cancel the reads that are in progress."""
        self._map.close()
        self._any_name.close()

    def _observe_cluster(self, cluster_id: str) -> None:
        """Forget what was learned of a cluster that another one has replaced."""
        if self._cluster_id and cluster_id != self._cluster_id:
            self._is_in_use = False
            self.generation += 1
            self._domains.discard()
        self._cluster_id = cluster_id

    async def _wait_for_map(self, name: str) -> bool:
        """Wait for a map that is as new as that of the node that serves a name.

        A node runs an installed shard only after its own map has shown the restore. Return False
        if the name no longer exists.
        """
        cluster_map = await self._map.refresh()
        if cluster_map.feature_level < feature_levels.CLUSTER_RESTORE:
            return True
        epoch = await self._read_serving_epoch(name)
        if epoch is None:
            return False
        for _ in range(MAP_POLLS_MAX):
            if cluster_map.epoch >= epoch:
                return True
            await asyncio.sleep(MAP_POLL_S)
            # A newer epoch in a response makes the client fetch the map, unless it just has.
            await self._read_serving_epoch(name)
            cluster_map = await self._map.refresh()
        raise errors.UnavailableError("the gateway's copy of the cluster map is out of date")

    async def _read_serving_epoch(self, name: str) -> int | None:
        """Return the epoch of the node that serves an account or an alias, if the name exists."""
        options = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LEASE)
        for request in (
            account_pb2.GetAccountRequest(account_id=name, read_options=options),
            login_pb2.GetAliasRequest(account_id=name, read_options=options),
        ):
            with suppress(errors.NotFoundError):
                # The methods of the client omit `served`.
                response = await self._client._send(request, _SERVED_DEADLINE_S)
                return int(response.served.map_epoch)
        return None

    async def _find_name(self) -> str:
        """Return any account or alias, or "" if there is none."""
        known = self._any_name.value
        if known and await self._read_serving_epoch(known) is not None:
            return known
        if self._is_search_denied:
            return ""
        try:
            return await self._find_account() or await self._find_alias()
        except errors.PermissionDeniedError:
            # A missing permission is permanent, so it must not defer unknown recipients for ever.
            self._is_search_denied = True
            return ""

    async def _find_account(self) -> str:
        """Ask the shards separately, so that one without a leader cannot hide the others' names."""
        names: list[str] = []
        failures: list[errors.MailraftError] = []

        async def search(shard: int) -> None:
            if names:
                return
            listing = self._client.list_accounts(
                shards=[shard],
                page_size=8,
                exclude_internal=True,
                consistency=Consistency.LEASE,
                deadline_s=READ_DEADLINE_S,
            )
            try:
                async with aclosing(listing):
                    with suppress(StopAsyncIteration):
                        names.append((await anext(listing)).account_id)
            except errors.MailraftError as error:
                failures.append(error)

        shards = (await self._client.cluster_map()).shards
        await run_concurrently(
            (partial(search, each.id) for each in shards), _CONCURRENT_SHARDS_MAX
        )
        if failures and not names:
            raise failures[0]
        return names[0] if names else ""

    async def _find_alias(self) -> str:
        listing = self._client.list_aliases(page_size=1, deadline_s=READ_DEADLINE_S)
        async with aclosing(listing):
            async for alias in listing:
                return alias.name
        return ""

"""Keeps the table of domains in memory, so that no request depends on the number of domains.

One read of the account that holds the domains confirms the table for `MAX_AGE_S`. A writer waits
equally long before it reports success, so no request can miss an acknowledged change. If that
account's shard fails, the last known table stays in use, because all mail would stop otherwise.

On a busy cluster, that read takes longer than `MAX_AGE_S`, so each use of the table would wait for
another one. A request that uses the table several times therefore runs in `as_one_request`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Final

from mailraft.accounts.domains.records import (
    ACCOUNT,
    NAMES_PREFIX,
    POLICY_DOCUMENT,
    PREFIX,
    RESTORE_DOCUMENT,
    SETTINGS_DOCUMENT,
    AddressPolicy,
    DamagedDomainRecordError,
    DomainRecord,
    PublishedSettings,
    decode_record,
)
from mailraft.accounts.domains.table import AddressOverrides, DomainTable
from mailraft.client import AsyncClient, Consistency, ObjectType, errors
from mailraft.common.concurrency import wait_shielded
from mailraft.common.pacing import Pacer
from mailraft.v1 import document_pb2
from mailraft.wire import feature_levels, limits
from mailraft.wire.addresses import is_valid_domain

log = logging.getLogger(__name__)

# Writers of other releases wait for this time, so it must never be raised.
MAX_AGE_S: Final = 0.2
READ_DEADLINE_S: Final = 2.0
LAST_RESORT_DEADLINE_S: Final = 5.0
# Each denied read is written to the audit log, and only a new certificate changes its result.
DENIED_MAX_AGE_S: Final = 3_600.0
# A request that has waited for longer, such as during an outage, confirms the table again.
REQUEST_MAX_AGE_S: Final = 10.0


@dataclass(slots=True)
class _RequestStart:
    time_s: float


_request_start: ContextVar[_RequestStart | None] = ContextVar("request_start", default=None)


@contextmanager
def as_one_request() -> Iterator[None]:
    """Let a block use any table that has the changes which were acknowledged before it began.

    The block must not change the domains, because it might not see its own change. A nested block
    is a part of the outer one.
    """
    outer = _request_start.get()
    start = _RequestStart(min(time.monotonic(), outer.time_s if outer else math.inf))
    token = _request_start.set(start)
    try:
        yield
    finally:
        start.time_s = math.inf  # A task that the block has started may outlive it.
        _request_start.reset(token)


class DomainCache:
    """The table of domains of one process. `table` is the last known one.

    With `lists_changes`, which the role web does not permit, only changed domains are read again.
    """

    def __init__(
        self,
        client: AsyncClient,
        overrides: AddressOverrides | None = None,
        now: Callable[[], float] = time.monotonic,
        *,
        lists_changes: bool = False,
    ) -> None:
        self.table = DomainTable(overrides or AddressOverrides())
        self.failure: errors.MailraftError | None = None  # This is why the last refresh failed.
        self._client = client
        self._now = now
        self._lists_changes = lists_changes
        self._max_age_s = MAX_AGE_S
        self._state = ""  # The table has every change up to this state of the account.
        self._etags: dict[str, str] | None = None  # These belong to the loaded collections.
        self._refresh: asyncio.Task[None] | None = None
        self._started_s = -math.inf
        self._confirmed_s = -math.inf  # The last successful refresh began at this time.

    @property
    def is_loaded(self) -> bool:
        """Whether the stored domains have been read at least once."""
        return self._etags is not None

    async def read(self, *, as_of_request: bool = True) -> DomainTable:
        """Return the current table, or the last known one while its shard does not respond.

        Within `as_one_request`, the table may be as old as the request, unless `as_of_request` is
        false. Raises MailraftError if no table is known.
        """
        as_of_s = self._now()
        if as_of_request and (start := _request_start.get()):
            as_of_s = min(as_of_s, max(start.time_s, as_of_s - REQUEST_MAX_AGE_S))
        required_s = as_of_s - self._max_age_s
        if self.failure is None and self._confirmed_s > required_s:
            return self.table
        # A refresh that is in progress may have started too early, so a second one may follow.
        while self._refresh is not None or self._started_s <= required_s:
            if self.failure is not None and self.is_loaded:
                await self._wait_for_recovery()
                break
            refresh = self._refresh or self._start_refresh()
            started_s = self._started_s
            await wait_shielded(refresh)
            if started_s >= required_s:
                break
            if self.failure is not None:
                # This failure can be seconds older than the call, and the shard may be back by now.
                await self._wait_for_recovery()
                break
        if self.failure is not None and not self.is_loaded:
            raise self.failure.with_traceback(None)
        return self.table

    def discard(self) -> None:
        """Make the next read load all domains, and fail instead of returning the known ones."""
        self._etags = None
        self._state = ""
        self._started_s = -math.inf
        self._confirmed_s = -math.inf

    def close(self) -> None:
        """Cancel the refresh that is in progress."""
        if self._refresh is not None:
            self._refresh.cancel()

    async def _wait_for_recovery(self) -> None:
        """Wait briefly for a refresh after a failure, because a long wait would delay all mail."""
        refresh = self._refresh or self._start_refresh()
        limit_s = MAX_AGE_S if self.is_loaded else READ_DEADLINE_S
        remaining_s = self._started_s + limit_s - self._now()
        await asyncio.wait([refresh], timeout=max(0, remaining_s))

    def _start_refresh(self) -> asyncio.Task[None]:
        self._started_s = self._now()
        self._refresh = asyncio.create_task(self._run_refresh())
        return self._refresh

    async def _run_refresh(self) -> None:
        try:
            await self._load(Consistency.LEASE)
        except errors.MailraftError as error:
            if self.failure is None and self.is_loaded:
                log.warning("cannot read the domains; using the last known ones: %s", error)
            self.failure = error
            # Any replica serves this level without a quorum, and never with an older state.
            with suppress(errors.MailraftError):
                await self._load(Consistency.SESSION)
            if not self.is_loaded:
                await self._load_if_disabled()
        else:
            self.failure = None
            self._confirmed_s = self._started_s
        finally:
            self._refresh = None

    async def _load_if_disabled(self) -> None:
        """Accept the empty table if the feature level does not allow any domain to be stored."""
        with suppress(errors.MailraftError, TimeoutError):
            async with asyncio.timeout(READ_DEADLINE_S):
                capabilities = await self._client.capabilities()
            if capabilities.feature_level < feature_levels.DOMAINS:
                self._etags = {}

    async def _load(self, consistency: Consistency) -> None:
        earlier_state = self._client.session.state_of(ACCOUNT)
        etags = await self._read_etags(consistency)
        if etags == self._etags:
            # The account has other documents, whose changes then need not be listed later.
            self._state = earlier_state
        elif not etags:
            self.table = DomainTable(self.table.overrides)
            self._state = ""
        elif not await self._load_changes(consistency):
            state = self._client.session.state_of(ACCOUNT)
            await self._load_all(consistency)
            # The changes since `state` could omit a domain that was added during the listing.
            is_exact = self._lists_changes and etags == await self._read_etags(consistency)
            self._state = state if is_exact else ""
        self._etags = etags

    async def _read_etags(self, consistency: Consistency) -> dict[str, str]:
        is_last_resort = consistency is Consistency.SESSION and not self.is_loaded
        deadline_s = LAST_RESORT_DEADLINE_S if is_last_resort else READ_DEADLINE_S
        try:
            account = await self._client.get_account(
                ACCOUNT, consistency=consistency, deadline_s=deadline_s
            )
        except errors.AccountNotFoundError:
            return {}
        except errors.AccountNotAllowedError:  # The certificate is limited to other accounts.
            self._max_age_s = DENIED_MAX_AGE_S
            return {}
        self._max_age_s = MAX_AGE_S
        collections = account.document_collections.items()
        return {name: each.etag for name, each in collections if f"{name}/".startswith(PREFIX)}

    async def _load_changes(self, consistency: Consistency) -> bool:
        """Apply the recent changes to the table, and return whether they were all available."""
        if not (self._lists_changes and self._state):
            return False
        try:
            page = await self._client.list_changes(
                ACCOUNT,
                self._state,
                types=[ObjectType.DOCUMENT],
                page_size=limits.PAGE_SIZE_MAX,
                consistency=consistency,
            )
        except errors.MailraftError as error:
            if error.retryable:
                raise
            return False  # The state is too old, or belongs to the cluster before a restore.
        if page.more:
            return False
        written = [name for each in page.changes for name in (*each.created, *each.updated)]
        names = [each for each in written if each.startswith(PREFIX)]
        found = await self._client.get_documents(ACCOUNT, names, consistency=consistency)
        builder = _TableBuilder(self.table)
        for each in page.changes:
            for name in each.destroyed:
                builder.remove(name)
        for document in found.values():
            builder.add(document)
        self.table = builder.table
        self._state = page.new_state
        return True

    async def _load_all(self, consistency: Consistency) -> None:
        self._state = ""
        builder = _TableBuilder(DomainTable(self.table.overrides))
        pacer = Pacer()
        async for document in self._client.list_documents(
            ACCOUNT,
            PREFIX,
            with_content=True,
            page_size=limits.PAGE_SIZE_MAX,
            consistency=consistency,
        ):
            builder.add(document)
            await pacer.checkpoint()
        self.table = builder.table


class _TableBuilder:
    """Applies documents to a copy of a table, which running requests may still be using."""

    def __init__(self, original: DomainTable) -> None:
        self._records = dict(original.records)
        self.table = replace(original, records=self._records)

    def add(self, document: document_pb2.Document) -> None:
        name = document.name
        try:
            if name.startswith(NAMES_PREFIX):
                record = decode_record(DomainRecord, document)
                self._records[name.removeprefix(NAMES_PREFIX)] = record
            elif name == POLICY_DOCUMENT:
                self.table = replace(self.table, policy=decode_record(AddressPolicy, document))
            elif name == SETTINGS_DOCUMENT:
                published = decode_record(PublishedSettings, document)
                self.table = replace(self.table, published=published)
            elif name == RESTORE_DOCUMENT:
                self.table = replace(self.table, is_restoring=True)
        except DamagedDomainRecordError as error:
            if name == POLICY_DOCUMENT:  # A guessed delimiter would bounce or misfile mail.
                raise
            log.warning("%s", error)
            # The mail of this domain is deferred, and that of the others continues.
            domain = name.removeprefix(NAMES_PREFIX)
            if is_valid_domain(domain):
                self._records[domain] = DomainRecord(domain, suspended=True, etag=document.etag)

    def remove(self, name: str) -> None:
        if name.startswith(NAMES_PREFIX):
            self._records.pop(name.removeprefix(NAMES_PREFIX), None)
        elif name == POLICY_DOCUMENT:
            self.table = replace(self.table, policy=AddressPolicy())
        elif name == SETTINGS_DOCUMENT:
            self.table = replace(self.table, published=PublishedSettings())
        elif name == RESTORE_DOCUMENT:
            self.table = replace(self.table, is_restoring=False)


async def read_domain_table(
    client: AsyncClient, overrides: AddressOverrides | None = None
) -> DomainTable:
    """Return the table for a command, which needs it only once."""
    table = await DomainCache(client, overrides).read()
    return table.inherit_published()

"""Keeps the table of domains in memory, so that no request depends on the number of domains.

One read of the account that holds the domains confirms the table for `MAX_AGE_S`. A writer waits
equally long before it reports success, so no request can miss an acknowledged change. If that
account's shard fails, the last known table stays in use, because all mail would stop otherwise.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from mailraft.accounts.domains.records import (
    ACCOUNT,
    NAMES_PREFIX,
    POLICY_DOCUMENT,
    PREFIX,
    AddressPolicy,
    DomainRecord,
    decode_record,
)
from mailraft.accounts.domains.table import AddressOverrides, DomainTable
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.pacing import Pacer
from mailraft.wire import limits

log = logging.getLogger(__name__)

# Writers of other releases wait for this time, so it must never be raised.
MAX_AGE_S: Final = 0.2
READ_DEADLINE_S: Final = 2.0


class DomainCache:
    """The table of domains of one process. `table` is the last known one."""

    def __init__(
        self,
        client: AsyncClient,
        overrides: AddressOverrides | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.table = DomainTable(overrides or AddressOverrides())
        self.failure: errors.MailraftError | None = None  # This is why the last refresh failed.
        self._client = client
        self._now = now
        self._etags: dict[str, str] | None = None  # These belong to the loaded collections.
        self._refresh: asyncio.Task[None] | None = None
        self._started_s = -math.inf

    @property
    def is_loaded(self) -> bool:
        """Whether the stored domains have been read at least once."""
        return self._etags is not None

    async def read(self) -> DomainTable:
        """Return the current table, or the last known one while its shard does not respond.

        Raises MailraftError if no table is known.
        """
        required_s = self._now() - MAX_AGE_S
        # A refresh that is in progress may have started too early, so a second one may follow.
        while self._refresh is not None or self._started_s <= required_s:
            refresh = self._refresh or self._start_refresh()
            started_s = self._started_s
            if self.failure is not None and self.is_loaded:
                # A short wait notices a recovery, and a long one would delay all mail.
                await asyncio.wait([refresh], timeout=max(0, started_s + MAX_AGE_S - self._now()))
                break
            await asyncio.shield(refresh)
            if started_s >= required_s or self.failure is not None:
                break
        if self.failure is not None and not self.is_loaded:
            raise self.failure.with_traceback(None)
        return self.table

    def close(self) -> None:
        """Cancel the refresh that is in progress."""
        if self._refresh is not None:
            self._refresh.cancel()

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
        else:
            self.failure = None
        finally:
            self._refresh = None

    async def _load(self, consistency: Consistency) -> None:
        etags = await self._read_etags(consistency)
        if etags != self._etags:
            empty = DomainTable(self.table.overrides)
            self.table = await self._read_table(consistency) if etags else empty
            self._etags = etags

    async def _read_etags(self, consistency: Consistency) -> dict[str, str]:
        try:
            account = await self._client.get_account(
                ACCOUNT, consistency=consistency, deadline_s=READ_DEADLINE_S
            )
        except errors.AccountNotFoundError:
            return {}
        except errors.AccountNotAllowedError:  # The certificate is limited to other accounts.
            return {}
        collections = account.document_collections.items()
        return {name: each.etag for name, each in collections if f"{name}/".startswith(PREFIX)}

    async def _read_table(self, consistency: Consistency) -> DomainTable:
        records = {}
        policy = AddressPolicy()
        pacer = Pacer()
        async for document in self._client.list_documents(
            ACCOUNT,
            PREFIX,
            with_content=True,
            page_size=limits.PAGE_SIZE_MAX,
            consistency=consistency,
        ):
            if document.name == POLICY_DOCUMENT:
                policy = decode_record(AddressPolicy, document)
            elif document.name.startswith(NAMES_PREFIX):
                record = decode_record(DomainRecord, document)
                records[record.name] = record
            await pacer.checkpoint()
        return replace(self.table, policy=policy, records=records)


async def read_domain_table(
    client: AsyncClient, overrides: AddressOverrides | None = None
) -> DomainTable:
    """Return the table for a command, which needs it only once."""
    return await DomainCache(client, overrides).read()

"""Checks whether the store responds to the gateway, for the /readyz endpoint and the log."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final

from mailraft.client import AsyncClient, Consistency
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.wire import errors

log = logging.getLogger(__name__)

# These accounts do not need to exist. Several names are probed so that they reach several shards,
# and one shard without a leader does not take every gateway out of its load balancer.
_PROBE_ACCOUNTS: Final = ("postmaster", "hostmaster", "webmaster", "abuse")


class ReadinessProbe:
    """Probes the store, and holds the result of the last probe.

    `failure` describes why the gateway is not ready, and is empty while the store responds.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._logged_reason = ""
        self.failure = "the store has not responded yet"

    def declare_task(self, interval_s: float) -> BackgroundTask:
        """Declare the periodic probe, whose deadline equals its interval."""
        return BackgroundTask(
            "readiness",
            partial(self.probe, interval_s),
            interval_s=interval_s,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
        )

    async def probe(self, deadline_s: float) -> None:
        """Send a few reads to the store, update `failure`, and log it if the result has changed."""
        results = await asyncio.gather(*(self._read(name, deadline_s) for name in _PROBE_ACCOUNTS))
        error = None if None in results else results[0]
        reason = "" if error is None else type(error).__name__
        self.failure = "" if error is None else f"the store does not respond: {error} ({reason})"
        if reason != self._logged_reason:
            if reason:
                log.warning("not ready: %s", self.failure)
            else:
                log.info("ready: the store is responding again")
        self._logged_reason = reason

    async def _read(self, account: str, deadline_s: float) -> Exception | None:
        try:
            # A replica without a quorum would still answer a local read, although it could not
            # serve any IMAP command.
            await self._client.get_account(
                account, consistency=Consistency.LEASE, deadline_s=deadline_s
            )
        except errors.AccountNotFoundError, errors.AccountNotAllowedError:
            return None
        except (errors.MailraftError, OSError) as error:
            return error
        return None

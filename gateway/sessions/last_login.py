"""Reports the logins that the store has not verified itself, for the accounts' last login times."""

from __future__ import annotations

import asyncio
from typing import Final

from mailraft.client import AsyncClient, MailraftError, errors
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.gateway.auth.logins import AuthenticatedUser
from mailraft.wire import limits
from mailraft.wire.caches import BudgetedTtlCache

ACCOUNTS_MAX: Final = 100_000
# A node ignores a login within an hour of the recorded one. An interval of a whole hour here could
# therefore leave the recorded time two hours behind.
REPORT_INTERVAL_S: Final = limits.LAST_LOGIN_RESOLUTION_MS / 1000 / 4


class LastLoginReporter:
    """Sends the logins through external back ends to the store, in the background."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._queue: asyncio.Queue[tuple[str, str]] = asyncio.Queue(ACCOUNTS_MAX)
        self._reported: BudgetedTtlCache[tuple[str, str], None] = BudgetedTtlCache(
            "session_cache", ACCOUNTS_MAX, REPORT_INTERVAL_S
        )

    def record(self, user: AuthenticatedUser) -> None:
        """Queue a successful login. A master user's login does not count as one of the account."""
        user = user.master or user
        key = user.account_id, user.incarnation
        # CheckPassword has already recorded a login with a password of the store.
        if user.password_name is None and key not in self._reported and not self._queue.full():
            self._reported[key] = None
            self._queue.put_nowait(key)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "last logins", self._send_next, interval_s=0, on_failure=OnFailure.RETRY
        )

    async def _send_next(self) -> None:
        """Wait for a queued login, and send it."""
        account_id, _ = key = await self._queue.get()
        try:
            await self._client.for_incarnation(*key).record_login(account_id)
        except errors.FeatureNotEnabledError, errors.AccountNotFoundError:
            return
        except MailraftError:
            self._reported.pop(key, None)  # The account's next login is reported again.

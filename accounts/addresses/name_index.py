"""Finds accounts and aliases whose names are not stored in lower case, such as `Hugo`.

The store's name pointers normally find `Hugo` for `hugo`. While they are incomplete, as during an
upgrade, only a listing of all names can. The index holds only the stored spellings. Callers look
each one up in the store, so an outdated index never makes a deleted name appear to exist.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from mailraft.accounts.addresses.delimiter import ALLOWED_CHARACTERS, RecipientDelimiter
from mailraft.accounts.addresses.name_pointers import PointerReader
from mailraft.client import AsyncClient, Consistency
from mailraft.common.pacing import Pacer
from mailraft.wire import errors, limits
from mailraft.wire.addresses import fold

log = logging.getLogger(__name__)

# Anybody can send mail to unknown addresses, so listings are rate-limited by a token bucket.
NAMES_PER_S: Final = 1_000
BURST_NAMES: Final = 10_000
SCAN_OVERHEAD_NAMES: Final = 100
# A lookup waits this long for a listing, which then continues in the background.
SCAN_WAIT_S: Final = 3.0
ENTRIES_MAX: Final = 1_000_000
# Keys that end at any possible delimiter remain valid when the address policy changes.
_ANY_DELIMITER: Final = RecipientDelimiter(ALLOWED_CHARACTERS)


class NameIndex:
    """An index from canonical (lower-case) account and alias names to their stored spellings.

    The index also records which account names have been reused after a deletion.
    """

    def __init__(self, mail: AsyncClient, now: Callable[[], float] = time.monotonic) -> None:
        self.pointers = PointerReader(mail, now)
        self._client, self._now = mail, now
        self._spellings: dict[str, list[tuple[int, str]]] = {}
        self._reused_users: set[str] = set()
        self._as_of_s = -math.inf
        self._scan: asyncio.Task[None] | None = None
        self._scan_started_s = now()
        self._budget_names = float(BURST_NAMES)
        self._listing_failed = False

    @property
    def is_loaded(self) -> bool:
        """Whether the index has been built from a complete listing of names at least once."""
        return self._as_of_s > -math.inf

    def check_available(self) -> None:
        """Raise UnavailableError if the index may be incomplete because its last refresh failed."""
        if self._listing_failed:
            raise errors.UnavailableError("the list of accounts and aliases is out of date")

    def get_spellings(self, folded: str) -> Sequence[str]:
        """Return the stored names that have the given canonical form, oldest first.

        The order ensures that a new account never takes over the mail of an older one.
        """
        return [name for _, name in sorted(self._spellings.get(folded, ()))]

    def is_reused(self, address: str) -> bool:
        """Return whether the account of this address may have been recreated."""
        return _ANY_DELIMITER.fold_user(address) in self._reused_users

    async def refresh(self, max_age_s: float = 0.0) -> None:
        """Rebuild the index if it is older than `max_age_s` and the rate limit permits a
        listing.
        """
        required_s = self._now() - max_age_s
        # A listing that is already running may have started too early, so a second one may follow.
        for _ in range(2):
            if self._as_of_s > required_s:
                return
            scan = self._scan or self._start_scan()
            if scan is None:
                return
            started_s = self._scan_started_s
            await asyncio.wait([scan], timeout=max(0.0, started_s + SCAN_WAIT_S - self._now()))
            if not scan.done() or started_s >= required_s:
                return

    def _start_scan(self) -> asyncio.Task[None] | None:
        now_s = self._now()
        refill = (now_s - self._scan_started_s) * NAMES_PER_S
        budget = min(BURST_NAMES, self._budget_names + refill)
        if budget <= 0:
            return None
        self._budget_names, self._scan_started_s = budget - SCAN_OVERHEAD_NAMES, now_s
        self._scan = asyncio.create_task(self._rebuild())
        return self._scan

    async def _rebuild(self) -> None:
        names_by_folded: dict[str, list[tuple[int, str]]] = {}
        reused_users: set[str] = set()
        pacer = Pacer()
        try:
            async for created_time_ms, name, is_reused in self._list_names():
                if is_reused:
                    reused_users.add(_ANY_DELIMITER.fold_user(name))
                self._budget_names -= 1
                if (folded := fold(name)) != name:
                    names_by_folded.setdefault(folded, []).append((created_time_ms, name))
                if len(names_by_folded) >= ENTRIES_MAX:
                    log.warning(
                        "too many account and alias names contain upper-case letters; some of "
                        "them will match only in their exact spelling"
                    )
                    break
                await pacer.checkpoint()
        except errors.MailraftError as error:
            log.warning("cannot list accounts and aliases for case-insensitive lookups: %s", error)
            # A missing permission is permanent, so it must not defer unknown recipients forever.
            if not isinstance(error, errors.PermissionDeniedError):
                self._listing_failed = True
                return
        finally:
            self._scan = None
        self._listing_failed, self._reused_users = False, reused_users
        self._spellings, self._as_of_s = names_by_folded, self._scan_started_s

    async def _list_names(self) -> AsyncIterator[tuple[int, str, bool]]:
        """Yield (creation time, name, whether the name was used before) for all accounts and
        aliases.
        """
        async for account in self._client.list_accounts(
            page_size=limits.PAGE_SIZE_MAX, consistency=Consistency.LEASE
        ):
            is_reused = bool(account.predecessor_deleted_time_ms)
            yield account.created_time_ms, account.account_id, is_reused
        async for alias in self._client.list_aliases(page_size=limits.PAGE_SIZE_MAX):
            yield alias.created_time_ms, alias.name, False

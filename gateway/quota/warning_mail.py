"""Stores a warning in the INBOX of an account whose usage has reached a percentage of its quota.

The document `quota/warning` holds the percentage of the last warning. It is written conditionally
and atomically with the warning, so concurrent deliveries on several gateways store one warning.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from email.utils import formatdate, make_msgid
from typing import Final

from mailraft.accounts.addresses.resolver import LocalRecipient
from mailraft.client import AsyncClient, ChangeCause, Consistency, DeleteDocument, PutDocument
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.v1 import account_pb2
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain
from mailraft.wire.caches import BudgetedLruCache, BudgetedTtlCache

log = logging.getLogger(__name__)

PERCENTAGES: Final = (80, 95)
# Usage must fall by this many percentage points before a warning is repeated. Otherwise, a user who
# deletes one message for each that arrives would be warned every time.
HYSTERESIS: Final = 5
COLLECTION: Final = "quota"
DOCUMENT: Final = "quota/warning"
TIMEOUT_S: Final = 5.0  # The reply to the delivery waits for the warning.
RETRY_INTERVAL_S: Final = 60.0
ACCOUNTS_CACHED_MAX: Final = 10_000


class QuotaWarnings:
    """Warns users after a delivery, once for each of `percentages`.

    `host` is the domain of the sender if the recipient's address has none. With `exceed_quota`, a
    warning is stored even if it does not fit, as is the case after a delivery has used the grace.
    """

    def __init__(
        self,
        mail: AsyncClient,
        host: str,
        percentages: Sequence[int] = PERCENTAGES,
        metrics: GatewayMetrics | None = None,
        *,
        exceed_quota: bool = False,
    ) -> None:
        self._exceed_quota = exceed_quota
        self._client, self._host, self._percentages = mail, host, tuple(percentages)
        self._metrics = metrics or GatewayMetrics()
        # The key includes the etag of the collection, so an entry cannot be out of date.
        self._last_warnings: BudgetedLruCache[tuple[str, str, str], int] = BudgetedLruCache(
            "quota_warnings", ACCOUNTS_CACHED_MAX
        )
        self._failed: BudgetedTtlCache[str, bool] = BudgetedTtlCache(
            "quota_warnings", ACCOUNTS_CACHED_MAX, RETRY_INTERVAL_S
        )

    async def check(self, recipients: Sequence[LocalRecipient], size_bytes: int) -> None:
        """Store the warnings that are due after these recipients have received a message.

        A warning that fails is logged, and is attempted again after a later delivery.
        """
        due = [each for each in recipients if self._may_be_due(each.account, size_bytes)]
        if not due:
            return
        try:
            async with asyncio.timeout(TIMEOUT_S):
                for recipient in due:
                    await self._try_update(recipient)
        except TimeoutError:
            log.warning("quota warnings timed out, and are postponed until the next delivery")

    def _may_be_due(self, account: account_pb2.Account, size_bytes: int) -> bool:
        """Estimate from the account as it was before the delivery, which needs no call."""
        if not account.HasField("quota") or not self._percentages:
            return False
        last: int | None = 0
        if COLLECTION in account.document_collections:
            last = self._last_warnings.get(_get_cache_key(account))
        percentage = compute_percentage(account, size_bytes, 1)
        is_changed = last is None or self._choose_level(percentage, last) != last
        return is_changed and account.account_id not in self._failed

    def _choose_level(self, percentage: int, last: int) -> int:
        """Return the percentage to remember. If it exceeds `last`, a warning is due."""
        return max(
            (
                each
                for each in self._percentages
                if percentage >= (each - HYSTERESIS if each <= last else each)
            ),
            default=0,
        )

    async def _try_update(self, recipient: LocalRecipient) -> None:
        try:
            await self._update(recipient)
        except errors.EtagMismatchError, errors.AccountNotFoundError:
            pass  # A concurrent delivery has stored the warning, or the account was deleted.
        except errors.MailraftError as error:
            self._failed[recipient.account.account_id] = True
            self._metrics.quota_warnings.labels("failed").inc()
            log.warning("a quota warning could not be stored: %s", error)

    async def _update(self, recipient: LocalRecipient) -> None:
        name = recipient.account.account_id
        mail = self._client.for_incarnation(name, recipient.account.incarnation)
        # The document is read first. A change that follows then fails the write's precondition, so
        # an outdated usage is never compared with a newer warning.
        documents = await mail.get_documents(name, [DOCUMENT], consistency=Consistency.LEASE)
        account = await mail.get_account(name, consistency=Consistency.LEASE)
        document = documents.get(DOCUMENT)
        stored = document.content[:3] if document else b""
        last = int(stored) if stored.isdigit() else 0
        percentage = compute_percentage(account)
        level = self._choose_level(percentage, last)
        etag = document.etag if document else None
        put = PutDocument(DOCUMENT, b"%d" % level, if_etag=etag, if_absent=document is None)
        if level > last:
            warning = _compose(account, percentage, recipient.final_address, self._host)
            await mail.append(
                name,
                [warning],
                documents=[put],
                ignore_quota=self._exceed_quota,
                cause=ChangeCause.DELIVERED,
            )
            self._metrics.quota_warnings.labels("stored").inc()
        elif level < last:
            await mail.write_documents(
                name, [put if level else DeleteDocument(DOCUMENT, if_etag=etag)]
            )
        elif COLLECTION in recipient.account.document_collections:
            self._last_warnings[_get_cache_key(recipient.account)] = last


def _get_cache_key(account: account_pb2.Account) -> tuple[str, str, str]:
    return account.account_id, account.incarnation, account.document_collections[COLLECTION].etag


def compute_percentage(
    account: account_pb2.Account, added_bytes: int = 0, added_messages: int = 0
) -> int:
    """Return how much of the storage quota or the message quota is used, whichever is more."""
    quota, usage = account.quota, account.usage
    return max(
        100 * used // limit if limit else 0
        for used, limit in (
            (usage.bytes + added_bytes, quota.max_bytes),
            (usage.messages + added_messages, quota.max_messages),
        )
    )


def _compose(account: account_pb2.Account, percentage: int, address: str, host: str) -> bytes:
    domain = ascii_domain(MailAddress.parse(address).domain)
    if not (domain.isascii() and domain.replace(".", "").replace("-", "").isalnum()):
        domain = host
    quota, usage = account.quota, account.usage
    lines = [
        f"Date: {formatdate(usegmt=True)}",
        f"From: Postmaster <postmaster@{domain}>",
        f"Subject: Your mailbox is {percentage}% full",
        f"Message-ID: {make_msgid(domain=domain)}",
        "Auto-Submitted: auto-generated",
        "MIME-Version: 1.0",
        "Content-Type: text/plain; charset=us-ascii",
        "",
        f"Your mailbox is {percentage}% full. When it is full, you cannot receive mail.",
        "Please delete messages that you no longer need, and empty the trash.",
        "",
    ]
    if quota.max_bytes:
        lines.append(f"Storage: {usage.bytes / 2**20:,.1f} of {quota.max_bytes / 2**20:,.1f} MiB")
    if quota.max_messages:
        lines.append(f"Messages: {usage.messages:,} of {quota.max_messages:,}")
    return "".join(f"{line}\r\n" for line in lines).encode()

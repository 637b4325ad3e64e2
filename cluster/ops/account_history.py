"""Finds out since when an account has existed, and under which names.

The deletion logs must reach back that far for an answer to be complete. The store describes an
account that exists, and the record of its deletion describes one that does not.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mailraft.client import AsyncClient, Consistency
from mailraft.node.audit import actions
from mailraft.node.audit.lines import parse_time_ms
from mailraft.wire import errors, rename_history, tokens
from mailraft.wire.submissions import RENAMES_DOCUMENT

DeletionRecord = Mapping[str, Any]


class AccountOrigin(NamedTuple):
    """When one account was created and restored, and when its predecessor was deleted, or 0."""

    created_ms: int
    restored_ms: int
    predecessor_deleted_ms: int


@dataclass(frozen=True, slots=True)
class AccountHistory:
    """What is known about the accounts that have had one ID.

    `former_names` maps each earlier name to the time at which it was given up, or to 0 if the
    rename has not finished. `is_deleted` means that an account has had the ID, but none has it now.
    """

    origins: Sequence[AccountOrigin] = ()
    former_names: Mapping[str, int] = field(default_factory=dict)
    is_deleted: bool = False
    cluster_restored_ms: int = 0

    def add_records(self, records: Iterable[DeletionRecord]) -> AccountHistory:
        """Return the history with the deletions, renames and restores that the logs show."""
        origins = list(self.origins)
        former_names = dict(self.former_names)
        restored_ms = self.cluster_restored_ms
        for record in records:
            if record["action"] == actions.RESTORE_CLUSTER:
                restored_ms = max(restored_ms, parse_time_ms(record["time"]))
            elif record["action"] == actions.RENAME:
                name = record["former_name"]
                former_names[name] = max(former_names.get(name, 0), parse_time_ms(record["time"]))
            elif "created" in record:
                origins.append(_parse_origin(record))
        return AccountHistory(origins, former_names, self.is_deleted, restored_ms)

    def find_start_ms(self, since_ms: int) -> int | None:
        """Return the time from which the logs are needed, or None if they need no minimum age.

        That is the case if the period is unlimited, and no account has ever had the ID.
        """
        if not self.origins:
            return since_ms if since_ms or self.is_deleted else None
        first = min(self.origins)
        if first.predecessor_deleted_ms and first.predecessor_deleted_ms >= since_ms:
            return since_ms  # Nothing shows when that predecessor was created.
        return max(since_ms, first.created_ms)

    def find_restore_ms(self, since_ms: int) -> int:
        """Return the time of a restore from another cluster within the period, or 0."""
        times_ms = [each.restored_ms for each in self.origins if each.restored_ms >= since_ms]
        if self.cluster_restored_ms >= (self.find_start_ms(since_ms) or 0):
            times_ms.append(self.cluster_restored_ms)
        return max(times_ms, default=0)


async def read_history(client: AsyncClient, account_id: str) -> AccountHistory:
    """Return what the store knows about an account ID. Raises MailraftError."""
    try:
        account = await client.get_account(account_id, consistency=Consistency.LEASE)
    except errors.AccountNotFoundError as error:
        return AccountHistory(is_deleted=bool(int(error.metadata.get("deleted_time_ms", 0))))
    restore_epoch, _ = tokens.decode_incarnation(account.incarnation)
    origin = AccountOrigin(
        account.created_time_ms,
        actions.compute_restore_time_ms(restore_epoch, account.created_time_ms),
        account.predecessor_deleted_time_ms,
    )
    former_names = {}
    if account.documents:
        found = await client.get_documents(
            account_id, [RENAMES_DOCUMENT], consistency=Consistency.LEASE
        )
        for document in found.values():
            for rename in rename_history.decode(document.content):
                former_names[rename.old_name] = rename.finished_ms
    return AccountHistory([origin], former_names)


def _parse_origin(record: DeletionRecord) -> AccountOrigin:
    names = ("created", "restored", "predecessor_deleted")
    return AccountOrigin(*(parse_time_ms(record[each]) if each in record else 0 for each in names))

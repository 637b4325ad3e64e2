"""Lists the accounts and aliases of a shard for a caller that may see only some of them.

A page examines a limited number of names, so it may end among those that are hidden. Its position
is then the beginning of a slot, because the caller can decode a page token.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import logins, queries
from mailraft.wire import errors, limits
from mailraft.wire.server.account_scope import AccountScope
from mailraft.wire.slots import compute_slot

EXAMINED_NAMES_MAX = 1_000
# A slot is a hash of a name, so the position of a page is rounded to a multiple of this.
_SLOT_STEP: Final = 8
# An account ID may have any characters, so only the length distinguishes a slot from it.
_SLOT_DIGITS: Final = limits.ACCOUNT_ID_MAX_BYTES + 1


class _ScanBudget:
    """Decides at which slot a scan ends."""

    def __init__(self) -> None:
        self.end_slot = 0
        self._examined = 0

    def admits(self, name: str) -> bool:
        """Count the next name of the scan, and return whether it belongs to this page."""
        self._examined += 1
        if self._examined == EXAMINED_NAMES_MAX:
            self.end_slot = (compute_slot(name) // _SLOT_STEP + 1) * _SLOT_STEP
        return not self.end_slot or compute_slot(name) < self.end_slot


def list_accounts(
    view: View, scope: AccountScope, after: str, count: int, slots: range
) -> tuple[list[tuple[str, record_pb2.AccountRecord]], str]:
    """Return the accounts of a scope that follow a position, and the next position or ""."""
    if not scope.is_limited:
        return queries.list_accounts(view, after, count, slots)
    if len(after) == _SLOT_DIGITS:
        if not after.isdecimal():
            raise errors.BadPageTokenError
        first_slot = max(int(after), slots.start)
        slots = range(min(first_slot, slots.stop), slots.stop)
        after = ""
    records: list[tuple[str, record_pb2.AccountRecord]] = []
    budget = _ScanBudget()
    for name, prefix in queries.scan_account_names(view, after, slots):
        if not budget.admits(name):
            return records, str(budget.end_slot).zfill(_SLOT_DIGITS)
        if name not in scope:
            continue
        if len(records) >= count:
            return records, records[-1][0]
        stored = view.get(keys.account_record(prefix))
        if stored is not None:
            records.append((name, record_pb2.AccountRecord.FromString(stored)))
    return records, ""


def list_aliases(
    view: View, scope: AccountScope, after: bytes, count: int, slots: range
) -> Iterator[tuple[bytes, str, record_pb2.AliasRecord | None]]:
    """Yield the key, name and record of each alias of a scope that follows a key.

    If the scan ends among hidden aliases, the last item has only the key at which to continue.
    """
    if not scope.is_limited:
        yield from logins.scan_aliases(view, after, count, slots)
        return
    budget = _ScanBudget()
    end_slot = slots.stop
    for key, name, record in logins.scan_aliases(view, after, None, slots):
        if not budget.admits(name):
            end_slot = budget.end_slot
            break
        if name in scope:
            if not count:
                return
            count -= 1
            yield key, name, record
    yield keys.alias(end_slot), "", None

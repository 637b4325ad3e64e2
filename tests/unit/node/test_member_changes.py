"""A membership change waits for its log entry to be applied, as a command does."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.node.consensus.test_reads import new_replica

from mailraft.node.common.interfaces import ApplyResult, Entry, EntryKind
from mailraft.wire import errors


async def test_a_change_completes_with_the_index_of_its_entry() -> None:
    """A change completes when its entry is applied, and leaves nothing pending."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.on_appended(token, 11, 1)
    assert replica.has_pending
    replica.on_applied(Entry(11, 1, EntryKind.CONFIGURATION), ApplyResult(()))
    assert (await done).index == 11
    assert not replica.has_pending


async def test_a_rejected_change_reports_the_reason() -> None:
    """A change that was not appended fails with JobConflictError and the reason."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.on_change_rejected(token, "another change is under way")
    with pytest.raises(errors.JobConflictError, match="another change is under way"):
        await done


@pytest.mark.parametrize("leads_again", [False, True])
async def test_a_change_whose_entry_is_overwritten_fails(*, leads_again: bool) -> None:
    """The caller gets an error once another entry takes the change's index, under any leader."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.on_appended(token, 11, 1)
    if leads_again:
        token, later = replica.begin_change()
        replica.on_appended(token, 11, 3)
    else:
        replica.on_applied(Entry(11, 2, EntryKind.NOOP), ApplyResult(()))
    with pytest.raises(errors.NoLeaderError):
        await done
    if leads_again:
        replica.on_applied(Entry(11, 3, EntryKind.CONFIGURATION), ApplyResult(()))
        assert (await asyncio.wait_for(later, 1)).index == 11

"""A change of a group's members waits for its entry, as commands do."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.node.consensus.test_reads import new_replica

from mailraft.node.common.interfaces import Applied, Entry, EntryKind
from mailraft.wire import errors


async def test_it_is_done_with_the_index_of_its_entry() -> None:
    """Once that is applied; nothing is open afterwards."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.placed(token, 11, 1)
    assert replica.has_open
    replica.applied(Entry(11, 1, EntryKind.CONFIGURATION), Applied(()))
    assert (await done).index == 11
    assert not replica.has_open


async def test_one_that_is_refused_says_why() -> None:
    """It was appended nowhere."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.change_refused(token, "another change is under way")
    with pytest.raises(errors.JobConflictError, match="another change is under way"):
        await done


@pytest.mark.parametrize("leads_again", [False, True])
async def test_one_that_is_lost_with_its_leader(*, leads_again: bool) -> None:
    """Its caller hears of it once another entry has its place, here or from the next leader."""
    replica = new_replica()
    token, done = replica.begin_change()
    replica.placed(token, 11, 1)
    if leads_again:
        token, later = replica.begin_change()
        replica.placed(token, 11, 3)
    else:
        replica.applied(Entry(11, 2, EntryKind.NOOP), Applied(()))
    with pytest.raises(errors.NoLeaderError):
        await done
    if leads_again:
        replica.applied(Entry(11, 3, EntryKind.CONFIGURATION), Applied(()))
        assert (await asyncio.wait_for(later, 1)).index == 11

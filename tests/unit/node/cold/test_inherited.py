"""Tests of the packs, claims and fences that both sides of a split inherit."""

from __future__ import annotations

from contextlib import suppress

import pytest
from tests.unit.node.cold.split_model import Side, SplitHistory, list_releases

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold import claims, objects
from mailraft.node.cold.fence import FencedError
from mailraft.node.cold.session import ColdStepError
from mailraft.node.mailstore.cold import rows
from mailraft.node.repair.pack_check import PackCheck
from mailraft.objects.s3 import BucketError
from splitting import MIDDLE


@pytest.fixture(autouse=True)
def _use_fake_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims, "LeaderSession", lambda _, replica: replica.session)


async def run_rounds(*sides: Side) -> None:
    """Let shards work for long enough to repack and delete an inherited pack."""
    for side in sides * 6:
        with suppress(BucketError):
            await side.run_round()
            side.repack()


async def create_shard() -> tuple[Side, str]:
    """Return a shard that has a claim, and the name of its only pack."""
    shard = Side()
    pack = shard.move(0, 1)
    await shard.run_round()
    return shard, pack


def split(parent: Side) -> Side:
    """Commit and finish a split, and return the child."""
    child = parent.split(MIDDLE)
    parent.change_split(finish=True)
    return child


@pytest.mark.parametrize("seed", range(4))
async def test_random_splits_lose_no_pack_and_leave_no_garbage(seed: int) -> None:
    """No pack is deleted while a replica of any side needs it, and all others are in the end."""
    await SplitHistory(seed).run()


@pytest.mark.parametrize("is_copied_first", [True, False])
async def test_a_copy_of_the_cluster_is_noticed(is_copied_first: bool) -> None:
    """A copy from before or after a split stops both sides, until it has been detached."""
    parent, pack = await create_shard()
    earlier = Side(parent)
    child = split(parent)
    copies = [earlier] if is_copied_first else [Side(parent), Side(child)]
    await run_rounds(*copies, parent, child)
    assert all(each.is_shared for each in (*copies, parent, child))
    assert pack in parent.objects
    for each in copies:
        each.commit(cold_pb2.ColdCommand(begin_detach={}))
        each.recall(0, 1)
    await run_rounds(*copies)
    assert not any(rows.read_shard(each.view).directory for each in copies)
    assert not list_releases(parent)
    await run_rounds(parent, child)
    assert pack not in parent.objects


async def test_a_forced_recovery_fences_only_its_own_slots() -> None:
    """The lost majority of one side releases nothing, and the other side still deletes."""
    parent, pack = await create_shard()
    child = split(parent)
    survivor = Side(parent)
    survivor.end_history()
    await survivor.run_round(0)
    with pytest.raises(FencedError):
        await objects.delete(parent, [pack], "deleted")
    _, unused = child.register()
    await run_rounds(child)
    assert unused not in child.objects


async def test_a_parent_releases_nothing_until_the_split_has_finished() -> None:
    """A voter of the parent from which the child could be recovered keeps all of its packs."""
    parent, pack = await create_shard()
    parent.recall(0, 1)
    await run_rounds(parent, parent.split(MIDDLE))
    with pytest.raises(ColdStepError, match="until the split"):
        await objects.delete(parent, [pack], "deleted")
    assert pack in parent.objects
    assert not list_releases(parent)


async def test_a_pack_that_a_lost_history_has_released_counts_as_lost() -> None:
    """The scrub then salvages its bodies before the other side deletes it."""
    parent, pack = await create_shard()
    child = split(parent)
    survivor = Side(parent)
    await run_rounds(parent)
    assert pack in parent.objects
    assert await objects.find_unknown_packs(parent) == []
    parent.objects[pack] = bytes(999)
    [lost] = [each async for each in PackCheck(survivor, lambda _: False).iter_lost()]
    assert lost.bodies == survivor.positions[:2]
    assert not [each async for each in PackCheck(child, lambda _: False).iter_lost()]

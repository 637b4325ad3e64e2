"""Rehearses docs/runbooks/wrong-clock.md on a cluster that was created with a future date."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.system.faults.clocks import CLOCK_CACHE_S, JumpingChild, faketime_library
from tests.system.runbooks.conftest import start_site

from mailraft.cluster.local.cluster import LocalOptions

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(300)]


class FutureChild(JumpingChild):
    """A process that starts ten days ahead."""

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        self.jump(10 * 86_400)


@pytest.mark.skipif(faketime_library() is None, reason="libfaketime is not installed")
async def test_runbook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The alarm names the command, after which the mail shards and the meta group accept writes."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", FutureChild)
    async with start_site(tmp_path, LocalOptions(nodes=3, shards=2)) as site:
        assert "REQUEST_ID_TOO_OLD" in await site.mailraft("account", "create", "ann", expect=1)
        await site.wait_for_alarm("client-clock-off")
        assert "correct the clocks first" in await site.mailraft("clock", "rewind", expect=2)
        for child in site.cluster.children():
            assert isinstance(child, JumpingChild)
            child.jump(0)
        await asyncio.sleep(5 * CLOCK_CACHE_S)  # The nodes compare their clocks again.
        await site.wait_for_alarm("shard-clock-ahead")
        expect = {"mailraft alarm list": None}
        steps = [step async for step in site.rehearsal().run("wrong-clock", expect=expect)]
        assert "mailraft clock rewind" in steps[0].output
        assert "rewound shards=3" in steps[1].output
        await site.mailraft("account", "create", "ann")
        await site.mailraft("settings", "set", "concurrent_moves=3")

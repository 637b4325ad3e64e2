"""Tests that flip a bit in each type of file on one of three nodes.

The corruption must be detected and repaired in place, without a restart or a rebuild. The node must
never serve corrupt data, and no acknowledged write may be lost.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.system.faults.damage import (
    ACCOUNTS,
    EXIT_TIMEOUT_S,
    MailWorkload,
    SmallMemoryChild,
    SupervisedNode,
    flip_bit,
)
from tests.system.faults.rows import add_row

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common.interfaces import MAP_FILE

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

VICTIM, SHARDS, MESSAGES = 3, 2, 100
REPAIRED = re.compile(
    "restored from its parity|been corrected|been written again|saved from memory|been erased"
)
# The write-ahead log must grow to this size, so that it extends well beyond its last watermark.
LOG, LOG_BYTES = "write-ahead log", 128 * 1024


@dataclass(frozen=True, slots=True)
class FileCase:
    """A file type to corrupt, and whether the node is running when the bit flips."""

    name: str
    pattern: str
    running: bool
    at: float = 0.5

    def __str__(self) -> str:
        return f"{self.pattern.removeprefix('db/')}-{'running' if self.running else 'down'}"


DATA_FILES = (
    FileCase("table (SST)", "db/*.sst", running=True),
    FileCase("blob file", "db/*.blob", running=True),
    FileCase(LOG, "db/*.log", running=True),
    FileCase("MANIFEST", "db/MANIFEST-*", running=True),
    FileCase("CURRENT", "db/CURRENT", running=True),
    FileCase(LOG, "db/*.log", running=False, at=0.2),
    FileCase("MANIFEST", "db/MANIFEST-*", running=False),
    FileCase("CURRENT", "db/CURRENT", running=False, at=0.9),
)
# No data is served from these files, so the node logs the corruption and keeps running.
LOGGED_ONLY = ("OPTIONS-*", "IDENTITY", "rocksdict-config.json")


@pytest.fixture
async def flipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes with small memtables."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", SmallMemoryChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as running:
        await running.wait_ready()
        yield running


@pytest.mark.parametrize("kind", DATA_FILES, ids=str)
async def test_corrupt_data_file_is_repaired_in_place(
    flipped: LocalCluster, kind: FileCase
) -> None:
    """A node detects a corrupt data file in a scrub or at startup and repairs it."""
    victim, mail = SupervisedNode(flipped, VICTIM), MailWorkload(flipped, VICTIM)
    async with flipped.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, MESSAGES)
        await victim.stop()  # A clean shutdown flushes the data to SST and blob files.
        flipped.start(VICTIM)
        await flipped.wait_ready()
        async with mail.running():
            await corrupt_and_repair(victim, mail, kind)
            # A repair can be over before the reader has connected to the victim again.
            served = mail.served_by_victim
            await victim.wait_until(
                lambda: mail.served_by_victim > served, "the victim served no read", EXIT_TIMEOUT_S
            )
        await mail.assert_all_stored(client, VICTIM)
    assert not mail.wrong
    assert not victim.led_while_fetching
    assert mail.served_by_victim > 0, "inconclusive: the victim served no reads"


async def corrupt_and_repair(victim: SupervisedNode, mail: MailWorkload, kind: FileCase) -> None:
    """Flip a bit, wait for detection and repair, and add a summary row."""
    log = victim.log_position()
    if kind.running:
        await victim.wait_for_stable_file(kind.pattern)
        async with victim.supervised():
            await victim.scrub()
            assert await victim.count_errors() == 0, "the scrub reported corruption in intact files"
            path = await victim.wait_for_stable_file(kind.pattern)  # A scrub replaces the log.
            flip_bit(path, kind.at)
            started_s = time.monotonic()
            await victim.scrub()
            repaired_s = time.monotonic() - started_s
        detected_by = "scrub"
    else:
        if kind.name == LOG:
            await victim.wait_until(
                lambda: victim.largest(kind.pattern)[1] > LOG_BYTES, LOG, EXIT_TIMEOUT_S
            )
        victim.cluster.kill(victim.node)  # A clean shutdown would leave an empty log.
        flip_bit(victim.largest(kind.pattern)[0], kind.at)
        started_s = time.monotonic()
        victim.cluster.start(victim.node)
        async with victim.supervised():
            await victim.cluster.wait_ready()
        repaired_s = time.monotonic() - started_s
        detected_by = "start"
    assert REPAIRED.search(victim.log_since(log))
    assert "has lost writes" not in victim.log_since(log)
    assert not victim.exit_count
    assert not victim.has_quarantined_data()
    await victim.cluster.wait_ready()
    kept = len(mail.acknowledged)
    await victim.wait_until(
        lambda: len(mail.acknowledged) > kept, "no message was accepted", EXIT_TIMEOUT_S
    )
    add_row(
        f"bit flip: {kind.name}", f"found by {detected_by}; repaired in {repaired_s:.1f} s; 0 lost"
    )


async def test_corrupt_auxiliary_file_needs_no_rebuild(flipped: LocalCluster) -> None:
    """Corruption in a file that holds no mail data does not cause a rebuild.

    Corrupt RocksDB metadata files are only logged. The copy of the cluster map is rewritten, or
    ignored at startup. If one watermark slot is corrupt, the node uses the other.
    """
    victim, mail = SupervisedNode(flipped, VICTIM), MailWorkload(flipped, VICTIM)
    async with flipped.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, 40)
        async with mail.running(), victim.supervised():
            for name in LOGGED_ONLY:
                path = await victim.wait_for_stable_file(f"db/{name}")
                await victim.scrub()
                log = victim.log_position()
                flip_bit(path)
                await victim.scrub()
                assert "The file is not needed" in victim.log_since(log)
                add_row(f"bit flip: {name}", "found by scrub; harmless: nothing reads it")

            path = await victim.wait_for_stable_file(MAP_FILE)
            await victim.scrub()
            flip_bit(path)
            started_s = time.monotonic()
            await victim.scrub()
            mapfile.load(path, sealed=True)
            repaired_s = time.monotonic() - started_s
            add_row("bit flip: cluster map copy", f"found by scrub; repaired in {repaired_s:.1f} s")
        assert not victim.exit_count

        await victim.stop()
        flip_bit(path)
        flip_bit(victim.directory / "watermark", at=0.0)  # This is the first of its two slots.
        log = victim.log_position()
        flipped.start(VICTIM)
        await flipped.wait_ready()
        assert "is damaged and is ignored" in victim.log_since(log)
        mapfile.load(path, sealed=True)
        assert not victim.has_quarantined_data()
        await mail.assert_all_stored(client, VICTIM)
        add_row("bit flip: cluster map copy, watermark", "found and repaired at startup")
    assert not mail.wrong


async def test_healthy_nodes_pass_scrubs_under_load(tmp_path: Path) -> None:
    """A write-ahead log that grows while the scrub reads it does not count as damaged."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as cluster:
        await cluster.wait_ready()
        victim, mail = SupervisedNode(cluster, VICTIM), MailWorkload(cluster, VICTIM)
        async with cluster.client() as client, victim.checks() as checks:
            for account in ACCOUNTS:
                await client.create_account(account)
            writing = asyncio.gather(*(mail.deliver(client, 400) for _ in range(16)))
            while not writing.done():
                await victim.scrub()
            await writing
            states = await checks.fetch_scrub_states()
        assert [each.scrub.errors for each in states] == [0, 0, 0]

"""Tests that flip a bit in each type of file on one of three nodes.

The corruption must be detected and repaired from the peers. The node must never serve corrupt data
or lead a shard that it has not recovered, and no acknowledged write may be lost. A supervisor
restarts the node when it exits, as systemd does.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.system.faults.damage import (
    ACCOUNTS,
    ENDS_S,
    REPAIRED_S,
    Mail,
    SmallMemoryChild,
    Watched,
    flip,
)
from tests.system.faults.rows import note

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common.interfaces import MAP_FILE

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

VICTIM, SHARDS, MESSAGES = 3, 2, 100
REPAIRED = "has been restored from its peers"
# The write-ahead log must grow to this size, so that it extends well beyond its last watermark.
LOG, LOG_BYTES = "write-ahead log", 128 * 1024


@dataclass(frozen=True, slots=True)
class Kind:
    """A file type to corrupt, and whether the node is running when the bit flips."""

    name: str
    pattern: str
    running: bool
    at: float = 0.5

    def __str__(self) -> str:
        return f"{self.pattern.removeprefix('db/')}-{'running' if self.running else 'down'}"


REBUILT = (
    Kind("table (SST)", "db/*.sst", running=True),
    Kind("blob file", "db/*.blob", running=True),
    Kind(LOG, "db/*.log", running=True),
    Kind("MANIFEST", "db/MANIFEST-*", running=True),
    Kind("CURRENT", "db/CURRENT", running=True),
    Kind(LOG, "db/*.log", running=False, at=0.2),
    Kind("MANIFEST", "db/MANIFEST-*", running=False),
    Kind("CURRENT", "db/CURRENT", running=False, at=0.9),
)
# No data is served from these files, so the node logs the corruption and keeps running.
TOLD = ("OPTIONS-*", "IDENTITY", "rocksdict-config.json")


@pytest.fixture
async def flipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes with small memtables."""
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.Child", SmallMemoryChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as running:
        await running.wait_ready()
        yield running


@pytest.mark.parametrize("kind", REBUILT, ids=str)
async def test_corrupt_data_file_is_repaired_from_peers(flipped: LocalCluster, kind: Kind) -> None:
    """A node detects a corrupt data file in a scrub or at startup and recovers from its peers."""
    watched, mail = Watched(flipped, VICTIM), Mail(flipped, VICTIM)
    async with flipped.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, MESSAGES)
        await watched.stop()  # A clean shutdown flushes the data to SST and blob files.
        flipped.start(VICTIM)
        await flipped.wait_ready()
        async with mail.going_on():
            await damaged(watched, mail, kind)
        await mail.all_there(client, VICTIM)
    assert not mail.wrong
    assert not watched.led_while_fetching
    assert mail.served_by_victim > 0, "inconclusive: the victim served no reads"


async def damaged(watched: Watched, mail: Mail, kind: Kind) -> None:
    """Flip a bit, wait for detection and repair, and add a summary row."""
    ended, kept = watched.ended, len(mail.kept)
    log = watched.log_position()
    if kind.running:
        path = await watched.settled(kind.pattern)
        async with watched.supervised():
            await watched.scrubbed()
            assert watched.ended == ended, "the scrub reported corruption in intact files"
            flip(path, kind.at)
            began_s = time.monotonic()
            await watched.scrubbed()
            repaired_s = time.monotonic() - began_s
        assert watched.ended == ended + 1
        by = "scrub"
    else:
        if kind.name == LOG:
            await watched.until(lambda: watched.largest(kind.pattern)[1] > LOG_BYTES, LOG, ENDS_S)
        watched.cluster.kill(watched.node)  # A clean shutdown would leave an empty log.
        flip(watched.largest(kind.pattern)[0], kind.at)
        began_s = time.monotonic()
        watched.cluster.start(watched.node)
        async with watched.supervised():
            await watched.until(watched.keeps, "the store was not quarantined", ENDS_S)
            await watched.until(
                lambda: REPAIRED in watched.log_since(log), "the store was not repaired", REPAIRED_S
            )
        repaired_s = time.monotonic() - began_s
        assert watched.ended == ended
        by = "start"
    assert REPAIRED in watched.log_since(log)
    assert not watched.keeps()
    await watched.cluster.wait_ready()
    assert len(mail.kept) > kept, "no message was accepted during the repair"
    note(f"bit flip: {kind.name}", f"found by {by}; repaired in {repaired_s:.1f} s; 0 lost")


async def test_corrupt_auxiliary_file_needs_no_rebuild(flipped: LocalCluster) -> None:
    """Corruption in a file that holds no mail data does not cause a rebuild.

    Corrupt RocksDB metadata files are only logged. The copy of the cluster map is rewritten, or
    ignored at startup. If one watermark slot is corrupt, the node uses the other.
    """
    watched, mail = Watched(flipped, VICTIM), Mail(flipped, VICTIM)
    async with flipped.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        await mail.deliver(client, 40)
        async with mail.going_on(), watched.supervised():
            for name in TOLD:
                path = await watched.settled(f"db/{name}")
                await watched.scrubbed()
                log = watched.log_position()
                flip(path)
                await watched.scrubbed()
                assert "The file is never read" in watched.log_since(log)
                note(f"bit flip: {name}", "found by scrub; harmless: nothing reads it")

            path = await watched.settled(MAP_FILE)
            await watched.scrubbed()
            flip(path)
            began_s = time.monotonic()
            await watched.scrubbed()
            mapfile.load(path, sealed=True)
            repaired_s = time.monotonic() - began_s
            note("bit flip: cluster map copy", f"found by scrub; repaired in {repaired_s:.1f} s")
        assert not watched.ended

        await watched.stop()
        flip(path)
        flip(watched.folder / "watermark", at=0.0)  # This is the first of its two slots.
        log = watched.log_position()
        flipped.start(VICTIM)
        await flipped.wait_ready()
        assert "is damaged and is ignored" in watched.log_since(log)
        mapfile.load(path, sealed=True)
        assert not watched.keeps()
        await mail.all_there(client, VICTIM)
        note("bit flip: cluster map copy, watermark", "found and repaired at startup")
    assert not mail.wrong

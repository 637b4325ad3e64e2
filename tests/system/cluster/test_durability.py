"""Tests that use strace to show that a majority syncs a write before it is acknowledged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mailraft.client import Ack, AsyncClient
from mailraft.cluster.local.cluster import LocalCluster
from syncs import CannotTraceError, FileSync, SyncTrace, find_synced_nodes, parse

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(120)]

DELIVERIES = 3
MAJORITY = 2  # The cluster has three nodes.
# After this long without a sync, any new sync must belong to the next delivery.
QUIET_S = 1.0
QUIET_DEADLINE_S = 30.0
# Without a disk delay, most syncs would finish before even a premature response arrives.
DELAY_MS = 200


@pytest.fixture
def trace(cluster: LocalCluster, tmp_path: Path) -> Iterator[SyncTrace]:
    """Attach strace to all nodes and delay their syncs. Skip the test if tracing is impossible."""
    running = [child for child in cluster.children() if child.name != "router"]
    try:
        pids = [child.pid for child in running]
        with SyncTrace(pids, tmp_path / "trace", delay_ms=DELAY_MS) as attached:
            yield attached
    except CannotTraceError as error:
        pytest.skip(str(error))


async def wait_until_idle(trace: SyncTrace) -> None:
    """Wait until the nodes have stopped issuing syncs."""
    until_s = time.monotonic() + QUIET_DEADLINE_S
    before = -1
    while trace.size_bytes != before:
        assert time.monotonic() < until_s, "the idle cluster keeps syncing"
        before = trace.size_bytes
        await asyncio.sleep(QUIET_S)


@pytest.mark.slow
async def test_a_delivery_is_synced_before_it_is_acknowledged(
    cluster: LocalCluster, client: AsyncClient, trace: SyncTrace
) -> None:
    """A majority syncs the write-ahead log between a QUORUM delivery and its response.

    The cluster is otherwise idle, so no other write can cause the syncs.
    """
    directories = {node: cluster.data_folder(node).resolve() / "db" for node in cluster.nodes}
    await client.create_account("alice")
    for number in range(DELIVERIES):
        await wait_until_idle(trace)
        sent_s = time.time()
        await client.deliver(b"Subject: %d\n\nbody\n" % number, to=["alice"], ack=Ack.QUORUM)
        replied_s = time.time()
        await wait_until_idle(trace)  # strace must flush its output first.
        synced = find_synced_nodes(trace.syncs(), directories, sent_s, replied_s)
        assert len(synced) >= MAJORITY, f"synced by {synced or 'nobody'} before the reply"


# ---- tests of the trace parser -------------------------------------------------------------------

# In every transcript below, the request is sent at 100.0 and the response arrives at 101.0.
SENT_S, REPLIED_S = 100.0, 101.0
DIRECTORIES = {node: Path(f"/c/n{node}/data/db") for node in (1, 2, 3)}

COMPLETE = """\
11 100.100000 fdatasync(9</c/n1/data/db/000004.log>) = 0 <0.000500>
22 100.200000 fsync(7</c/n2/data/db/000012.log>)     = 0 <0.000500>
"""
INTERLEAVED = """\
11 100.100000 fdatasync(9</c/n1/data/db/000004.log> <unfinished ...>
22 100.100100 fdatasync(9</c/n2/data/db/000004.log> <unfinished ...>
33 100.100200 fdatasync(8</c/n3/data/watermark>) = 0 <0.000200>
22 100.400000 <... fdatasync resumed>)  = 0 (DELAYED) <0.299900>
11 100.500000 <... fdatasync resumed>)  = 0 <0.400000>
"""
NOISE = """\
strace: Process 11 attached with 12 threads
[pid    11] 100.100000 fdatasync(9</c/n1/data/db/000004.log>) = 0 <0.000500>
12 100.200000 --- SIGCHLD {si_signo=SIGCHLD, si_code=CLD_EXITED, si_pid=13, si_uid=0} ---
13 100.300000 +++ exited with 0 +++
22 100.400000 fdatasync(9</c/n2/data/db/000004.log>) = 0 <0.000500>
"""
LATE_END = """\
11 100.100000 fdatasync(9</c/n1/data/db/000004.log> <unfinished ...>
22 100.200000 fdatasync(9</c/n9/data/db/000004.log>) = 0 <0.000500>
11 101.100000 <... fdatasync resumed>) = 0 <1.000000>
"""
FOREIGN_END = """\
11 100.100000 fdatasync(9</c/n1/data/db/000004.log> <unfinished ...>
22 100.200000 <... fdatasync resumed>) = 0 <0.100000>
"""


@pytest.mark.parametrize("transcript", [COMPLETE, INTERLEAVED, NOISE])
def test_syncs_in_time_are_found(transcript: str) -> None:
    """Syncs are found in complete lines, in interleaved threads and among unrelated output."""
    assert find_synced_nodes(parse(transcript), DIRECTORIES, SENT_S, REPLIED_S) == {1, 2}


def test_a_sync_that_was_interrupted_ends_where_it_was_resumed() -> None:
    """An unfinished system call is paired with the resumed line of the same thread."""
    first, second, third = parse(INTERLEAVED)
    assert first == FileSync(Path("/c/n3/data/watermark"), 100.1002, 100.1002 + 0.0002)
    assert second == FileSync(Path("/c/n2/data/db/000004.log"), 100.1001, 100.4)
    assert third == FileSync(Path("/c/n1/data/db/000004.log"), 100.1, 100.5)


@pytest.mark.parametrize(
    ("description", "transcript"),
    [
        ("resumed after the reply", LATE_END),
        ("resumed by another thread", FOREIGN_END),
        ("nothing was synced", ""),
        ("early", "11 99.999999 fdatasync(9</c/n1/data/db/000004.log>) = 0 <0.500000>"),
        ("late", "11 100.900000 fdatasync(9</c/n1/data/db/000004.log>) = 0 <0.100001>"),
        ("after the reply", "11 101.000001 fdatasync(9</c/n1/data/db/000004.log>) = 0 <0.000001>"),
        ("failed", "11 100.1 fdatasync(9</c/n1/data/db/000004.log>) = -1 EIO (I/O error) <0.1>"),
        ("killed during the call", "11 100.100000 fdatasync(9</c/n1/data/db/000004.log>) = ?"),
        ("a table", "11 100.100000 fdatasync(9</c/n1/data/db/000004.sst>) = 0 <0.000500>"),
        ("the RocksDB info log", "11 100.100000 fdatasync(9</c/n1/data/db/LOG>) = 0 <0.000500>"),
        ("the watermark", "11 100.100000 fdatasync(9</c/n1/data/watermark>) = 0 <0.000500>"),
        ("a directory", "11 100.100000 fsync(9</c/n1/data/db>) = 0 <0.000500>"),
        ("another cluster", "11 100.100000 fsync(9</d/n1/data/db/000004.log>) = 0 <0.000500>"),
        ("never ended", "11 100.1 fdatasync(9</c/n1/data/db/000004.log> <unfinished ...>"),
        ("start not traced", "11 100.200000 <... fdatasync resumed>) = 0 <0.000900>"),
    ],
)
def test_other_calls_do_not_count_as_log_syncs(description: str, transcript: str) -> None:
    """Only a successful log sync between the request and the response counts."""
    synced = find_synced_nodes(parse(transcript), DIRECTORIES, SENT_S, REPLIED_S)
    assert synced == set(), description

"""A slow disk causes no election while the cluster is reorganized."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from pathlib import Path
from random import Random

import pytest
from tests.system.faults.load import Load
from tests.system.faults.test_moves import connect_operator, holders, wait_until

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2, job_pb2

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler"),
]

DELAY_MS = 100
SETTLE_S = 5.0
LARGE_MESSAGES = 32
# RocksDB logs this if a compaction has written blob files, which only garbage collection does.
RELOCATION = re.compile(r'"compaction_finished".*"num_blob_output_files": [1-9]')
# Garbage collection changes an option, which syncs these three files.
OPTION_CHANGE = re.compile(r"gil .*/db(/MANIFEST-\d+|/OPTIONS-\d+\.dbtmp)?")
JOB_DEADLINE_S = 240.0  # A split waits for a minute before it deletes the moved accounts.


def preload_slow_syncs(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Load slow_syncs.c into new processes, and return the log whose creation activates it."""
    library = directory / "slow_syncs.so"
    source = Path(__file__).with_name("slow_syncs.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    log = directory / "syncs.log"
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("SLOW_SYNCS_LOG", str(log))
    monkeypatch.setenv("SLOW_SYNCS_MS", str(DELAY_MS))
    return log


def count_logged(cluster: LocalCluster, text: str) -> int:
    """Return how often the logs of the nodes contain a text."""
    return sum(each.read_text().count(text) for each in cluster.logs_folder.glob("n*.log"))


async def count_elections(cluster: LocalCluster) -> int:
    """Return the terms of all shards, without each first one and those of planned transfers."""
    await asyncio.sleep(SETTLE_S)  # A transfer is logged at another time than its term begins.
    await cluster.wait_ready()
    terms = sum(each.term - 1 for shard, each in (await cluster.hints()).items() if shard)
    transfers = count_logged(cluster, "action completed: transfer the leadership of shard")
    meta_transfers = count_logged(cluster, "action completed: transfer the leadership of shard 0 ")
    return terms - transfers + meta_transfers


async def finish(operator: AdminClient, job: job_pb2.Job) -> None:
    """Wait until a job has succeeded."""
    ended = await operator.wait_for_job(job.id, deadline_s=JOB_DEADLINE_S)
    assert ended.state == job_pb2.JOB_STATE_SUCCEEDED, ended


async def reorganize(cluster: LocalCluster, operator: AdminClient) -> None:
    """Change settings, split the shard, and move its child, which requires a snapshot."""
    for timeout_ms in (2_000, 0):
        settings = admin_pb2.Settings(election_timeout_ms=timeout_ms)
        await operator.change_settings(settings, ["election_timeout_ms"])
    await finish(operator, await operator.split(1))
    _, child = (await operator.newest_map()).shards
    source = holders(child)[0]
    await finish(operator, await operator.move(child.id, source))
    assert count_logged(cluster, f"the snapshot of shard {child.id} ")


async def deliver_large_mail(cluster: LocalCluster) -> None:
    """Fill blob files, so that a snapshot takes several flushes and leaves garbage behind."""
    async with cluster.client(deadline_s=JOB_DEADLINE_S) as mail:
        for number in range(LARGE_MESSAGES):
            account = f"large-{number}"
            await mail.create_account(account)
            await mail.deliver(b"\r\n" + Random(number).randbytes(500_000), to=[account])


async def test_slow_syncs_cause_no_election(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the changes of RocksDB's options stop a process, and no shard has an election."""
    log = preload_slow_syncs(tmp_path, monkeypatch)
    options = LocalOptions(nodes=4, shards=1, imap_port=0, lmtp_port=0)

    async def has_collected_garbage() -> bool:
        logs = (tmp_path / "cluster").glob("**/db/LOG")
        return any(RELOCATION.search(each.read_text()) for each in logs)

    async with LocalCluster(tmp_path / "cluster", options) as cluster:
        await cluster.wait_ready()
        await deliver_large_mail(cluster)
        async with connect_operator(cluster) as operator, Load(cluster, workers=4) as load:
            await load.wait_for_more(200)
            expected = await count_elections(cluster)
            expected += (await cluster.hints())[1].term  # A child continues its parent's terms.
            log.touch()
            await reorganize(cluster, operator)
            await wait_until(has_collected_garbage)
            elections = await count_elections(cluster)
            syncs = log.read_text().splitlines()
            log.unlink()
    assert any("cluster-map" in each for each in syncs)
    blocking = [each for each in syncs if not each.startswith("background")]
    assert [each for each in blocking if not OPTION_CHANGE.fullmatch(each)] == []
    # Each node may have begun one more change, which syncs the manifest first.
    changes = sum("/OPTIONS-" in each for each in blocking)
    assert len(blocking) <= 3 * changes + options.nodes
    assert elections == expected

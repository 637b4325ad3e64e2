"""Move mail to SeaweedFS while the nodes and the bucket are killed, and measure the result.

Two full nodes and a witness store the given amount of mail, and move all of it. The benchmark fails
if a message is not read back identical, if the bucket reveals plaintext, or if new mail needs the
bucket. A second, smaller run measures the disk space for mail without attachments. The temporary
directory needs up to four times the amount of mail.
"""

from __future__ import annotations

import argparse
import asyncio
import mmap
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.seaweedfs import BUCKET, SeaweedFs, find_weed, run_seaweedfs
from tests.system.cold import control
from tests.system.witness.layout import wait_until_replicated

from bench import figures
from bench.cold import disk, mail, reads
from bench.cold.mail import MailMix, StoredMessage
from bench.cold.progress import report
from bench.cold.results import MixedResult, StorageResult, format_results
from mailraft.client import AsyncClient, errors
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

MB = 1_000_000
MEGABYTES, QUICK_MEGABYTES = 5_000, 40
RECORDED_MEGABYTES = 1_000  # In a smaller store, the logs would distort the disk usage.
TEXT_BYTES = 15 * MB  # The run without attachments stores the corpus about once.
MIXED_OPTIONS = LocalOptions(nodes=2, witnesses=1, shards=8, imap_port=0)
TEXT_OPTIONS = LocalOptions(nodes=1, shards=1)
CLIENT_DEADLINE_S, MOVE_DEADLINE_S = 120.0, 1_800.0
DOWNTIME_S = 3.0
# Each of these is killed when a further equal share of the bodies has moved. 0 is the bucket.
VICTIMS = (1, 0, 2, 3, 0)
# The size of packs is the default. An abandoned pack is deleted before the bucket is measured.
MOVE_AT_ONCE = {
    "cold_after_ms": control.SECOND_MS,
    "cold_pack_wait_ms": 5 * control.SECOND_MS,
    "cold_grace_ms": 10 * control.SECOND_MS,
}
PLAINTEXTS = (mail.MARKER, b"Received: by bench", b"account-1")


@asynccontextmanager
async def _start_cluster(directory: Path, options: LocalOptions) -> AsyncIterator[LocalCluster]:
    options = replace(options, cold_url=f"s3://{BUCKET}/{directory.name}")
    async with LocalCluster(directory, options) as cluster:
        await wait_until_replicated(cluster)
        yield cluster


async def _move(
    cluster: LocalCluster, server: SeaweedFs, bodies: int, victims: Sequence[int]
) -> tuple[Counter[str], int]:
    """Move all bodies. Return the requests, and how many kills came before the end of the move."""
    requests, kills = Counter[str](), 0
    requests.subtract(await server.count_requests())
    await control.change_settings(cluster, **MOVE_AT_ONCE)
    for number, victim in enumerate(victims, 1):
        target = bodies * number // (len(victims) + 1)
        totals = await control.wait_for_totals(
            cluster, lambda each, target=target: each["cold_bodies"] >= target, MOVE_DEADLINE_S
        )
        kills += totals["cold_bodies"] < bodies
        name = f"node {victim}" if victim else "the bucket"
        report(f"moved {totals['cold_bodies']:,} of {bodies:,} bodies; killing {name}")
        if victim:
            cluster.kill(victim)
            await asyncio.sleep(DOWNTIME_S)
            cluster.start(victim)
            await wait_until_replicated(cluster)
        else:
            requests.update(await server.count_requests())
            server.kill()
            await asyncio.sleep(DOWNTIME_S)
            await asyncio.to_thread(server.start)
    await control.wait_for_totals(
        cluster, lambda each: each["cold_bodies"] == bodies, MOVE_DEADLINE_S
    )
    requests.update(await server.count_requests())
    await control.change_settings(cluster, cold_after_ms=control.DAY_MS)
    return +requests, kills


async def _measure_storage(
    cluster: LocalCluster,
    server: SeaweedFs,
    messages: Sequence[StoredMessage],
    victims: Sequence[int] = (),
) -> StorageResult:
    """Measure the disks before and after all mail is moved."""
    report("waiting for the search index")
    await disk.wait_for_index(cluster)
    hot = await disk.measure(cluster)
    sizes = [each.size_bytes for each in messages]
    start_s = time.monotonic()
    requests, kills = await _move(cluster, server, control.count_bodies(sizes), victims)
    move_s = time.monotonic() - start_s
    report("all bodies are cold; waiting until their disk space is free")
    await disk.wait_until_reclaimed(cluster, hot.body_bytes)
    cold = await disk.measure(cluster)
    bucket_bytes = sum(size for _, size in server.open(cluster.folder.name).list(""))
    return StorageResult(len(sizes), sum(sizes), hot, cold, bucket_bytes, requests, kills, move_s)


def _require_marker_on_disk(cluster: LocalCluster) -> None:
    """Check that the search for plaintext in the bucket would find an unencrypted body."""
    for path in cluster.data_folder(1).rglob("*"):
        # A compaction may delete a file, and an empty file cannot be mapped.
        with (
            suppress(OSError, ValueError),
            path.open("rb") as file,
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
        ):
            if content.find(mail.MARKER) >= 0:
                return
    raise AssertionError("the marker is not visible even in the unencrypted files of a node")


def _require_no_plaintext(server: SeaweedFs, prefix: str) -> None:
    for content in control.read_objects(server.open(prefix)):
        if found := [each for each in PLAINTEXTS if each in content]:
            raise AssertionError(f"the bucket contains {found}")


async def _measure_mixed(directory: Path, server: SeaweedFs, size_bytes: int) -> MixedResult:
    mix = MailMix(has_attachments=True)
    async with (
        _start_cluster(directory, MIXED_OPTIONS) as cluster,
        cluster.client(deadline_s=CLIENT_DEADLINE_S) as client,
    ):
        messages = await mail.fill(client, mix, size_bytes)
        await asyncio.to_thread(_require_marker_on_disk, cluster)
        storage = await _measure_storage(cluster, server, messages, VICTIMS)
        report("killing the bucket, and delivering new mail")
        await reads.create_logins(client)
        await reads.check_outage(cluster, client, mix, server, messages[0])
        await _wait_until_readable(client, mix, messages[0])
        report("timing FETCH commands")
        fetches = await reads.measure_fetches(cluster, client, mix, server, messages)
        report("reading all messages back")
        before = await server.count_requests()
        await mail.verify_all(client, mix, messages)
        read_requests = await server.count_requests() - before
    report("searching the bucket for plaintext")
    await asyncio.to_thread(_require_no_plaintext, server, directory.name)
    return MixedResult(storage, fetches, read_requests)


async def _wait_until_readable(client: AsyncClient, mix: MailMix, message: StoredMessage) -> None:
    """Wait until the nodes send requests to the bucket again after an outage."""
    async with asyncio.timeout(CLIENT_DEADLINE_S):
        while True:
            with suppress(errors.ColdStorageUnavailableError):
                return await mail.verify(client, mix, message)
            await asyncio.sleep(control.POLL_INTERVAL_S)


async def _measure_text(directory: Path, server: SeaweedFs) -> StorageResult:
    mix = MailMix(has_attachments=False)
    async with (
        _start_cluster(directory, TEXT_OPTIONS) as cluster,
        cluster.client(deadline_s=CLIENT_DEADLINE_S) as client,
    ):
        # Each account gets about as many messages as in the main run.
        messages = await mail.fill(client, mix, TEXT_BYTES, mail.ACCOUNTS[:10])
        storage = await _measure_storage(cluster, server, messages)
        await mail.verify_all(client, mix, messages)
    return storage


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark, print its report, and record it after a full run."""
    parser = argparse.ArgumentParser(prog="bench cold", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES, help="the amount of mail")
    parser.add_argument("--quick", dest="megabytes", action="store_const", const=QUICK_MEGABYTES)
    megabytes = parser.parse_args(arguments).megabytes
    if megabytes < QUICK_MEGABYTES:
        parser.error(f"--megabytes must be at least {QUICK_MEGABYTES}")
    if find_weed() is None:
        parser.error("SeaweedFS is not installed: put weed on PATH, or set WEED")
    with (
        tempfile.TemporaryDirectory(prefix="mailraft-bench-") as name,
        pytest.MonkeyPatch.context() as environment,
        run_seaweedfs(Path(name, "weed"), environment) as server,
    ):
        mixed = asyncio.run(_measure_mixed(Path(name, "mixed"), server, megabytes * MB))
        report("starting the run without attachments")
        text = asyncio.run(_measure_text(Path(name, "text"), server))
    command = f"make bench NAME=cold MEGABYTES={megabytes}"
    lines = [figures.format_provenance(command), *format_results(mixed, text)]
    print(*lines, sep="\n")
    if megabytes >= RECORDED_MEGABYTES:
        figures.write("cold", lines)
    return 0

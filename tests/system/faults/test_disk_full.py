"""Fault tests with full disks. Each node has its own small in-memory file system."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.system.faults.rows import add_row

from mailraft.client import AsyncClient, Consistency
from mailraft.client.options import ReadArgs
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common.interfaces import replica_id
from mailraft.wire import errors

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

DISK_MIB, MEMTABLES_MIB, SHARDS = 60, 4, 2
# The reserve must cover the writes between two disk checks, including a memtable flush.
RESERVE_RATIO = 0.2
RESERVE_BYTES = int(DISK_MIB * 1024**2 * RESERVE_RATIO)
MESSAGE_CAPACITY_BYTES = 2 * RESERVE_BYTES
ACCOUNTS = tuple(f"account-{number}" for number in range(4))
MESSAGE_BYTES, SMALL_BYTES, PAUSE_S = 128 * 1024, 1024, 0.1
MESSAGES_MAX = 400  # This is more than the disks can hold.
TRANSFER_TIMEOUT_S, RESUME_TIMEOUT_S, EXIT_TIMEOUT_S = 60.0, 60.0, 60.0
BALLAST = "ballast"
# The bytes of the acknowledged messages, keyed by account and message ID.
AcknowledgedMessages = dict[tuple[str, str], bytes]


class SmallDiskChild(ChildProcess):
    """A child process whose data directory is a small tmpfs in a private mount namespace."""

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        self.data = log_path.parents[1] / name / "data"
        if name != "router":
            steps = (
                'mkdir -p "$0" "$0.kept"',
                f'mount -t tmpfs -o size={DISK_MIB}m disk "$0"',
                'cp -a "$0.kept/." "$0"',
                'exec "$@"',
            )
            memtables = f"MAILRAFT_MEMTABLE_BYTES={MEMTABLES_MIB * 1024**2}"
            reserve = f"MAILRAFT_DISK_RESERVE_RATIO={RESERVE_RATIO}"
            shell = ("unshare", "-Urm", "sh", "-c", " && ".join(steps), str(self.data))
            self._command = (*shell, "env", memtables, reserve, *self._command)

    @property
    def disk(self) -> Path:
        """The path at which the test process can access the node's file system."""
        return Path(f"/proc/{self.pid}/root") / self.data.relative_to("/")

    def fill(self, left_bytes: int) -> None:
        """Grow a ballast file until only `left_bytes` are free."""
        with (self.disk / BALLAST).open("ab") as ballast:
            while (excess_bytes := shutil.disk_usage(self.disk).free - left_bytes) > 0:
                try:
                    os.posix_fallocate(ballast.fileno(), ballast.tell(), excess_bytes)
                except OSError as error:
                    # The node may have taken some of the space since it was measured.
                    if error.errno != errno.ENOSPC:
                        raise
                else:
                    return

    @contextmanager
    def keep(self) -> Iterator[None]:
        """Preserve the file system's contents, except for the ballast, for the node's next start.

        The process must exit inside the block. Its tmpfs would otherwise disappear with it.
        """
        disk = os.open(self.disk, os.O_RDONLY)
        try:
            yield
            kept = self.data.with_name(f"{self.data.name}.kept")
            shutil.rmtree(kept)
            shutil.copytree(f"/proc/self/fd/{disk}", kept, ignore=lambda *_: {BALLAST})
        finally:
            os.close(disk)

    def clear(self) -> None:
        """Delete the ballast file that `fill` created."""
        (self.disk / BALLAST).unlink()


def mount_error() -> str:
    """Return why a tmpfs cannot be mounted here, or an empty string if it can."""
    mount = ("unshare", "-Urm", "mount", "-t", "tmpfs", "disk", "/mnt")
    try:
        process = subprocess.run(mount, capture_output=True, text=True, timeout=10, check=False)
    except OSError as error:
        return str(error)
    return process.stderr.strip()


@pytest.fixture
async def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes with small disks. Skip if mounting is not allowed."""
    reason = mount_error()
    if reason:
        add_row("disk full", f"skipped: {reason}")
        pytest.skip(f"cannot mount a private file system for a node: {reason}")
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", SmallDiskChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as running:
        await running.wait_ready()
        yield running


def get_child(cluster: LocalCluster, node: int) -> SmallDiskChild:
    """Return the child process of a node."""
    child = next(each for each in cluster.children() if each.name == f"n{node}")
    assert isinstance(child, SmallDiskChild)
    return child


async def test_disks_that_fill_up(small: LocalCluster) -> None:
    """Full disks cause leadership transfer or rejected deliveries, but never data loss.

    A leader with a full disk transfers leadership, and writes continue. When all disks are full,
    deliveries are rejected and deletions are accepted. Deliveries resume once space is free. A node
    that also exhausts its reserve exits cleanly while the others continue, and it restarts with all
    of its data.
    """
    disks = {node: get_child(small, node) for node in small.nodes}
    async with small.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        full = await small.leader_of(1)
        assert full is not None
        disks[full].fill(left_bytes=RESERVE_BYTES - 1)
        moved_s = await wait_for_other_leaders(small, full)
        kept = await deliver_until_full(client, 8, SMALL_BYTES)
        assert len(kept) == 8
        disks[full].clear()

        for disk in disks.values():
            disk.fill(left_bytes=MESSAGE_CAPACITY_BYTES)
        kept |= await deliver_until_full(client, MESSAGES_MAX, MESSAGE_BYTES)
        acknowledged = len(kept)
        assert acknowledged < MESSAGES_MAX, "no disk was full"
        await check(client, kept)
        for account, message_id in list(kept)[::8]:
            await client.expunge_messages(account, [message_id])
            del kept[account, message_id]
        await check(client, kept)
        for disk in disks.values():
            disk.clear()
        again_s = await wait_until_writable(client, kept)

        victim = await small.leader_of(1)
        assert victim is not None
        await assert_exits_when_full(client, disks[victim], kept)
        small.start(victim)
        await small.wait_ready()
        await check(client, kept, node=victim)
    add_row(
        "disk full",
        f"leadership moved after {moved_s:.1f} s; {acknowledged} acknowledged until all were "
        f"full, 0 lost; deliveries resumed {again_s:.1f} s after space was freed",
    )


async def deliver_until_full(
    client: AsyncClient, count: int, size_bytes: int
) -> AcknowledgedMessages:
    """Deliver `count` messages, stopping early on a full disk, and return those acknowledged."""
    kept: AcknowledgedMessages = {}
    for number in range(count):
        account = ACCOUNTS[number % len(ACCOUNTS)]
        raw = b"Subject: %d\r\n\r\n" % number + os.urandom(size_bytes)
        try:
            receipt = await client.deliver(raw, to=[account])
        except errors.DiskFullError:
            break
        kept[account, receipt.recipients[0].message_id] = raw
        await asyncio.sleep(PAUSE_S)
    return kept


async def wait_for_other_leaders(cluster: LocalCluster, full: int) -> float:
    """Wait until other nodes lead every shard, and return the elapsed seconds."""
    started_s = time.monotonic()
    while full in (leaders := await cluster.leaders()).values() or len(leaders) < SHARDS:
        assert time.monotonic() - started_s < TRANSFER_TIMEOUT_S, (
            f"node {full} leads with a full disk"
        )
        await asyncio.sleep(0.05)
    return time.monotonic() - started_s


async def check(client: AsyncClient, kept: AcknowledgedMessages, node: int = 0) -> None:
    """Assert that exactly the acknowledged messages are stored. Node 0 means any replica."""
    read_args = ReadArgs(consistency=Consistency.LINEARIZABLE)
    if node:
        read_args["replica"] = replica_id(node, 1)
    for account in ACCOUNTS:
        listed = client.iter_messages(account, **read_args)
        stored = {(account, message.id) async for message in listed}
        assert stored == {each for each in kept if each[0] == account}
    for (account, message_id), raw in kept.items():
        assert await client.fetch_body(account, message_id, **read_args) == raw


async def wait_until_writable(client: AsyncClient, kept: AcknowledgedMessages) -> float:
    """Wait until every account accepts deliveries again, and return the elapsed seconds."""
    started_s = time.monotonic()
    while len(delivered := await deliver_until_full(client, len(ACCOUNTS), SMALL_BYTES)) < len(
        ACCOUNTS
    ):
        kept |= delivered
        assert time.monotonic() - started_s < RESUME_TIMEOUT_S, (
            "deliveries are rejected although space is free"
        )
        await asyncio.sleep(0.1)
    kept |= delivered
    return time.monotonic() - started_s


async def assert_exits_when_full(
    client: AsyncClient, disk: SmallDiskChild, kept: AcknowledgedMessages
) -> None:
    """Fill the disk completely and assert that the node exits with an error while writes
    continue.
    """
    with disk.keep():
        disk.fill(left_bytes=0)
        started_s = time.monotonic()
        while disk.running:
            assert time.monotonic() - started_s < EXIT_TIMEOUT_S, (
                f"{disk.name} keeps running without free space"
            )
            kept |= await deliver_until_full(client, len(ACCOUNTS), SMALL_BYTES)
            await asyncio.sleep(0.1)
    assert disk.exit_status == ExitCode.FAILED
    log = disk.log_path.read_text("utf-8")
    assert "No space left on device" in log
    assert "Traceback" not in log
    after = await deliver_until_full(client, len(ACCOUNTS), SMALL_BYTES)
    assert len(after) == len(ACCOUNTS)
    kept |= after

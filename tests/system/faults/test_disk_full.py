"""Fault tests with full disks. Each node has its own small in-memory file system."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.system.faults.rows import note

from mailraft.client import AsyncClient, Consistency
from mailraft.client.options import ReadArgs
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.local.child import Child
from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common.interfaces import replica_id
from mailraft.wire import errors

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

DISK_MIB, MEMTABLES_MIB, SHARDS = 60, 4, 2
# The reserve must cover the writes between two disk checks, including a memtable flush.
RESERVE_RATIO = 0.2
RESERVE_BYTES = int(DISK_MIB * 1024**2 * RESERVE_RATIO)
FOR_MAIL_BYTES = 2 * RESERVE_BYTES
ACCOUNTS = tuple(f"account-{number}" for number in range(4))
MESSAGE_BYTES, SMALL_BYTES, PAUSE_S = 128 * 1024, 1024, 0.1
MESSAGES_MAX = 400  # This is more than the disks can hold.
HANDS_OVER_S, ROOM_SEEN_S, ENDS_S = 60.0, 60.0, 60.0
BALLAST = "ballast"
# The bytes of the acknowledged messages, keyed by account and message ID.
Kept = dict[tuple[str, str], bytes]


class SmallDiskChild(Child):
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
        free_bytes = shutil.disk_usage(self.disk).free
        with (self.disk / BALLAST).open("ab") as ballast:
            size_bytes = ballast.tell()
            os.posix_fallocate(ballast.fileno(), size_bytes, max(1, free_bytes - left_bytes))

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


def why_not() -> str:
    """Return why a tmpfs cannot be mounted here, or an empty string if it can."""
    mount = ("unshare", "-Urm", "mount", "-t", "tmpfs", "disk", "/mnt")
    try:
        tried = subprocess.run(mount, capture_output=True, text=True, timeout=10, check=False)
    except OSError as error:
        return str(error)
    return tried.stderr.strip()


@pytest.fixture
async def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes with small disks. Skip if mounting is not allowed."""
    reason = why_not()
    if reason:
        note("disk full", f"skipped: {reason}")
        pytest.skip(f"cannot mount a private file system for a node: {reason}")
    monkeypatch.setattr("mailraft.cluster.ops.local.cluster.Child", SmallDiskChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as running:
        await running.wait_ready()
        yield running


def child_of(cluster: LocalCluster, node: int) -> SmallDiskChild:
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
    disks = {node: child_of(small, node) for node in small.nodes}
    async with small.client() as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        full = await small.leader_of(1)
        assert full is not None
        disks[full].fill(left_bytes=RESERVE_BYTES - 1)
        moved_s = await others_lead(small, full)
        kept = await fill_by_mail(client, 8, SMALL_BYTES)
        assert len(kept) == 8
        disks[full].clear()

        for disk in disks.values():
            disk.fill(left_bytes=FOR_MAIL_BYTES)
        kept |= await fill_by_mail(client, MESSAGES_MAX, MESSAGE_BYTES)
        acknowledged = len(kept)
        assert acknowledged < MESSAGES_MAX, "no disk was full"
        await check(client, kept)
        for account, message_id in list(kept)[::8]:
            await client.expunge_messages(account, [message_id])
            del kept[account, message_id]
        await check(client, kept)
        for disk in disks.values():
            disk.clear()
        again_s = await takes_mail_again(client, kept)

        dies = await small.leader_of(1)
        assert dies is not None
        await ends_without_room(client, disks[dies], kept)
        small.start(dies)
        await small.wait_ready()
        await check(client, kept, node=dies)
    note(
        "disk full",
        f"leadership moved after {moved_s:.1f} s; {acknowledged} acknowledged until all were "
        f"full, 0 lost; deliveries resumed {again_s:.1f} s after space was freed",
    )


async def fill_by_mail(client: AsyncClient, count: int, size_bytes: int) -> Kept:
    """Deliver `count` messages, stopping early on a full disk, and return those acknowledged."""
    kept: Kept = {}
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


async def others_lead(cluster: LocalCluster, full: int) -> float:
    """Wait until other nodes lead every shard, and return the elapsed seconds."""
    began_s = time.monotonic()
    while full in (leaders := await cluster.leaders()).values() or len(leaders) < SHARDS:
        assert time.monotonic() - began_s < HANDS_OVER_S, f"node {full} leads with a full disk"
        await asyncio.sleep(0.05)
    return time.monotonic() - began_s


async def check(client: AsyncClient, kept: Kept, node: int = 0) -> None:
    """Assert that exactly the acknowledged messages are stored. Node 0 means any replica."""
    where = ReadArgs(consistency=Consistency.LINEARIZABLE)
    if node:
        where["replica"] = replica_id(node, 1)
    for account in ACCOUNTS:
        listed = client.iter_messages(account, **where)
        found = {(account, message.id) async for message in listed}
        assert found == {each for each in kept if each[0] == account}
    for (account, message_id), raw in kept.items():
        assert await client.fetch_body(account, message_id, **where) == raw


async def takes_mail_again(client: AsyncClient, kept: Kept) -> float:
    """Wait until every account accepts deliveries again, and return the elapsed seconds."""
    began_s = time.monotonic()
    while len(told := await fill_by_mail(client, len(ACCOUNTS), SMALL_BYTES)) < len(ACCOUNTS):
        kept |= told
        assert time.monotonic() - began_s < ROOM_SEEN_S, (
            "deliveries are rejected although space is free"
        )
        await asyncio.sleep(0.1)
    kept |= told
    return time.monotonic() - began_s


async def ends_without_room(client: AsyncClient, disk: SmallDiskChild, kept: Kept) -> None:
    """Fill the disk completely and assert that the node exits with an error while writes
    continue.
    """
    with disk.keep():
        disk.fill(left_bytes=0)
        began_s = time.monotonic()
        while disk.running:
            assert time.monotonic() - began_s < ENDS_S, (
                f"{disk.name} keeps running without free space"
            )
            kept |= await fill_by_mail(client, len(ACCOUNTS), SMALL_BYTES)
            await asyncio.sleep(0.1)
    assert disk.exit_status == ExitCode.FAILED
    told = disk.log_path.read_text("utf-8")
    assert "No space left on device" in told
    assert "Traceback" not in told
    after = await fill_by_mail(client, len(ACCOUNTS), SMALL_BYTES)
    assert len(after) == len(ACCOUNTS)
    kept |= after

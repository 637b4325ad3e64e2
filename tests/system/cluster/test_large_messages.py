"""Tests of large messages on a real cluster that loses a node during the upload."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable

import pytest

from mailraft.client import AsyncClient, NewMessage
from mailraft.cluster.local.cluster import LocalCluster
from waiting import wait_until

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

SIZE_BYTES = 12 * 1024 * 1024
LARGE = b"Subject: large\r\n\r\n" + hashlib.shake_128(b"large").digest(SIZE_BYTES)
DEADLINE_S = 120.0


class ObservedFile(io.BytesIO):
    """A file that records its seek offsets and runs a callback once half of it has been sent."""

    def __init__(self, raw: bytes, half_sent: Callable[[], None]) -> None:
        super().__init__(raw)
        self.seek_offsets: list[int] = []
        self._half_sent = half_sent
        self._called = False

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self.seek_offsets.append(offset)
        return super().seek(offset, whence)

    def read(self, size_bytes: int | None = -1) -> bytes:
        sending = len(self.seek_offsets) > 1  # The first pass only measures the file.
        if sending and self.tell() > SIZE_BYTES // 2 and not self._called:
            self._called = True
            self._half_sent()
        return super().read(size_bytes)


@pytest.mark.slow
async def test_upload_resumes_after_the_leader_is_killed(
    cluster: LocalCluster, client: AsyncClient
) -> None:
    """An upload whose leader is killed halfway resumes at the new leader with the missing bytes.

    The stored message is intact, also after the killed node has returned.
    """
    await client.create_account("alice")
    shard = (await client.locate("alice")).shard.id
    leader = (await cluster.leaders())[shard]
    file = ObservedFile(LARGE, lambda: cluster.kill(leader))
    blob_id = await client.upload("alice", file, deadline_s=DEADLINE_S)
    measured, first, *later = file.seek_offsets
    assert (measured, first) == (0, 0)
    assert later, "the upload was not interrupted"
    assert 0 < later[-1] < SIZE_BYTES, "the upload restarted from the beginning"

    async def has_new_leader() -> bool:
        # On a busy machine, the shard may be holding another election at this moment.
        return (await cluster.leaders()).get(shard, leader) != leader

    await wait_until(has_new_leader)
    [stored] = await client.append("alice", [NewMessage(b"", blob_id=blob_id)])
    assert await client.fetch_body("alice", stored.message_id) == LARGE
    cluster.start(leader)
    await cluster.wait_ready()
    again = await client.append("alice", [NewMessage(b"", blob_id=blob_id)])
    assert await client.fetch_body("alice", again[0].message_id) == LARGE

"""Checks periodically that this node can read its cold bodies, before a client finds out.

Each check compares the encryption header of one pack in the bucket with its record. That detects
an outage, rejected credentials, a wrong bucket and a missing key, and transfers only a few bytes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import Callable, Iterable

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold.access import ColdAccess
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.timer import Sleep
from mailraft.node.engine.errors import EngineError
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.replica.shard import Replica
from mailraft.wire.encryption import HEADER_BYTES, read_key_id
from mailraft.wire.object_storage import BucketError, ObjectMissingError

log = logging.getLogger(__name__)

INTERVAL_S, RETRY_S = 60.0, 5.0
_SCANNED_PACKS_MAX = 100

Sample = tuple[GroupId, bytes]  # A shard and the ID of one of its packs.


class AccessMonitor:
    """Tracks whether this node can read cold storage. It does nothing while that is not used."""

    def __init__(
        self,
        access: ColdAccess,
        replicas: Callable[[], Iterable[Replica]],
        is_moving: Callable[[], bool],
    ) -> None:
        self._access, self._replicas, self._is_moving = access, replicas, is_moving
        self._lock = asyncio.Lock()
        # A pack that failed is checked again, so that the alarm lasts as long as its cause.
        self._failed: Sample | None = None
        self.problem = ""

    async def run(self, sleep: Sleep) -> None:
        """Check the access until cancelled."""
        await sleep(RETRY_S)  # The replicas first apply their logs.
        while True:
            await sleep(RETRY_S if await self.check() else INTERVAL_S)

    async def check(self) -> str:
        """Check the access now, and return the problem, or "" if there is none."""
        if self._lock.locked():  # Callers must not queue up behind a bucket that does not respond.
            async with self._lock:
                return self.problem
        async with self._lock:
            try:
                problem = await self._find_problem()
            except EngineError:  # The repair of the replica reports this.
                return self.problem
            if problem and not self.problem:
                log.warning("cannot read cold storage: %s", problem)
            elif self.problem and not problem:
                log.info("cold storage can be read again")
            self.problem = problem
            return problem

    async def _find_problem(self) -> str:
        sample = self._failed if self._read_sealed(self._failed) else self._choose_sample()
        record = self._read_sealed(sample)
        if record is None and not self._needs_access():
            return ""
        problem = await asyncio.to_thread(self._read_header, record)
        if record is not None and self._read_sealed(sample) is None:
            return self.problem  # The pack may have been deleted during the request.
        self._failed = sample if problem else None
        return problem

    def _needs_access(self) -> bool:
        """Return whether a local replica may have to write or delete packs."""
        shards = [rows.read_shard(each.view) for each in self._replicas() if not each.stopped]
        return any(self._is_moving() or (each is not None and each.packs) for each in shards)

    def _read_header(self, record: cold_pb2.PackRecord | None) -> str:
        url = self._access.options.url
        try:
            opened = self._access.open()
            if record is None:
                return ""
            header = opened.quick_bucket.get_range(record.name, 0, HEADER_BYTES)
        except ObjectMissingError:
            assert record is not None
            return f"the pack {record.name} is not in {url}: the bucket is wrong, or has lost it"
        except BucketError as error:
            return str(error)
        if header != record.encryption_header:
            return f"the pack {record.name} in {url} is damaged"
        key_id = read_key_id(header)
        if all(each.id != key_id for each in opened.keys.keys):
            return f"cold_key_file lacks the key {key_id}, which packs in the bucket need"
        return ""

    def _choose_sample(self) -> Sample | None:
        replicas = [each for each in self._replicas() if not each.stopped]
        random.shuffle(replicas)
        for replica in replicas:
            shard = rows.read_shard(replica.view)
            if shard is None or not shard.bodies:
                continue
            for start in (random.randbytes(names.ID_BYTES), b""):
                packs = rows.scan_packs(replica.view, start)
                for pack, record in itertools.islice(packs, _SCANNED_PACKS_MAX):
                    if record.state == cold_pb2.PACK_STATE_SEALED:
                        return replica.group, pack
        return None

    def _read_sealed(self, sample: Sample | None) -> cold_pb2.PackRecord | None:
        """Return the record of a pack if cold bodies are still located in it."""
        for replica in self._replicas():
            if sample is not None and replica.group == sample[0] and not replica.stopped:
                record = rows.read_pack(replica.view, sample[1])
                if record is not None and record.state == cold_pb2.PACK_STATE_SEALED:
                    return record
        return None

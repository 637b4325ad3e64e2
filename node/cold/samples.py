"""Chooses packs at random, and checks cheaply that they are in the bucket and have a known key."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mailraft.internal.v1 import cold_pb2
from mailraft.node.common.interfaces import GroupId
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.replica.shard import Replica
from mailraft.objects.encryption import HEADER_BYTES, KeyRing, read_key_id
from mailraft.objects.s3 import Bucket, ObjectMissingError

_SCANNED_PACKS_MAX = 100


class PackSample(NamedTuple):
    group: GroupId
    pack_id: bytes
    record: cold_pb2.PackRecord


def choose_samples(replicas: Iterable[Replica], count: int) -> list[PackSample]:
    """Return up to `count` different packs in which cold bodies are located."""
    return list(itertools.islice(_iter_samples(replicas), count))


def _iter_samples(replicas: Iterable[Replica]) -> Iterator[PackSample]:
    running = [each for each in replicas if not each.stopped]
    random.shuffle(running)
    for replica in running:
        shard = rows.read_shard(replica.view)
        if shard is None or not shard.bodies:
            continue
        start = random.randbytes(names.ID_BYTES)
        # The second scan wraps around, and may repeat packs of the first.
        packs = itertools.chain(rows.scan_packs(replica.view, start), rows.scan_packs(replica.view))
        for pack_id, record in dict(itertools.islice(packs, _SCANNED_PACKS_MAX)).items():
            if record.state == cold_pb2.PACK_STATE_SEALED:
                yield PackSample(replica.group, pack_id, record)


def find_pack_problem(bucket: Bucket, keys: KeyRing, record: cold_pb2.PackRecord) -> str:
    """Read a pack's encryption header, and return why the pack is unreadable, or "".

    This function blocks. Raises BucketError if the bucket does not respond or denies the request.
    """
    try:
        header = bucket.get_range(record.name, 0, HEADER_BYTES)
    except ObjectMissingError:
        return f"{bucket.url} is the wrong bucket or has lost the pack {record.name}"
    if header != record.encryption_header:
        return f"the pack {record.name} in {bucket.url} is damaged"
    key_id = read_key_id(header)
    if all(each.id != key_id for each in keys.keys):
        return f"cold_key_file lacks the key {key_id}, which packs in the bucket need"
    return ""

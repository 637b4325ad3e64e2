from __future__ import annotations

import random
from pathlib import Path

import pytest

from mailraft.node.engine import keys
from mailraft.node.engine.options import MIB, StoreOptions
from mailraft.node.engine.rocks import RocksBackend

# With 10 bits per key, the filter of a table this large exceeds one shard of this cache. The
# default cache reaches that point at three million keys.
ROWS = 1_000_000
# The keys are written out of order, so that the flushed tables must be merged.
SPREAD, PRIME = 7_919, 1_000_003
ROWS_PER_BATCH = 100_000
OPTIONS = StoreOptions(block_cache_bytes=8 * MIB)
GETS = 50
READ_MAX_BYTES = 128 * 1024  # The limit for one get of an uncached key.


def read_bytes() -> int:
    """Return the bytes that this process has read so far, from disk or from the page cache."""
    lines = Path("/proc/self/io").read_text("ascii").splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("rchar"))


def key(number: int) -> bytes:
    """Return a distinct key for each number."""
    return (number * SPREAD % PRIME).to_bytes(8)


@pytest.mark.slow
def test_a_get_reads_a_few_blocks_however_large_the_table(tmp_path: Path) -> None:
    """Filters and indexes are read in partitions, so a get does not slow down in a large table."""
    backend = RocksBackend(tmp_path / "db", OPTIONS)
    rng = random.Random(1)
    for start in range(0, ROWS, ROWS_PER_BATCH):
        batch = backend.batch()
        for number in range(start, start + ROWS_PER_BATCH):
            batch.put(keys.STATE, key(number), rng.randbytes(8))
        backend.write(batch)
    family = backend._families[keys.STATE]
    family.flush()
    family.compact_range(None, None)
    before = read_bytes()
    for _ in range(GETS):
        assert backend.get(keys.STATE, key(rng.randrange(ROWS))) is not None
    assert (read_bytes() - before) / GETS < READ_MAX_BYTES
    backend.close()

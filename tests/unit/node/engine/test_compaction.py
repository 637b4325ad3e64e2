"""Counts what compaction rewrites, in a store whose sizes are all scaled down."""

import random
import re
from contextlib import closing

import pytest

from engine_machines import is_compacting
from mailraft.node.engine import keys
from mailraft.node.engine.options import KIB, MIB, StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from three_nodes import wait_until

FLUSHES = 112  # At full size, a million messages fill this many memtables of the state.
ROWS_PER_FLUSH = 50
# Training the dictionaries would take most of the time of this test.
SCALED_TABLES = {
    "target_file_size_base": str(256 * KIB),
    "bottommost_compression_opts": "{enabled=false}",
}


def read_write_amplification(family):
    """Return the bytes that flushes and compactions have written for each flushed byte."""
    rows = [line.split() for line in family.property_value("rocksdb.cfstats").splitlines()]
    headings = next(each for each in rows if "W-Amp" in each)
    total = next(each for each in rows if "Sum" in each)
    return float(total[headings.index("W-Amp") + 1])  # The size has its unit in a second word.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "memtable_bytes"), [(keys.STATE, 256 * KIB), (keys.BODY, 4 * MIB)]
)
async def test_a_merge_of_level_0_does_not_rewrite_all_rows(tmp_path, name, memtable_bytes):
    """With RocksDB's default level sizes, each row is written 12 times."""
    rng = random.Random(1)
    options = StoreOptions(memtable_bytes=memtable_bytes)
    with closing(RocksBackend(tmp_path / "db", options)) as backend:
        family = backend._families[name]
        family.set_options(SCALED_TABLES)
        for _ in range(FLUSHES):
            batch = backend.batch()
            for _ in range(ROWS_PER_FLUSH):
                batch.put(name, rng.randbytes(16), rng.randbytes(400))
            backend.write(batch)
            family.flush()
            await wait_until(lambda: not is_compacting(backend))
        assert 1 < read_write_amplification(family) < 8


@pytest.mark.slow
def test_a_small_sample_trains_the_dictionary_of_a_table(tmp_path):
    """The training reads at most 2 MiB, and still finds what the blocks have in common."""
    rng = random.Random(1)
    # A block holds too few of these values to be compressed without a dictionary.
    values = [rng.randbytes(200) for _ in range(200)]
    rows = [rng.choice(values) for _ in range(20_000)]
    with closing(RocksBackend(tmp_path / "db", StoreOptions())) as backend:
        batch = backend.batch()
        batch.put_all(keys.STATE, map(keys.U64.pack, range(len(rows))), rows)
        backend.write(batch)
        backend.compact()
        table_bytes = backend.read_layout(keys.STATE).table_bytes
    assert table_bytes < sum(map(len, rows)) / 4
    # RocksDB has no counter for the training, but logs its limit for each table that it writes.
    limits = re.findall(r"zstd_max_train_bytes=(\d+)", (tmp_path / "db" / "LOG").read_text())
    assert 0 < max(map(int, limits)) <= 2 * MIB

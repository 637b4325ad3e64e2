"""Finishing a table of a snapshot leaves no deferred compression to the event loop."""

from __future__ import annotations

from contextlib import closing
from random import Random

from mailraft.node.engine import keys
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.rocks import RocksBackend


def test_rows_are_written_as_they_arrive(tmp_path):
    """With a dictionary, RocksDB would hold all rows, and train and compress in `finish`."""
    rng = Random(1)
    with closing(RocksBackend(tmp_path / "db", StoreOptions())) as backend:
        table = backend.create_table(keys.STATE)
        for number in range(4_000):
            table.put(number.to_bytes(8), rng.randbytes(1_000))
        written_bytes = table.path.stat().st_size
        table.finish()
        assert written_bytes > table.path.stat().st_size / 2

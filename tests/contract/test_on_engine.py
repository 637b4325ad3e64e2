"""Runs the model test of test_model.py on top of the storage engine.

One of two replicas keeps its state in RocksDB, is restarted, compacts its log and moves to another
node. It must stay byte for byte identical to the in-memory replica.
"""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis.stateful import invariant, rule
from tests.contract.test_model import MailMachine

from apply_driver import ApplyDriver
from dict_view import DictView
from engine_view import EngineView
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry
from mailraft.node.engine import keys


class EngineDriver(ApplyDriver):
    """A driver with an in-memory replica and a RocksDB replica, which serves the reads."""

    def __init__(self) -> None:
        super().__init__()
        self.other = DictView()
        self.engine = EngineView()
        self.views = (self.engine, self.other)

    def apply(self, entry: Entry) -> list[command_pb2.Reply]:
        self.engine.append_entry(entry)
        return super().apply(entry)

    def rows(self) -> dict[bytes, bytes]:
        """Return the rows of the RocksDB replica, without the engine's own bookkeeping rows."""
        own = keys.SHARD_RECORD
        dead = keys.dead_body(0)[:3]
        found = self.engine.scan(b"", b"\xff\xff\xff")
        return {key: value for key, value in found if key != own and not key.startswith(dead)}


class EngineMachine(MailMachine):
    """The model test with extra rules that restart, compact and move the RocksDB replica."""

    def make(self) -> EngineDriver:
        self.store = EngineDriver()
        return self.store

    @rule()
    def restart(self) -> None:
        self.store.engine.restart()

    @rule()
    def compact(self) -> None:
        if self.store.entries:
            self.store.engine.compact()

    @rule()
    def move(self) -> None:
        """Move the replica to another node, which must not invalidate client state (invariant
        18).
        """
        if self.store.entries:
            self.store.engine.move()

    @invariant()
    def both_replicas_hold_the_same(self) -> None:
        assert self.store.rows() == self.store.other.rows
        for index, ordinal in self.store.compressed_bodies:
            stored = self.store.engine.body(index, ordinal)
            assert stored == self.store.compressed_bodies[index, ordinal], (
                "a referenced body must be stored"
            )

    def teardown(self) -> None:
        """Check that no unreferenced body remains after the log has been compacted."""
        if self.store.entries:
            self.store.engine.compact()
            last = self.store.entries[-1].index
            for entry in self.store.entries:
                for ordinal in range(len(entry.bodies)):
                    is_stored = self.store.engine.body(entry.index, ordinal) is not None
                    assert is_stored == ((entry.index, ordinal) in self.store.compressed_bodies), (
                        last
                    )
        self.store.engine.close()


TestMailModelOnEngine = pytest.mark.slow(EngineMachine.TestCase)
TestMailModelOnEngine.settings = settings(max_examples=12, stateful_step_count=40, deadline=None)

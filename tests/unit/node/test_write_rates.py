"""Tests of how a node estimates the write rate of each shard."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from mailraft.internal.v1.command_pb2 import Command
from mailraft.node.admin.write_rates import WriteRates


def test_the_rate_follows_the_writes_of_clients() -> None:
    """The average approaches the true rate, ignores pruning, and decays when writes stop."""
    append, prune = Command(append={"account_id": "alice"}), Command(split={"prune": True})
    replicas = {
        1: SimpleNamespace(take_write_sample=lambda: (50, append)),
        2: SimpleNamespace(take_write_sample=lambda: (50, prune)),
    }
    rates = WriteRates(0.0)
    for step in range(1, 601):
        rates.sample(replicas, step / 2)
    assert (rates.get_rate(1), rates.get_rate(2)) == (pytest.approx(100, rel=0.01), 0)
    assert rates.get_distribution(1).top_account_id == "alice"
    rates.sample({1: SimpleNamespace(take_write_sample=lambda: (0, None))}, 3_600.0)
    assert (rates.get_rate(1), rates.get_distribution(1)) == (0, None)

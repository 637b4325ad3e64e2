"""Estimates the write rate of each shard that this node leads, and which accounts cause it.

One command per shard is inspected for each report to the controller. It represents all commands
since the previous report, so the cost does not grow with the rate.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from mailraft.internal.v1.control_pb2 import UsageDistribution
from mailraft.node.admin.usage_tally import UsageTally
from mailraft.node.common.interfaces import GroupId
from mailraft.node.replica.commands import affected_accounts
from mailraft.node.replica.shard import Replica
from mailraft.wire.slots import compute_slot

AVERAGE_S = 60.0  # The time constant of the exponential moving average.
IDLE_WRITES_PER_S = 0.001  # A shard below this rate is forgotten.
SAMPLES_PER_DISTRIBUTION = 120


@dataclass(slots=True)
class _ShardWrites:
    per_s: float = 0.0
    samples: int = 0
    by_account: Counter[str] = field(default_factory=Counter)
    distribution: UsageDistribution | None = None

    def add_sample(self, accounts: list[str], writes: int) -> None:
        self.samples += 1
        self.by_account[accounts[self.samples % len(accounts)]] += writes
        if self.samples % SAMPLES_PER_DISTRIBUTION == 0:
            tally = UsageTally()
            for account_id, count in self.by_account.items():
                tally.add(compute_slot(account_id), account_id, count)
            self.distribution, self.by_account = tally.summarize(), Counter()


class WriteRates:
    """The moving averages of the writes that this node's replicas have proposed."""

    def __init__(self, now_s: float) -> None:
        self._sampled_s = now_s
        self._shards: dict[GroupId, _ShardWrites] = {}

    def get_rate(self, group: GroupId) -> float:
        return self._shards[group].per_s if group in self._shards else 0.0

    def get_distribution(self, group: GroupId) -> UsageDistribution | None:
        """Return how a shard's writes are distributed, or None until there are enough samples."""
        return self._shards[group].distribution if group in self._shards else None

    def sample(self, replicas: Mapping[GroupId, Replica], now_s: float) -> None:
        """Account for the commands that were proposed since the previous call."""
        elapsed_s, self._sampled_s = max(now_s - self._sampled_s, 0.001), now_s
        decay = math.exp(-elapsed_s / AVERAGE_S)
        for group, shard in list(self._shards.items()):
            shard.per_s *= decay
            if group not in replicas or shard.per_s < IDLE_WRITES_PER_S:
                del self._shards[group]
        for group, replica in replicas.items():
            commands, latest = replica.take_write_sample()
            # A command without an account, such as a step of pruning, is not a client's write.
            if not commands or not (accounts := sorted(filter(None, affected_accounts(latest)))):
                continue
            shard = self._shards.setdefault(group, _ShardWrites())
            writes = commands * len(accounts)
            shard.per_s += (1 - decay) * writes / elapsed_s
            shard.add_sample(accounts, writes)

    def reset(self, group: GroupId) -> None:
        """Forget the writes of a shard, because a split has changed its accounts."""
        self._shards.pop(group, None)

"""The consistency levels that the benchmarks compare, and the sizes of their calls."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from mailraft.client import Ack, Consistency

MAIL = b"Subject: hello\r\n\r\n" + b"Hello world.\r\n" * 70  # 1 KB
PAGE = 10


@dataclass(frozen=True, slots=True)
class ConsistencyChoice:
    """A write acknowledgement level or read consistency level, with its call arguments."""

    name: str
    args: Mapping[str, Any] = field(compare=False)
    is_write: bool = False


ACCEPTED = ConsistencyChoice("ACCEPTED", {"ack": Ack.ACCEPTED}, is_write=True)
QUORUM = ConsistencyChoice("QUORUM", {"ack": Ack.QUORUM}, is_write=True)
ALL = ConsistencyChoice("ALL", {"ack": Ack.ALL}, is_write=True)
LEASE = ConsistencyChoice("LEASE", {"consistency": Consistency.LEASE})
LOCAL = ConsistencyChoice("LOCAL", {"consistency": Consistency.LOCAL})
WRITES = (
    ACCEPTED,
    QUORUM,
    ConsistencyChoice("REPLICAS(3)", {"ack": Ack.REPLICAS, "replicas": 3}, is_write=True),
    ConsistencyChoice("EACH_ZONE", {"ack": Ack.EACH_ZONE}, is_write=True),
    ALL,
)
READS = (
    ConsistencyChoice("LINEARIZABLE", {"consistency": Consistency.LINEARIZABLE}),
    LEASE,
    ConsistencyChoice("QUORUM(2)", {"consistency": Consistency.QUORUM, "replicas": 2}),
    ConsistencyChoice("SESSION", {"consistency": Consistency.SESSION}),
    ConsistencyChoice(
        "BOUNDED(500 ms)", {"consistency": Consistency.BOUNDED, "max_staleness_ms": 500}
    ),
    LOCAL,
)

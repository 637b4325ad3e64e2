"""Which history of a shard a position in its log belongs to. Pure.

Where a majority was lost for good, one replica was forced to go on alone (docs/decisions/0020).
What only the others had is lost, and numbers that it had given, log positions among them, may stand
for other mail now. So two numbers say the same only within one history: it is told by how often the
shard was forced.
"""

from __future__ import annotations

from mailraft.node.consensus import forcing


def history_of(index: int, configuration_version: int) -> int:
    """By a position in the log, and the version of the members that were in force there."""
    return max(forcing.history_of(index), forcing.times_forced(configuration_version))

"""The heartbeats of watch streams, by whose absence a receiver detects a frozen node.

HTTP/2 pings cannot replace them: released servers allow only one in five seconds, and gRPC may
answer them while the node's event loop hangs.
"""

from __future__ import annotations

from mailraft.wire import feature_levels

# A node looks at an idle stream once a second, so a heartbeat can be a second late.
HEARTBEAT_S = 2.0
SILENCE_MAX_S = 6.0
# This interval applies to routers, to nodes before 1.0.0, and to the Watch calls of plain stubs.
SLOW_HEARTBEAT_S = 15.0


def get_silence_limit_s(feature_level: int) -> float:
    """Return how long a stream may be silent, given the feature level in the receiver's map.

    The map of a client that uses routers has no level.
    """
    if feature_level >= feature_levels.FREQUENT_HEARTBEATS:
        return SILENCE_MAX_S
    return 2 * SLOW_HEARTBEAT_S

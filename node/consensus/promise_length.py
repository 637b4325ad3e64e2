"""The length of a node's promises (lease.py), which follows the cluster's election timeout.

Each acknowledgement states the length of its own promise, so the nodes need not agree on it.
Promises are not stored, but a bound on their length is, and a replica that starts withholds its
vote for that long. The invariant is that every promise expires within the stored bound from now:

- A node makes longer promises only after the higher bound is durable.
- It makes shorter promises at once, but lowers the bound only after the longer ones have expired.

A node that loses its disk also loses the bound. It votes again only after its leader has answered
its query (rejoin.py), and that query makes the leader stop relying on its promises.
"""

from __future__ import annotations

import math

# The length at the default election timeout. It is also the bound of a node that has stored none,
# so a release must not lower it.
PROMISE_S = 0.3


class PromiseLength:
    """Decides how long new promises last, and which bound the caller must store."""

    def __init__(self, bound_s: float = PROMISE_S) -> None:
        self.bound_s = bound_s  # The bound on disk is never lower than this.
        self._wanted_s = bound_s
        self._may_lower_at_s = math.inf

    @property
    def current_s(self) -> float:
        """The length of a promise that is made now."""
        return min(self._wanted_s, self.bound_s)

    def request(self, now: float, length_s: float) -> None:
        """Change the length as soon as that is safe."""
        self._wanted_s = length_s
        self._may_lower_at_s = now + self.bound_s

    def begin_store(self, now: float) -> float | None:
        """Return the bound to store now, if any. Only one write may be in progress at a time."""
        if self._wanted_s > self.bound_s:
            return self._wanted_s
        if self._wanted_s < self.bound_s and now > self._may_lower_at_s:
            self.bound_s = self._wanted_s  # The write may reach the disk at any moment.
            return self.bound_s
        return None

    def on_stored(self, bound_s: float) -> None:
        """Record that the bound from `begin_store` is durable."""
        self.bound_s = bound_s

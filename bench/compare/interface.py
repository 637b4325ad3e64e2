"""The interface of a compared system (a peer): its servers and its client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from bench.harness import Workload

MAILBOXES = 64
BATCH = 100
# The number of messages in one page of a listing.
PAGE = 50
# The number of recipients per message in the fan-out workload.
FAN_OUT = 20

Address = Mapping[str, Any]  # It must be serializable as JSON.


class PeerClient(Protocol):
    """The client of a compared system, which runs in a worker process.

    `workloads` maps names to workloads. A call that raises one of `errors` is counted as failed.
    """

    workloads: Mapping[str, Workload]
    errors: tuple[type[Exception], ...]

    async def open(self, address: Address, large_mailbox: int) -> None:
        """Connect, store each corpus message once, and fill a mailbox of `large_mailbox`
        messages.
        """

    async def close(self) -> None: ...


class PeerServer(Protocol):
    """The servers of a compared system, which are children of the measuring process."""

    name: str
    title: str
    version_command: Sequence[str]

    def missing(self) -> str:
        """Return the missing prerequisites, or an empty string if the server can run."""

    async def start(self, directory: Path) -> None:
        """Start the servers in a new directory, and wait until they accept requests."""

    async def stop(self) -> None: ...

    async def settle(self) -> None:
        """Complete deferred writes now, so that they are not attributed to another system."""

    @property
    def address(self) -> Address: ...

    def pids(self) -> Sequence[int]:
        """Return the process IDs of the servers. Their descendants are measured too."""

"""Failpoints: named points in the code where a test can kill, delay or fail the process.

Failpoints are disabled unless an environment variable arms them:

   MAILRAFT_FAILPOINTS="snapshot.before_flip=kill;journal.before_sync=sleep:0.5@3"

The action `hang` blocks until the failpoint is disarmed. With `@n` the action runs only on the n-th
hit; without it, on every hit. A failpoint that is not armed costs one dictionary lookup and has no
effect.
"""

from __future__ import annotations

import errno
import os
import signal
import time
from dataclasses import dataclass
from typing import Final

VARIABLE: Final = "MAILRAFT_FAILPOINTS"
_HANG_POLL_S: Final = 0.01

NAMES: Final = (
    "disk.read",
    "disk.sync",
    "journal.before_sync",
    "journal.after_sync",
    "send.before",
    "send.after",
    "apply.before",
    "apply.after",
    "compaction.before",
    "compaction.after",
    "snapshot.after_burn",
    "snapshot.after_pack",
    "snapshot.before_ingest",
    "snapshot.after_ingest",
    "snapshot.before_flip",
    "snapshot.after_flip",
    "snapshot.before_drop",
    "snapshot.after_drop",
)
# These are in `mailraft restore cluster` instead of a node.
RESTORE_NAMES: Final = (
    "restore.before_begin",
    "restore.after_begin",
    "restore.after_pack",
    "restore.after_replica",
    "restore.before_record",
    "restore.after_record",
    "restore.before_finish",
    "restore.after_finish",
)


class FailpointError(OSError):
    """The I/O error that an armed failpoint raises to imitate a failing disk or socket."""


@dataclass(slots=True)
class _Action:
    kind: str
    seconds: float = 0.0
    on_hit: int = 0  # 0 means that the action runs on every hit.
    hits: int = 0

    def run(self, name: str) -> None:
        self.hits += 1
        if self.on_hit and self.hits != self.on_hit:
            return
        match self.kind:
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "sleep":
                time.sleep(self.seconds)
            case "hang":
                while _armed.get(name) is self:
                    time.sleep(_HANG_POLL_S)
            case _:
                raise FailpointError(errno.EIO, f"Input/output error: failpoint {name}")


_armed: dict[str, _Action] = {}


def hit(name: str) -> None:
    """Run the action of the failpoint `name` if that failpoint is armed."""
    action = _armed.get(name)
    if action is not None:
        action.run(name)


def arm(specification: str) -> None:
    """Arm exactly the failpoints in `specification`, and disarm all others.

    The syntax is that of MAILRAFT_FAILPOINTS. An invalid specification raises ValueError before
    anything is armed.
    """
    armed = dict(_parse(part) for part in specification.split(";") if part.strip())
    _armed.clear()
    _armed.update(armed)


def _parse(part: str) -> tuple[str, _Action]:
    name, equals, rest = part.strip().partition("=")
    action, _, on_hit = rest.partition("@")
    kind, _, seconds = action.partition(":")
    if name not in (*NAMES, *RESTORE_NAMES):
        raise ValueError(
            f"{VARIABLE}: unknown failpoint {name!r}; valid names are {', '.join(NAMES)}"
        )
    if not equals or kind not in {"kill", "sleep", "hang", "error"}:
        raise ValueError(
            f"{VARIABLE}: {name} must be followed by =kill, =sleep:SECONDS, =hang or =error"
        )
    return name, _Action(kind, float(seconds or 0), int(on_hit or 0))


arm(os.environ.get(VARIABLE, ""))

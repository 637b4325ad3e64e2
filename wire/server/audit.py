"""The audit log, which has one JSON line for each audited call.

The file is opened in append mode for each line, so log rotation can move it at any time. To keep a
flood of denied calls from filling the disk, denials beyond DENIALS_PER_S are only counted, and the
next line reports how many were omitted. Allowed calls are never omitted.
"""

from __future__ import annotations

import datetime as dt
import json
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path

from mailraft.wire.server.access import Decision

REFUSALS_PER_S = 100

log = logging.getLogger(__name__)


class AuditLog:
    """Writes audit entries to a file, or to the process log if `path` is None.

    `now_s` is a monotonic clock for the rate limit on denials.
    """

    def __init__(self, path: Path | None, *, now_s: Callable[[], float] = time.monotonic) -> None:
        self._path, self._now_s = path, now_s
        self._left = float(REFUSALS_PER_S)
        self._filled_s = now_s()
        self.left_out = 0  # This counts the denials that were omitted since the last line.

    def record(self, decision: Decision) -> None:
        """Append an entry to the audit log. A write error is logged and does not fail the call."""
        if decision.refused and not self._room():
            self.left_out += 1
            return
        line = {
            "time": dt.datetime.now(dt.UTC).isoformat(timespec="milliseconds"),
            "outcome": "refused" if decision.refused else "allowed",
            "method": decision.method.lstrip("/"),
            "caller": str(decision.caller or ""),
            "peer": decision.peer,
            **({"reason": decision.refused} if decision.refused else {}),
            **({"left_out": self.left_out} if self.left_out else {}),
        }
        self.left_out = 0
        if self._path is None:
            log.warning("audit", extra=line)
            return
        try:
            self._append(json.dumps(line) + "\n")
        except OSError as error:
            log.error("cannot write to the audit log: %s", error.strerror)  # noqa: TRY400 - not a bug

    def _append(self, line: str) -> None:
        assert self._path is not None
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        file = os.open(self._path, flags, 0o600)
        try:
            os.write(file, line.encode())
        finally:
            os.close(file)

    def _room(self) -> bool:
        now_s = self._now_s()
        self._left = min(
            float(REFUSALS_PER_S), self._left + (now_s - self._filled_s) * REFUSALS_PER_S
        )
        self._filled_s = now_s
        if self._left < 1.0:
            return False
        self._left -= 1.0
        return True

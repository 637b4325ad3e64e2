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

from mailraft.wire.server.access import AuditEntry
from mailraft.wire.server.call_stats import pseudonymize

DENIALS_PER_S = 100

log = logging.getLogger(__name__)


class AuditLog:
    """Writes audit entries to a file, or to the process log if `path` is None.

    In the process log, accounts appear as their hash under `account_key`, if that is given. `now_s`
    is a monotonic clock for the rate limit on denials.
    """

    def __init__(
        self,
        path: Path | None,
        *,
        account_key: bytes | None = None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._account_key = account_key
        self._path, self._now_s = path, now_s
        self._tokens = float(DENIALS_PER_S)
        self._refilled_s = now_s()
        self.omitted = 0  # This counts the denials that were omitted since the last line.

    def record(self, entry: AuditEntry) -> None:
        """Append an entry to the audit log.

        Entries for denied calls are rate-limited. A write error is logged and does not fail the
        call.
        """
        if entry.denial_reason and not self._take_token():
            self.omitted += 1
            return
        line = {
            "time": dt.datetime.now(dt.UTC).isoformat(timespec="milliseconds"),
            "outcome": "refused" if entry.denial_reason else "allowed",
            "method": entry.method.lstrip("/"),
            "caller": str(entry.caller or ""),
            **({"account": entry.account} if entry.account else {}),
            "peer": entry.peer,
            **({"reason": entry.denial_reason} if entry.denial_reason else {}),
            **({"left_out": self.omitted} if self.omitted else {}),
        }
        self.omitted = 0
        if self._path is None:
            if entry.account and self._account_key is not None:
                line["account"] = pseudonymize(entry.account, self._account_key)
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

    def _take_token(self) -> bool:
        now_s = self._now_s()
        self._tokens = min(
            float(DENIALS_PER_S), self._tokens + (now_s - self._refilled_s) * DENIALS_PER_S
        )
        self._refilled_s = now_s
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

"""Chooses the gateway that mails the alarms, and passes its ledger on to the other gateways.

Nothing here is replicated, because the mail must also leave while the disks are full. Every gateway
keeps a copy of the ledger, so a new leader of the meta group has it again after one poll.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from mailraft.v1.admin_pb2 import PollAlarmsRequest, PollAlarmsResponse
from mailraft.wire import errors

LEASE_MAX_MS: Final = 600_000
LEDGER_MAX_BYTES: Final = 1024 * 1024
_VERSION_MAX: Final = 2**63


class AlarmMailLease:
    """The lease and the latest ledger, as the leader of the meta group knows them."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._holder = ""
        self._end_s = -math.inf
        self._ledger = b""
        self._version = 0

    def poll(self, request: PollAlarmsRequest) -> PollAlarmsResponse:
        """Return the response to a gateway, without the alarms. Raises BadFieldError."""
        if request.lease_ms > LEASE_MAX_MS:
            raise errors.BadFieldError(f"lease_ms must be at most {LEASE_MAX_MS}")
        if len(request.ledger) > LEDGER_MAX_BYTES:
            raise errors.BadFieldError(f"ledger must have at most {LEDGER_MAX_BYTES} bytes")
        if request.ledger_version > _VERSION_MAX:
            raise errors.BadFieldError(f"ledger_version must be at most {_VERSION_MAX}")
        if request.ledger_version > self._version:
            self._ledger = request.ledger
            self._version = request.ledger_version
        response = PollAlarmsResponse(ledger=self._ledger, ledger_version=self._version)
        now_s = self._now_s()
        if request.gateway_id == self._holder or now_s >= self._end_s:
            self._holder = request.gateway_id
            self._end_s = now_s + request.lease_ms / 1000
            response.has_lease = request.lease_ms > 0
        return response

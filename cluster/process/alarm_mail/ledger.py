"""Decides which alarms have begun or ended, and when the operator is told. It performs no I/O.

Beginnings and ends are counted in polls, so that neither a wrong clock nor an outage of the
gateway causes one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Annotated, Final

from pydantic import BaseModel, Field

from mailraft.cluster.ops.status import is_fault
from mailraft.v1 import admin_pb2

HOUR_MS: Final = 3_600_000
POLLS_TO_BEGIN: Final = 5  # The restart of a node is over sooner.
POLLS_TO_END: Final = 10  # An alarm that returns sooner has never ended.
REMINDER_MS: Final = 24 * HOUR_MS
WARNING_REMINDER_MS: Final = 7 * REMINDER_MS  # This applies to the alarms that are no fault.
BURST_MAILS: Final = 6
MAIL_INTERVAL_MS: Final = HOUR_MS  # After a burst, one mail is allowed in this time.
ALARMS_MAX: Final = 200
_TEXT_MAX_CHARS: Final = 1_000

_TimeMs = Annotated[int, Field(ge=0, lt=2**47)]


class AlarmRecord(BaseModel):
    """An alarm that has begun, and whose end has not been mailed yet."""

    message: str
    is_critical: bool
    begin_ms: _TimeMs
    mailed_ms: _TimeMs = 0  # This is 0 until the beginning has been mailed.
    has_ended: bool = False


class AlarmLedger(BaseModel):
    """What has been mailed to an address. Gateways of different releases exchange it as JSON."""

    address: str = ""
    alarms: dict[str, AlarmRecord] = Field(default_factory=dict)
    paid_until_ms: _TimeMs = 0  # Each mail moves this time ahead by MAIL_INTERVAL_MS.

    def update(self, tracker: AlarmTracker, now_ms: int) -> None:
        """Record the alarms that have begun or ended."""
        # A time from a clock that was ahead must not silence the alarms.
        self.paid_until_ms = min(self.paid_until_ms, now_ms + BURST_MAILS * MAIL_INTERVAL_MS)
        for alarm_id, record in self.alarms.items():
            record.mailed_ms = min(record.mailed_ms, now_ms)
            if tracker.has_ended(alarm_id):
                record.has_ended = True
        for alarm in tracker.list_lasting():
            self._record_active(alarm, now_ms)

    def _record_active(self, alarm: admin_pb2.Alarm, now_ms: int) -> None:
        is_critical = alarm.severity == admin_pb2.ALARM_SEVERITY_CRITICAL
        record = self.alarms.get(alarm.id)
        if record is None:
            # Critical alarms are few, and no number of warnings may hide them.
            if len(self.alarms) >= ALARMS_MAX and not is_critical:
                return
            record = AlarmRecord(message="", is_critical=is_critical, begin_ms=now_ms)
            self.alarms[alarm.id] = record
        if is_critical and not record.is_critical:
            record.is_critical = True
            record.mailed_ms = 0
        record.has_ended = False
        # Many messages count seconds, and the ledger is written whenever it changes.
        if not record.message or (self._is_due(alarm.id, now_ms) and self._may_send(now_ms)):
            record.message = alarm.message[:_TEXT_MAX_CHARS]

    def is_mail_due(self, now_ms: int) -> bool:
        """Return whether there is news or a reminder, and the limit on mails allows another."""
        return self._may_send(now_ms) and any(self._is_due(each, now_ms) for each in self.alarms)

    def count_mail(self, now_ms: int) -> None:
        """Count a mail that may have reached the relay."""
        self.paid_until_ms = max(self.paid_until_ms, now_ms) + MAIL_INTERVAL_MS

    def mark_mailed(self, now_ms: int) -> None:
        """Record that the relay has accepted a mail, which always lists all alarms."""
        self.alarms = {key: each for key, each in self.alarms.items() if not each.has_ended}
        for record in self.alarms.values():
            record.mailed_ms = now_ms

    def _may_send(self, now_ms: int) -> bool:
        return self.paid_until_ms - now_ms <= (BURST_MAILS - 1) * MAIL_INTERVAL_MS

    def _is_due(self, alarm_id: str, now_ms: int) -> bool:
        record = self.alarms[alarm_id]
        if record.has_ended or not record.mailed_ms:
            return True
        interval_ms = REMINDER_MS if is_fault(alarm_id) else WARNING_REMINDER_MS
        return now_ms - record.mailed_ms >= interval_ms


class AlarmTracker:
    """Counts the polls in which one gateway has seen or missed each alarm."""

    def __init__(self) -> None:
        self._polls = 0
        self._active: Sequence[admin_pb2.Alarm] = ()
        self._sightings: Counter[str] = Counter()
        self._last_poll: dict[str, int] = {}

    def observe(self, alarms: Sequence[admin_pb2.Alarm]) -> None:
        """Record the result of a successful poll."""
        self._polls += 1
        self._active = alarms
        for alarm in alarms:
            self._sightings[alarm.id] += 1
            self._last_poll[alarm.id] = self._polls
        for alarm_id in list(filter(self.has_ended, self._last_poll)):
            del self._sightings[alarm_id]
            del self._last_poll[alarm_id]

    def list_lasting(self) -> list[admin_pb2.Alarm]:
        """Return the active alarms that have been seen often enough, with or without pauses."""
        return [each for each in self._active if self._sightings[each.id] >= POLLS_TO_BEGIN]

    def has_ended(self, alarm_id: str) -> bool:
        """Return whether an alarm has been absent for long enough."""
        return self._polls - self._last_poll.get(alarm_id, 0) >= POLLS_TO_END

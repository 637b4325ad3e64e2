"""Wakes a connection that waits in IDLE or with NOTIFY when other clients change its mail.

Any other connection reads the changes with its next command, so its mail is not watched.

An event is ignored if all of its MODSEQs belong to the connection's own STORE commands. Each MODSEQ
belongs to one write, so the change of another client is never taken for one of those. A node could
omit the events of the gateway that made a change, but the other sessions of that gateway need them.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Collection
from contextlib import ExitStack
from typing import Final

from mailraft.gateway.imap.sharing.watches import AccountKey, WatchPool
from mailraft.v1 import change_pb2
from mailraft.wire import tokens

# Clients leave IDLE for a few commands at a time, which cost less than subscribing again.
PAUSED_EVENTS_MAX: Final = 8
# Each connection draws its time from this range, so that the clients do not all log in at once.
OUTAGE_GRACE_RANGE_S = (30.0, 60.0)


class _MailSubscription(ExitStack):
    """The events of one account, and the MODSEQs that the connection's own STORE commands got.

    Each MODSEQ of an account belongs to one write, and an event covers all MODSEQs since the
    previous one. An event is therefore an echo if all of those are the connection's own.
    """

    def __init__(self, watch: MailWatch) -> None:
        super().__init__()
        self.is_outage_reported = False
        self._watch = watch
        self._own_modseqs = range(0)  # This is the last run of consecutive ones.
        self._examined_modseq = 0
        self._reported_modseq = 0
        # The account may have changed before the subscription began.
        self._needs_read = True

    def record_own_modseq(self, modseq: int) -> None:
        first = self._own_modseqs.start if modseq == self._own_modseqs.stop else modseq
        self._own_modseqs = range(first, modseq + 1)

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        # The first and the last event of a subscription list no mailbox. A STORE changes several if
        # a message is in several, and NOTIFY then reports the other ones.
        if len(event.change.mailboxes) != 1:
            self._needs_read = True
        if event.HasField("change"):
            self._reported_modseq = tokens.decode_state(event.change.state).modseq
        self._watch.handle_event()

    def account_deleted(self) -> None:
        self._needs_read = True
        self._watch.handle_event()

    def account_unreachable(self) -> None:
        self._watch.handle_outage(self)

    def account_recovered(self) -> None:
        self.is_outage_reported = False

    def take_change(self) -> bool:
        """Return whether another client may have changed the account since the previous call."""
        first = self._examined_modseq + 1
        last = self._reported_modseq
        is_echo = first in self._own_modseqs and last in self._own_modseqs
        has_changed = self._needs_read or (first <= last and not is_echo)
        self._examined_modseq = last
        self._needs_read = False
        return has_changed


class MailWatch:
    """Sets the event `changed` for the changes of other clients, between `resume` and `pause`.

    The event of a write can arrive before its response. Events are therefore examined only while
    the connection waits, when it knows the MODSEQs of all its own writes.
    """

    def __init__(self, pool: WatchPool, changed: asyncio.Event) -> None:
        self._pool = pool
        self._changed = changed
        self._subscriptions: dict[AccountKey, _MailSubscription] = {}
        self._is_paused = True
        self._paused_events = 0
        self._is_warning_due = False
        self._disconnect_s: float | None = None

    @property
    def must_disconnect(self) -> bool:
        """Whether the user's own account has stayed unreachable for too long after a warning."""
        if self._disconnect_s is None or not self._has_reported_outage():
            return False
        return time.monotonic() >= self._disconnect_s

    def resume(self, keys: Collection[AccountKey]) -> None:
        """Watch exactly these accounts, and set the event if they may have changed in the pause."""
        for key in self._subscriptions.keys() - keys:
            self._subscriptions.pop(key).close()
        for key in keys - self._subscriptions.keys():
            subscription = self._subscriptions[key] = _MailSubscription(self)
            subscription.enter_context(self._pool.choose_registry(key[0]).watch(*key, subscription))
        self._is_paused = False
        self._examine_events()

    def pause(self) -> None:
        """Hold back the events until `resume`, and unsubscribe if many arrive before that."""
        self._is_paused = True
        self._paused_events = 0

    def close(self) -> None:
        """Stop watching."""
        while self._subscriptions:
            _, subscription = self._subscriptions.popitem()
            subscription.close()

    def record_own_modseq(self, key: AccountKey, modseq: int) -> None:
        """Record the MODSEQ of a flag change that the connection has made and reported itself."""
        if key in self._subscriptions:
            self._subscriptions[key].record_own_modseq(modseq)

    def handle_event(self) -> None:
        """Act on an event that one of the subscriptions has recorded."""
        if not self._is_paused:
            self._examine_events()
            return
        self._paused_events += 1
        if self._paused_events >= PAUSED_EVENTS_MAX:
            self.close()

    def handle_outage(self, subscription: _MailSubscription) -> None:
        """Wake a waiting connection for a warning, once in each outage of a watched account."""
        if not self._is_paused and not subscription.is_outage_reported:
            subscription.is_outage_reported = True
            self._is_warning_due = True
            self._changed.set()

    def handle_own_outage(self) -> None:
        """Start the grace period of a warned connection, and wake the connection at its end.

        Only the user's own account counts, because the outage of a shared one must end no session.
        """
        if self._is_paused or not self._has_reported_outage():
            return
        if self._disconnect_s is None:
            self._disconnect_s = time.monotonic() + random.uniform(*OUTAGE_GRACE_RANGE_S)
        if self.must_disconnect:
            self._changed.set()

    def handle_own_recovery(self) -> None:
        """Cancel the grace period, because the user's own account is reachable again."""
        self._disconnect_s = None

    def take_outage_warning(self) -> bool:
        """Return whether the client must now be told that changes cannot be reported."""
        is_due = self._is_warning_due
        self._is_warning_due = False
        return is_due

    def _has_reported_outage(self) -> bool:
        return any(each.is_outage_reported for each in self._subscriptions.values())

    def _examine_events(self) -> None:
        for subscription in self._subscriptions.values():
            if subscription.take_change():
                self._changed.set()

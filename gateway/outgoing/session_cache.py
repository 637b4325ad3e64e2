"""Keeps SMTP sessions open for a short time, so that a burst of mail needs few connections."""

from __future__ import annotations

import asyncio
from typing import Final

from mailraft.gateway.outgoing.smtp import SmtpSession

IDLE_MAX_S: Final = 2.0  # This is the default of Postfix's smtp_connection_cache_time_limit.


class SessionCache:
    """The idle sessions of one gateway, each of which is ready for MAIL."""

    def __init__(self) -> None:
        self._timers: dict[SmtpSession, asyncio.TimerHandle] = {}

    def take(self) -> SmtpSession | None:
        """Return the session that was used last, so that the surplus ones expire."""
        if not self._timers:
            return None
        session, timer = self._timers.popitem()
        timer.cancel()
        return session

    def put(self, session: SmtpSession) -> None:
        """Keep a session until it is taken or has been idle for too long."""
        loop = asyncio.get_running_loop()
        self._timers[session] = loop.call_later(IDLE_MAX_S, self._expire, session)

    def close(self) -> None:
        """End all idle sessions."""
        while session := self.take():
            session.close()

    def _expire(self, session: SmtpSession) -> None:
        del self._timers[session]
        session.close()

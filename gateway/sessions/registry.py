"""The registry of the authenticated connections of one gateway, for all protocols."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mailraft.gateway.auth.logins import AuthenticatedUser

# A connection that is still open this long after it was asked to close is cancelled. Otherwise a
# client could keep its session by never finishing a command.
CLOSE_GRACE_S: Final = 1.0


@dataclass(eq=False, slots=True)
class ClientSession:
    """One authenticated connection of a mail client.

    `end_reason` is empty unless the server has ended the session. It is a sentence for the client
    and for the log, such as "The account was disabled".
    """

    user: AuthenticatedUser
    protocol: str  # This is "imap", "jmap", "pop3" or "managesieve".
    address: str  # This is the client's IP address, or "local" for a Unix socket.
    number: int  # Later sessions of a gateway have higher numbers.
    _task: asyncio.Task[object]
    _close: Callable[[str], None] | None
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    start_time_s: float = field(default_factory=time.time)
    end_reason: str = ""
    _cancellation: asyncio.TimerHandle | None = None

    def end(self, reason: str) -> None:
        """Close the connection. Only the first call has an effect."""
        if self.end_reason:
            return
        self.end_reason = reason
        if self._close is None:
            self._task.cancel()
        else:
            loop = asyncio.get_running_loop()
            self._cancellation = loop.call_later(CLOSE_GRACE_S, self._task.cancel)
            self._close(reason)


SessionObserver = Callable[[ClientSession], AbstractContextManager[object]]
"""A function whose context is entered when a session starts, and left when the session ends."""


class SessionRegistry:
    """The sessions of all protocols of one gateway."""

    def __init__(self) -> None:
        self._sessions: dict[ClientSession, None] = {}  # The oldest session comes first.
        self._numbers = itertools.count(1)
        self._observers: list[SessionObserver] = []

    def __iter__(self) -> Iterator[ClientSession]:
        return iter(tuple(self._sessions))

    def __contains__(self, session: object) -> bool:
        return session in self._sessions

    def add_observer(self, observer: SessionObserver) -> None:
        """Enter the observer's context for the duration of every later session."""
        self._observers.append(observer)

    @contextmanager
    def register(
        self,
        user: AuthenticatedUser,
        protocol: str,
        address: str,
        close: Callable[[str], None] | None = None,
    ) -> Iterator[ClientSession]:
        """Register the connection that the current task serves, until the block ends.

        To end the session, the registry sets its `end_reason` and cancels the task. If `close` is
        given, it is called with the reason instead, and the task is cancelled only if the block
        has not ended after CLOSE_GRACE_S.
        """
        task = asyncio.current_task()
        assert task is not None
        session = ClientSession(user, protocol, address, next(self._numbers), task, close)
        session.id = user.session_id or session.id
        self._sessions[session] = None
        try:
            with ExitStack() as observed:
                for observer in self._observers:
                    observed.enter_context(observer(session))
                yield session
        finally:
            del self._sessions[session]
            if session._cancellation is not None:
                session._cancellation.cancel()

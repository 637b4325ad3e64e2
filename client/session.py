"""The session, which provides read-your-writes and monotonic reads across replicas."""

from __future__ import annotations

import functools
import json
import threading
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict

from mailraft.wire import tokens

ACCOUNTS_MAX = 10_000
_VERSION = "1"
# This marks a deleted account whose last state is unknown. It is lower than every real state.
_DELETED_STATE = tokens.encode_state(tokens.StateToken(0, 0, 0).end)


class Session:
    """A thread-safe record of the highest state written or read for each recently used account.

    A read at Consistency.SESSION, the default, returns at least that state from any replica. This
    guarantees read-your-writes and monotonic reads. Beyond `accounts_max` accounts, the least
    recently used account is forgotten and has neither guarantee until its next response. Pass
    `token` to another client, even in another process, to continue the session there.

    For a deleted account, the session stores the end state of the incarnation (tokens.State.end).
    That state is higher than all states of the deleted account, and lower than those of a later
    account with the same id.
    """

    def __init__(self, accounts_max: int = ACCOUNTS_MAX) -> None:
        self._accounts_max = accounts_max
        self._lock = threading.Lock()
        self._states: OrderedDict[str, str] = OrderedDict()

    @classmethod
    def from_token(cls, token: str, accounts_max: int = ACCOUNTS_MAX) -> Session:
        """Return the session that was serialized as `token`.

        Raises ValueError for any other string.
        """
        try:
            if not token.startswith(_VERSION):
                raise ValueError
            pairs = json.loads(urlsafe_b64decode(token[len(_VERSION) :]))
            seen = [(str(account_id), str(state)) for account_id, state in pairs]
        except ValueError, TypeError:
            raise ValueError("the string is not a valid session token") from None
        session = cls(accounts_max)
        for account_id, state in seen:
            session.observe(account_id, state)
        return session

    @property
    def token(self) -> str:
        """The serialized session, as a string of letters, digits, '-', '_' and '='."""
        with self._lock:
            pairs = list(self._states.items())
        return _VERSION + urlsafe_b64encode(json.dumps(pairs).encode()).decode()

    def state_of(self, account_id: str) -> str:
        """Return the oldest state that a read of the account may return, or "" if any state will
        do.
        """
        return self.at_least(account_id) or ""

    def at_least(self, account_id: str) -> str | None:
        """Return the minimum state for reads of an account, like state_of, or None if it was
        deleted.
        """
        with self._lock:
            state = self._states.get(account_id, "")
            if state:
                self._states.move_to_end(account_id)
        return None if _is_end(state) else state

    def observe(self, account_id: str, state: str) -> None:
        """Record an account state from a response, unless it is empty or lower than the known
        state.
        """
        if not state:
            return
        with self._lock:
            current_state = self._states.get(account_id)
            if current_state is None or (
                state != current_state and _is_newer(state, current_state)
            ):
                self._states[account_id] = state
            self._touch(account_id)

    def deleted(self, account_id: str, state: str = "") -> None:
        """Record that an account was deleted, so that reads avoid lagging replicas that still have
        it.

        `state` is any state of the deleted account. If it is given, only a state of a later account
        with the same id clears the record. Otherwise any state clears it.
        """
        try:
            end = tokens.encode_state(_decode_state(state).end) if state else ""
        except ValueError:  # The state has the format of a newer server.
            end = ""
        if end:
            self.observe(account_id, end)
            return
        with self._lock:
            self._states[account_id] = _DELETED_STATE
            self._touch(account_id)

    def is_gone(self, account_id: str) -> bool:
        """Return True if the account was deleted and no later response has shown that it exists."""
        with self._lock:
            return _is_end(self._states.get(account_id, ""))

    def _touch(self, account_id: str) -> None:
        self._states.move_to_end(account_id)
        if len(self._states) > self._accounts_max:
            self._states.popitem(last=False)

    def forget(self, account_id: str) -> None:
        """Remove an account from the session, which gives up the session guarantees for it."""
        with self._lock:
            self._states.pop(account_id, None)


@functools.lru_cache(maxsize=1024)
def _is_end(state: str) -> bool:
    try:
        return bool(state) and _decode_state(state).is_end
    except ValueError:  # The state has the format of a newer server.
        return False


def _is_newer(state: str, current_state: str) -> bool:
    try:
        return _decode_state(state) > _decode_state(current_state)
    except ValueError:  # Only a newer server can compare these states, so the last one wins.
        return True


# A state is decoded when it arrives and again when the next state is compared with it.
_decode_state = functools.lru_cache(maxsize=1024)(tokens.decode_state)

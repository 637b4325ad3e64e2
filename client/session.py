"""What a client has seen: so that its reads never go back behind its writes or its own reads."""

from __future__ import annotations

import functools
import json
import threading
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict

from mailraft.wire import tokens

ACCOUNTS_MAX = 10_000
_VERSION = "1"
# Of an account whose last state is not known: below every state of a server.
_GONE = tokens.encode_state(tokens.State(0, 0, 0).end)


class Session:
    """The highest state that was written or read, of each of the last `accounts_max` accounts.

    Reads at Consistency.SESSION, the default, show at least that, at whatever replica: read your
    writes, and monotonic reads. An account that is forgotten (the longest unused one beyond the
    bound) has neither promise until its next reply. Hand `token` to another client, in another
    process too, and it goes on where this one is. Usable from several threads.

    Of an account that is gone it remembers the end of its life (tokens.State.end), which is above
    all states that the account had, and below those of a later one of the name.
    """

    def __init__(self, accounts_max: int = ACCOUNTS_MAX) -> None:
        self._accounts_max = accounts_max
        self._lock = threading.Lock()
        self._states: OrderedDict[str, str] = OrderedDict()

    @classmethod
    def from_token(cls, token: str, accounts_max: int = ACCOUNTS_MAX) -> Session:
        """The session that `token` was taken of. Raises ValueError for any other string."""
        try:
            if not token.startswith(_VERSION):
                raise ValueError
            pairs = json.loads(urlsafe_b64decode(token[len(_VERSION) :]))
            seen = [(str(account_id), str(state)) for account_id, state in pairs]
        except (ValueError, TypeError):
            raise ValueError("not the token of a session") from None
        session = cls(accounts_max)
        for account_id, state in seen:
            session.observe(account_id, state)
        return session

    @property
    def token(self) -> str:
        """All that is remembered, as a string of letters, digits, '-', '_' and '='."""
        with self._lock:
            pairs = list(self._states.items())
        return _VERSION + urlsafe_b64encode(json.dumps(pairs).encode()).decode()

    def state_of(self, account_id: str) -> str:
        """The state that reads of this account show at least; empty: any."""
        return self.at_least(account_id) or ""

    def at_least(self, account_id: str) -> str | None:
        """As state_of; None if it is_gone."""
        with self._lock:
            state = self._states.get(account_id, "")
            if state:
                self._states.move_to_end(account_id)
        return None if _is_end(state) else state

    def observe(self, account_id: str, state: str) -> None:
        """Remember a state from a reply, unless a higher one is remembered or it is empty."""
        if not state:
            return
        with self._lock:
            known = self._states.get(account_id)
            if known is None or (state != known and _is_above(state, known)):
                self._states[account_id] = state
            self._keep(account_id)

    def deleted(self, account_id: str, state: str = "") -> None:
        """Remember that the account is gone: there is no state to wait for, and a replica that is
        behind would still show it.

        state: the last one that it had, or any; then only states of a later account of that name
        count. Without it any state does.
        """
        try:
            end = tokens.encode_state(_decoded(state).end) if state else ""
        except ValueError:  # of a newer server
            end = ""
        if end:
            self.observe(account_id, end)
            return
        with self._lock:
            self._states[account_id] = _GONE
            self._keep(account_id)

    def is_gone(self, account_id: str) -> bool:
        """Whether it was deleted, and no reply has shown it since."""
        with self._lock:
            return _is_end(self._states.get(account_id, ""))

    def _keep(self, account_id: str) -> None:
        self._states.move_to_end(account_id)
        if len(self._states) > self._accounts_max:
            self._states.popitem(last=False)

    def forget(self, account_id: str) -> None:
        """Promise nothing of this account any more."""
        with self._lock:
            self._states.pop(account_id, None)


@functools.lru_cache(maxsize=1024)
def _is_end(state: str) -> bool:
    try:
        return bool(state) and _decoded(state).ended
    except ValueError:  # of a newer server
        return False


def _is_above(state: str, known: str) -> bool:
    try:
        return _decoded(state) > _decoded(known)
    except ValueError:  # of a newer server, whose states only it can compare: the last one counts
        return True


# What is known was new a moment ago.
_decoded = functools.lru_cache(maxsize=1024)(tokens.decode_state)

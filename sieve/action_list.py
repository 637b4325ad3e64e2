"""Collects the actions of a sequence of scripts, merges duplicates and detects conflicts.

Sequences work as in Pigeonhole. The next script runs only while an explicit or implicit keep is in
effect, and only the keep of the last script that runs stores the message.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Final, assert_never

from mailraft.sieve.actions import (
    Action,
    MarkDuplicate,
    Notification,
    Notify,
    Redirect,
    Reject,
    Store,
    Vacation,
)
from mailraft.sieve.errors import LimitExceededError, ScriptError
from mailraft.sieve.limits import Limits

_KEEP: Final = "keep"


class ActionList:
    """The actions of the scripts that have ended, and those of the current script."""

    def __init__(self, limits: Limits, default_mailbox: str) -> None:
        self._limits = limits
        self._default_mailbox = default_mailbox
        # Both are keyed by `_identify`, in the order of execution. An explicit keep has its own
        # key until `finish`, because a later script can still cancel it.
        self._committed: dict[Hashable, Action] = {_KEEP: Store(default_mailbox)}
        self._pending: dict[Hashable, Action] = {}
        self._has_implicit_keep = True

    def add(self, action: Action, *, cancels_keep: bool = False) -> None:
        """Add an action of the current script, or raise an error if it is not allowed."""
        if cancels_keep:
            self._has_implicit_keep = False
        key = _identify(action)
        if isinstance(action, Reject | Vacation) and key in self._pending:
            raise ScriptError(f"{_describe(action)} can be executed only once for a message")
        self._check_conflicts(action)
        if isinstance(action, Reject) and any(
            isinstance(other, Vacation) for other in self._committed.values()
        ):
            # An earlier script answers the message, and the sender must not get a second response.
            return
        self._put(key, action)

    def keep(self, flags: tuple[str, ...], header: bytes | None) -> None:
        """Add an explicit keep."""
        action = Store(self._default_mailbox, flags, header=header)
        self._check_conflicts(action)
        self._has_implicit_keep = False
        self._put(_KEEP, action)
        if (key := _identify(action)) in self._pending:
            # This keep repeats a `fileinto`, whose flags `finish` will use.
            _merge_into(self._pending, key, action)

    def notify(self, notification: Notification, script_index: int) -> None:
        """Add a notification for those of its recipients that do not get an earlier one."""
        notified = self._committed.keys() | self._pending.keys()
        to, cc = (
            tuple(each for each in addresses if (Notify, each.lower()) not in notified)
            for addresses in (notification.to, notification.cc)
        )
        for recipient in (*to, *cc):
            self.add(Notify(recipient, replace(notification, to=to, cc=cc), script_index))

    def cancel_notifications(self, is_cancelled: Callable[[Notification], bool]) -> None:
        """Remove some notifications of the current script."""
        self._pending = {
            key: action
            for key, action in self._pending.items()
            if not (isinstance(action, Notify) and is_cancelled(action.notification))
        }

    def discard(self) -> None:
        """Cancel the implicit keep."""
        self._has_implicit_keep = False

    def commit_script(self, flags: tuple[str, ...], header: bytes | None) -> bool:
        """End a successful script, and return whether the next one runs.

        The flags and the header are those of the implicit keep.
        """
        if self._has_implicit_keep:
            self._pending[_KEEP] = Store(self._default_mailbox, flags, header=header)
        self._committed.pop(_KEEP, None)
        for key, action in self._pending.items():
            _merge_into(self._committed, key, action)
        self._pending = {}
        self._has_implicit_keep = True
        return _KEEP in self._committed

    def abort_script(self) -> None:
        """Replace the actions of a failed script with a keep (RFC 5228 section 2.10.6)."""
        self._pending = {}
        self._committed[_KEEP] = Store(self._default_mailbox)

    def finish(self) -> tuple[Action, ...]:
        """Return the actions of all committed scripts, with at most one Store per mailbox."""
        actions: dict[Hashable, Action] = {}
        for key, action in self._committed.items():
            # A keep adds nothing to a `fileinto` of the same mailbox that precedes it.
            if key != _KEEP or _identify(action) not in actions:
                _merge_into(actions, _identify(action), action)
        return tuple(actions.values())

    def _check_conflicts(self, action: Action) -> None:
        """Enforce RFC 5429 section 2.4: a rejected message is neither delivered nor answered."""
        for other in self._pending.values():
            if (isinstance(action, Reject) and _conflicts_with_reject(other)) or (
                isinstance(other, Reject) and _conflicts_with_reject(action)
            ):
                raise ScriptError(
                    f"{_describe(action)} conflicts with an earlier {_describe(other)}"
                )

    def _put(self, key: Hashable, action: Action) -> None:
        _merge_into(self._pending, key, action)
        earlier = {key: other for key, other in self._committed.items() if key != _KEEP}
        actions = (earlier | self._pending).values()
        if len(actions) > self._limits.max_actions:
            raise LimitExceededError(f"the limit of {self._limits.max_actions} actions is exceeded")
        if sum(isinstance(other, Redirect) for other in actions) > self._limits.max_redirects:
            raise LimitExceededError(
                f"the limit of {self._limits.max_redirects} redirects is exceeded"
            )
        if sum(isinstance(other, Notify) for other in actions) > self._limits.max_notifications:
            raise LimitExceededError(
                f"the limit of {self._limits.max_notifications} notifications is exceeded"
            )


def _identify(action: Action) -> Hashable:
    """Return a key that is equal for duplicate actions (RFC 5228 section 2.10.3)."""
    match action:
        case Store():
            return Store, action.mailbox, action.mailbox_id, action.special_use.lower()
        case Redirect():
            local_part, _, domain = action.address.rpartition("@")
            return Redirect, local_part, domain.lower()
        case Notify():
            return Notify, action.recipient.lower()
        case MarkDuplicate():
            return MarkDuplicate, action.key
        case Reject() | Vacation():
            return type(action).__name__
        case _:
            assert_never(action)


def _merge_into(actions: dict[Hashable, Action], key: Hashable, action: Action) -> None:
    earlier = actions.setdefault(key, action)
    if earlier is not action and isinstance(earlier, Store) and isinstance(action, Store):
        # The last flags win (RFC 5232 section 3).
        actions[key] = replace(earlier, flags=action.flags, create=earlier.create or action.create)
    if earlier is not action and isinstance(earlier, Redirect) and isinstance(action, Redirect):
        repeated_by = earlier.repeated_by | action.repeated_by | {action.script_index}
        actions[key] = replace(earlier, repeated_by=repeated_by)


def _conflicts_with_reject(action: Action) -> bool:
    return isinstance(action, Store | Redirect | Vacation)


def _describe(action: Action) -> str:
    return "keep or fileinto" if isinstance(action, Store) else type(action).__name__.lower()

"""Incarnations, which distinguish accounts that had the same id at different times."""

from __future__ import annotations

import functools
from dataclasses import dataclass

from mailraft.v1 import account_pb2, change_pb2, common_pb2, error_pb2
from mailraft.wire import errors, tokens


@functools.lru_cache(maxsize=4096)
def get_incarnation(state: str) -> str:
    """Return the Account.incarnation of the account that a state or an etag belongs to.

    Raises ValueError for any other string.
    """
    return tokens.encode_incarnation(*tokens.decode_etag(state).incarnation)


def with_incarnation(account: account_pb2.Account) -> account_pb2.Account:
    """Return the account with its incarnation filled in, which nodes before 0.5.0 do not send."""
    if account.etag and not account.incarnation:
        account.incarnation = get_incarnation(account.etag)
    return account


@dataclass(frozen=True, slots=True)
class IncarnationGuard:
    """The incarnation that an account must have for the calls of a guarded client to succeed."""

    account_id: str
    incarnation: str

    @property
    def first_state(self) -> str:
        """A state that precedes every state of the required incarnation."""
        return tokens.encode_state(
            tokens.StateToken(*tokens.decode_incarnation(self.incarnation), 0)
        )

    def admits(self, state: str) -> bool:
        """Return True if a state is empty or belongs to the required incarnation."""
        return not state or get_incarnation(state) == self.incarnation

    def check(self, state: str) -> None:
        """Raise AccountNotFoundError if a state belongs to another incarnation.

        Nodes before 0.5.0 ignore the incarnation precondition, so the client checks their
        responses.
        """
        if not self.admits(state):
            raise errors.AccountNotFoundError(_DELETED)

    def apply(self, options: common_pb2.ReadOptions, *, explicit_min_state: bool) -> None:
        """Make a read conditional on the account still being the expected incarnation.

        `explicit_min_state` means that the caller, not the session, set `options.min_state`.
        """
        options.incarnation = self.incarnation
        if not explicit_min_state and not self.admits(options.min_state):
            # The session has seen another incarnation. Only a quorum knows which one is current.
            options.min_state = ""
            options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE

    def filter(self, event: change_pb2.WatchResponse) -> change_pb2.WatchResponse:
        """Return a watch event unchanged, or an `end` event if it is about another incarnation."""
        if event.account_id != self.account_id or self.admits(event.change.state):
            return event
        ended = change_pb2.WatchResponse(account_id=self.account_id)
        ended.end.code = errors.AccountNotFoundError.code.value[0]
        ended.end.reason, ended.end.message = error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND, _DELETED
        return ended


_DELETED = "the account was deleted, and its id now belongs to another account"

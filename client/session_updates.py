"""Functions that record account states from errors, listings and events in the session.

Later reads in the session then return at least those states.
"""

from __future__ import annotations

from mailraft.client.session import Session
from mailraft.v1 import account_pb2, change_pb2, error_pb2
from mailraft.wire import errors, tokens


def record_error(
    session: Session, account_id: str, since: str, error: errors.MailraftError
) -> None:
    """Update the session's record of an account from the error of a failed call.

    A state or etag mismatch reveals the account's current state, which the session records. An
    error that shows that the account was deleted or has lost changes marks the account as deleted
    in the session.

    `since` is an account state that the serving replica was required to have reached. Without it,
    AccountNotFoundError proves no deletion, because the replica may not have seen the account's
    creation yet.
    """
    if isinstance(error, errors.StateTooOldError):
        # The account has a new incarnation, or has lost the requested changes. Only a quorum read
        # can determine its current state.
        session.deleted(account_id)
    elif isinstance(error, errors.AccountNotFoundError) and since:
        session.deleted(account_id, since)
    elif isinstance(error.detail, error_pb2.StateMismatch):
        session.observe(account_id, error.detail.state)
    elif isinstance(error.detail, error_pb2.EtagMismatch):
        session.observe(account_id, _derive_state_from_etag(error.detail.etag))


def record_listed_account(session: Session, account: account_pb2.Account) -> None:
    """Update the session from an account in a listing, deriving the state from the account's
    etag.
    """
    session.observe(
        account.account_id, _derive_state_from_etag(account.etag, account.highest_modseq)
    )


def record_watch_event(session: Session, since: str, event: change_pb2.WatchResponse) -> None:
    """Update the session from a watch event. `since` is the last state that the watch had seen."""
    if event.HasField("end"):
        record_error(session, event.account_id, since, errors.by_reason(event.end.reason))
    else:
        session.observe(event.account_id, event.change.state)


def record_shard_changes(session: Session, response: change_pb2.WatchShardResponse) -> None:
    """Update the session with the last state of each account in a WatchShard response."""
    last = {each.account_id: each.state for each in response.changes}
    for account_id, state in last.items():  # tidy: a plain dict
        session.observe(account_id, state)


def _derive_state_from_etag(etag: str, modseq: int = 0) -> str:
    """Return the account state in an etag, advanced to at least `modseq`, or "" if it has none."""
    try:
        state = tokens.decode_etag(etag)
    except ValueError:  # The etag has a newer format, or its object is not in an account.
        return ""
    return tokens.encode_state(state._replace(modseq=max(state.modseq, modseq)))

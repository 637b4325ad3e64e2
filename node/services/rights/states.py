"""Binds the states that a delegate of single mailboxes receives to its rights.

What such a delegate sees depends on its rights, which change with its groups while the account
stays in the same state. Changes since a state are therefore listed only if the rights are the same.
"""

from __future__ import annotations

import xxhash

from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.services.base import HandlerCall
from mailraft.wire import errors, feature_levels, tokens

# A caller can synchronize from the state of these calls.
LISTINGS = frozenset(
    {
        *("ListMailboxes", "ListMessages", "SearchMessages"),
        *("QueryMessages", "ListQueryChanges", "ListChanges"),
    }
)


def bind(state: str, delegate: Delegate | None, call: HandlerCall) -> str:
    """Return a state token that also identifies the rights of a delegate of single mailboxes."""
    if delegate is None or delegate.reads_everything:
        return state
    if call.node.cluster.feature_level < feature_levels.SHARED_CHANGES:
        return state
    return tokens.encode_delegate_state(tokens.decode_state(state), _hash_rights(delegate))


def check_same_rights(since_state: str, delegate: Delegate | None, call: HandlerCall) -> None:
    """Raise STATE_TOO_OLD unless a delegate received a state with the rights that it has now."""
    if delegate is None:
        return
    expected = 0
    if not delegate.reads_everything:
        feature_levels.require(feature_levels.SHARED_CHANGES, call.node.cluster.feature_level)
        expected = _hash_rights(delegate)
    _, rights_hash = tokens.decode_delegate_state(since_state)
    if rights_hash != expected:
        raise errors.StateTooOldError(
            "the rights of the principal have changed, or since_state is not from a list that it "
            "has read; read the list again, and continue from its state"
        )


def _hash_rights(delegate: Delegate) -> int:
    grants: set[tuple[int, int]] = set()
    for record in delegate.records:
        grants.update(zip(record.mailboxes, record.rights, strict=True))
    return xxhash.xxh32_intdigest(repr(sorted(grants)).encode()) or 1

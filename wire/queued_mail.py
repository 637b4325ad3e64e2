"""Marks the outgoing mail that a caller with a restricted certificate has put into the queue.

Such a caller may be a gateway, which redirects mail under its original sender, so the store cannot
refuse the entry. The mark makes every other gateway check the sender before it uses its relay.
"""

from __future__ import annotations

import json
from typing import Final

from mailraft.v1 import document_pb2
from mailraft.wire import errors

RESTRICTED_ATTRIBUTE: Final = "restricted"


def mark_restricted(change: document_pb2.DocumentChange) -> None:
    """Mark a change of queued mail that puts an entry. Raises AccountNotAllowedError."""
    is_chunk = change.name.count("/") > 2
    if is_chunk:
        # A chunk with a due time could be listed, and would be read as an unmarked entry.
        if change.put.due_time_ms or change.update.due_time_ms:
            raise errors.AccountNotAllowedError("a chunk of queued mail cannot have a due time")
    elif change.HasField("put"):
        change.put.content = _add_mark(change.put.content)


def _add_mark(content: bytes) -> bytes:
    try:
        entry = json.loads(content)
        entry["attributes"][RESTRICTED_ATTRIBUTE] = "yes"
        return json.dumps(entry, separators=(",", ":")).encode()
    except ValueError, TypeError, KeyError, RecursionError:
        raise errors.AccountNotAllowedError(
            "a restricted certificate can write only valid queue entries of outgoing mail"
        ) from None

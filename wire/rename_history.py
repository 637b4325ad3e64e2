"""The past renames of an account, by which the feed finds the consumers of its submissions.

A rename stores the history in a document of the new account. The state machine copies it into each
feed record of a submission, because a further rename may delete the account before that is read.

Accepting a saved cursor with the new name was rejected. A consumer that runs during the rename has
already passed events of the new account when it learns that name.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

RENAMES_MAX: Final = 32


class PastRename(NamedTuple):
    """One rename. `finished_ms` is 0 until the rename has been finished."""

    old_name: str
    old_incarnation: str
    renames_domain: bool = False
    finished_ms: int = 0

    def precedes(self, time_ms: int) -> bool:
        """Return whether the rename was finished before a time."""
        return 0 < self.finished_ms < time_ms


def encode(renames: Sequence[PastRename]) -> bytes:
    """Return the content of the document, which keeps the latest renames."""
    return json.dumps(renames[-RENAMES_MAX:], separators=(",", ":")).encode()


def decode(content: bytes) -> list[PastRename]:
    """Return the renames, the oldest first. Invalid content must not stop the feed of a shard."""
    if not content:
        return []
    try:
        return [
            PastRename(str(name), str(incarnation), bool(renames_domain), int(finished_ms))
            for name, incarnation, renames_domain, finished_ms, *_ in json.loads(content)
        ]
    except OverflowError, RecursionError, TypeError, ValueError:
        return []

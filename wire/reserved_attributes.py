"""The table of the attributes that mailraft stores in accounts and mailboxes.

A key that has no row belongs to an application. The reserved keys of an object and those of
applications have separate limits. mailraft.node.mailstore.accounts.attributes applies the columns.

mailraft changes its keys by reading the map, and writing it back with a precondition and with
`keep_reserved_attributes=False`.

The state machine reads this table, so a released row must never change. A new key starts with
"mailraft.", and gets a new row with the next feature level as its `level`.

A separate map was rejected, because the processes of 0.8.0 and earlier use this one.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from mailraft.wire import feature_levels

FORWARD: Final = "mailraft.forward"
FORWARD_TIME: Final = "mailraft.forward.time_ms"
FORWARD_ONLY: Final = "mailraft.forward.only"
FORWARD_NO_SEND_AS: Final = "mailraft.forward.no_send_as"
PERSONAL_NAME: Final = "mailraft.personal_name"
TEAM: Final = "mailraft.team"
EXTERNAL_GROUP: Final = "mailraft.group.external"
CREATION: Final = "mailraft.creation"
LOAD_TEST_RUN: Final = "load-test.run"
MIGRATION: Final = "mailraft.migration"
RENAME_SOURCE: Final = "mailraft.rename.to"
RENAME_COPY: Final = "mailraft.rename.from"
DELETION: Final = "mailraft.rename.blocked_by_deletion"
RAISED_QUOTA: Final = "mailraft.copy.quota"
UNFINISHED_RESTORE: Final = "mailraft.restore.logins"
DEFAULT_MAILBOXES: Final = "imap-default-mailboxes"
KEYWORDS_PREFIX: Final = "imap-keywords:"
SUBSCRIBED_PREFIX: Final = "imap-subscribed:"

# With this prefix, the value of UNFINISHED_RESTORE names the key whose place it has taken.
DISPLACED_VALUE_PREFIX: Final = "replaces "


class ReleasedRemoval(enum.Enum):
    """The preconditions with which the processes of 0.8.0 and earlier remove a key."""

    NEVER = enum.auto()
    CONDITIONAL = enum.auto()  # The update has an etag or a state.
    WITH_INCARNATION = enum.auto()  # It also has the incarnation of the account.


@dataclass(frozen=True, slots=True)
class AttributeKind:
    """The keys that one feature stores.

    Attributes:
        description: What the keys hold, for the manual.
        patterns: The keys. A pattern that ends in a colon is a prefix.
        released_removal: How the processes of 0.8.0 and earlier remove the keys.
        needs_precondition: Whether an update without a precondition leaves the keys unchanged,
            because an outdated value would undo a step of an operation.
        is_one_setting: Whether an update that has one of the keys replaces all of them.
        level: The feature level from which the keys are reserved.
    """

    description: str
    patterns: tuple[str, ...]
    released_removal: ReleasedRemoval = ReleasedRemoval.NEVER
    needs_precondition: bool = False
    is_one_setting: bool = False
    level: int = feature_levels.RESERVED_ATTRIBUTES


AttributeTable = tuple[AttributeKind, ...]

ACCOUNT_KINDS: Final[AttributeTable] = (
    AttributeKind(
        description="the forwarding addresses and their options",
        patterns=(FORWARD, FORWARD_TIME, FORWARD_ONLY, FORWARD_NO_SEND_AS),
        released_removal=ReleasedRemoval.CONDITIONAL,
        # New addresses must not inherit the option to keep no copy.
        is_one_setting=True,
    ),
    AttributeKind(
        description="the display name in composed mail",
        patterns=(PERSONAL_NAME,),
        released_removal=ReleasedRemoval.CONDITIONAL,
    ),
    AttributeKind(description="the mark of a team mailbox", patterns=(TEAM,)),
    AttributeKind(description="the mark of an external group", patterns=(EXTERNAL_GROUP,)),
    AttributeKind(description="the request that created the account", patterns=(CREATION,)),
    AttributeKind(description="the load test that created the account", patterns=(LOAD_TEST_RUN,)),
    AttributeKind(
        description="the stage of a migration",
        patterns=(MIGRATION,),
        released_removal=ReleasedRemoval.WITH_INCARNATION,
        needs_precondition=True,
    ),
    RENAME_MARKS := AttributeKind(
        description="the marks of an unfinished rename or deletion",
        patterns=(RENAME_SOURCE, RENAME_COPY, DELETION),
        released_removal=ReleasedRemoval.CONDITIONAL,
        needs_precondition=True,
    ),
    AttributeKind(
        description="the quota from before a rename or a restore raised it",
        patterns=(RAISED_QUOTA,),
        released_removal=ReleasedRemoval.CONDITIONAL,
        needs_precondition=True,
    ),
    AttributeKind(
        description="the mark of a restore that has not yet written the passwords",
        patterns=(UNFINISHED_RESTORE,),
        released_removal=ReleasedRemoval.CONDITIONAL,
        needs_precondition=True,
    ),
)
MAILBOX_KINDS: Final[AttributeTable] = (
    AttributeKind(
        description="the mark that the default mailboxes were created",
        patterns=(DEFAULT_MAILBOXES,),
    ),
    AttributeKind(description="the letter case of keywords", patterns=(KEYWORDS_PREFIX,)),
    AttributeKind(
        description="the subscriptions to names without a mailbox",
        patterns=(SUBSCRIBED_PREFIX,),
        released_removal=ReleasedRemoval.CONDITIONAL,
    ),
)


def get_kind(
    table: AttributeTable, key: str, level: int = feature_levels.LEVEL
) -> AttributeKind | None:
    """Return the row of a key, or None if the key belongs to an application at a feature level."""
    name, colon, _ = key.partition(":")
    pattern = name + colon
    for kind in table:
        if pattern in kind.patterns and kind.level <= level:
            return kind
    return None


def count_towards_limit(
    table: AttributeTable, keys: Iterable[str], level: int = feature_levels.LEVEL
) -> int:
    """Return the number of the reserved keys or that of the other keys, whichever is greater."""
    counts = Counter(get_kind(table, key, level) is None for key in keys)
    return max(counts.values(), default=0)

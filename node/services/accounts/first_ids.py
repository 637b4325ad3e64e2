"""Chooses the numbers from which a new account counts its messages and mailboxes.

If every account counted from 1, a saved ID would name another object after a rename or a restore,
and in a cluster that replaces another one. The first numbers therefore come from the leader's
clock. The shard's clock would not do, because it stands still after a jump into the future.

A copy also starts above its source, and the state machine starts an account above its deleted
predecessor, so neither depends on a correct clock.
"""

from __future__ import annotations

from typing import Final

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import validate
from mailraft.v1.account_pb2 import IdCounters
from mailraft.wire import tokens

# No account stores this many messages in a millisecond, so its numbers stay behind the clock.
MESSAGES_PER_MS: Final = 1 << 10
# Mailbox numbers have only 32 bits, so their clock wraps around after six days. They start above
# those that an account of an earlier release can have reached, even through forced recoveries.
FIRST_MAILBOX_MIN: Final = 1 << 25
MAILBOX_CYCLE_MS: Final = 1 << 29
# A source goes on assigning numbers during a rename, and after a backup.
MESSAGE_MARGIN: Final = 1 << 32
MAILBOX_MARGIN: Final = 1 << 18
# These limits leave enough numbers for the copy, and keep mailbox numbers below 2^31.
SOURCE_MESSAGE_MAX: Final = 1 << 62
SOURCE_MAILBOX_MAX: Final = (1 << 31) - (1 << 26)


def check_source(source: IdCounters) -> None:
    """Raise BAD_FIELD if too few numbers remain above the counters of a source."""
    if source.next_message > SOURCE_MESSAGE_MAX:
        raise validate.bad_field_error(
            "source_counters.next_message", f"must be at most {SOURCE_MESSAGE_MAX}"
        )
    if source.next_mailbox > SOURCE_MAILBOX_MAX:
        raise validate.bad_field_error(
            "source_counters.next_mailbox", f"must be at most {SOURCE_MAILBOX_MAX}"
        )


def set_first_numbers(action: command_pb2.CreateAccount, source: IdCounters, now_ms: int) -> None:
    """Set the first numbers of a new account. `source` is empty unless the account is a copy."""
    message = now_ms * MESSAGES_PER_MS
    mailbox = FIRST_MAILBOX_MIN + now_ms % MAILBOX_CYCLE_MS
    highest_message = max(source.next_message, tokens.CLOCK_CREATION_INDEX_MIN)
    action.first_message = _raise_above(message, highest_message, MESSAGE_MARGIN)
    action.first_mailbox = _raise_above(mailbox, source.next_mailbox, MAILBOX_MARGIN)


def _raise_above(number: int, source: int, margin: int) -> int:
    floor = source + margin
    # The remainder keeps apart two copies of one backup in different clusters.
    return number if number >= floor else floor + number % margin

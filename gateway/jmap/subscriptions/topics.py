"""Assigns the changes of a subscription to a few topics (RFC 8030 section 5.4).

A push service keeps only the latest message of each topic for an offline device, and does not tell
whether it has delivered the previous one. A message therefore repeats the earlier states of its
topic. The names of topics are random, so a gateway replaces only messages that it knows of.

New mail has topics of its own, so that another change neither repeats EmailDelivery nor lowers its
urgency. A topic for each account would be simpler, but Google's service keeps only four topics.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

MESSAGE_MAX_BYTES = 3_993  # RFC 8291 section 4 guarantees this much plaintext.
MESSAGE_TTL_S: Final = 86_400
_NAME_BYTES: Final = 12  # Apple's service refuses a name that is not valid base64url.

type ChangedStates = dict[str, dict[str, str]]  # The keys are an account ID and a type.


@dataclass(slots=True)
class PushTopic:
    """The states of one topic. `is_pending` is set until the service has accepted them."""

    name: str
    is_urgent: bool
    create_time_ms: int
    changed: ChangedStates = field(default_factory=dict)
    is_pending: bool = False

    def encode(self) -> bytes:
        """Return the StateChange object."""
        return _encode(self.changed)

    def try_add(self, account_id: str, states: dict[str, str]) -> bool:
        """Add the states of an account unless the message is full, and return whether they fit."""
        merged = self.changed.get(account_id, {}) | states
        changed = self.changed | {account_id: merged}
        if len(changed) > 1 and len(_encode(changed)) > MESSAGE_MAX_BYTES:
            return False
        self.changed = changed
        self.is_pending = True
        return True

    def remove(self, account_id: str, types: Iterable[str]) -> None:
        """Leave some types of an account out of the following messages."""
        for each in types:
            self.changed[account_id].pop(each, None)
        if not self.changed[account_id]:
            del self.changed[account_id]
        if not self.changed:
            self.is_pending = False


class TopicSet:
    """The topics of one subscription. Each type of an account is in at most one of them."""

    def __init__(self, topics: Iterable[PushTopic] = ()) -> None:
        self.topics = list(topics)

    def list_pending(self) -> list[PushTopic]:
        """Return the topics for which a message must be sent."""
        return [each for each in self.topics if each.is_pending]

    def restrict(self, account_ids: Collection[str], types: frozenset[str]) -> None:
        """Forget the accounts that the user has lost, and the types that are no longer wanted."""
        for topic in self.topics:
            for account_id, states in list(topic.changed.items()):
                allowed = types if account_id in account_ids else frozenset()
                topic.remove(account_id, states.keys() - allowed)

    def add(self, changed: ChangedStates, now_ms: int) -> None:
        """Put new states into topics, which become pending."""
        # An old topic is abandoned, so that no state is repeated forever.
        oldest_ms = now_ms - MESSAGE_TTL_S * 1000
        self.topics = [e for e in self.topics if e.is_pending or e.create_time_ms > oldest_ms]
        for topic in self.topics:
            for account_id in topic.changed.keys() & changed.keys():
                topic.remove(account_id, changed[account_id])
        is_urgent = any("EmailDelivery" in each for each in changed.values())
        candidates = [each for each in self.topics if each.is_urgent == is_urgent]
        for account_id, states in changed.items():
            while candidates and not candidates[0].try_add(account_id, states):
                del candidates[0]
            if not candidates:
                topic = PushTopic(secrets.token_urlsafe(_NAME_BYTES), is_urgent, now_ms)
                topic.try_add(account_id, states)
                candidates.append(topic)
                self.topics.append(topic)


def _encode(changed: ChangedStates) -> bytes:
    return json.dumps({"@type": "StateChange", "changed": changed}, separators=(",", ":")).encode()

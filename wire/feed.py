"""The filter, the heartbeat and the errors of the cluster's feed, which nodes and routers share."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import xxhash

from mailraft.v1 import change_pb2, common_pb2, feed_pb2
from mailraft.wire import errors, feature_levels, heartbeats, limits, name_search, submission_events
from mailraft.wire.rename_history import PastRename
from mailraft.wire.server import account_scope

HEARTBEAT_S = heartbeats.HEARTBEAT_S
FILTER_VALUES_MAX = 1_000
RESYNCHRONIZE = (
    "to resynchronize, call WatchFeed without a cursor, keep its first cursor, read the accounts "
    "again, and resume from that cursor"
)
_TYPES = (
    common_pb2.OBJECT_TYPE_ACCOUNT,
    common_pb2.OBJECT_TYPE_MAILBOX,
    common_pb2.OBJECT_TYPE_MESSAGE,
    common_pb2.OBJECT_TYPE_SUBMISSION,
)


def make_invalid_cursor_error(cause: str) -> errors.StateTooOldError:
    return errors.StateTooOldError(
        f"the cursor is no longer valid, because {cause}; {RESYNCHRONIZE}"
    )


class EventFilter:
    """A validated FeedFilter, confined to the accounts that the caller may read.

    The constructor raises BAD_FIELD or ACCOUNT_NOT_ALLOWED for a value that can never match, which
    would otherwise look like an absence of mail.
    """

    def __init__(self, requested: feed_pb2.FeedFilter, scope: account_scope.AccountScope) -> None:
        for field, values in requested.ListFields():
            if len(values) > FILTER_VALUES_MAX:
                raise _make_field_error(field.name, f"has more than {FILTER_VALUES_MAX} elements")
        self._scope = scope
        self._causes = _parse_values(
            "causes", requested.causes, change_pb2.ChangeCause.values()[1:]
        )
        self._kinds = _parse_values("kinds", requested.kinds, change_pb2.ChangeKind.values()[1:])
        self._types = _parse_values("types", requested.types, _TYPES)
        self._roles = _parse_values(
            "mailbox_roles", requested.mailbox_roles, common_pb2.MailboxRole.values()
        )
        self._account_ids = frozenset(map(self._parse_account_id, requested.account_ids))
        self._domains = frozenset(map(self._parse_domain, requested.domains))
        # Consumers that were written for 0.7.0 do not expect these events.
        names_cause = not self._causes.isdisjoint(submission_events.CAUSES)
        self.includes_submissions = names_cause or common_pb2.OBJECT_TYPE_SUBMISSION in self._types

    @property
    def required_level(self) -> int:
        """The feature level from which shards record all events that the filter asks for."""
        if self.includes_submissions:
            return feature_levels.SUBMISSION_EVENTS
        return feature_levels.FEED

    def compute_digest(self) -> int:
        """Return a 64-bit hash that ignores the order of the values, or 0 for an empty filter."""
        lists = (
            self._causes,
            self._kinds,
            self._types,
            self._roles,
            self._account_ids,
            self._domains,
        )
        if not any(lists):
            return 0
        return xxhash.xxh3_64_intdigest(ascii([sorted(each) for each in lists]).encode())

    def matches_account(self, account_id: str) -> bool:
        if name_search.is_hidden(account_id) or account_id not in self._scope:
            return False
        if not (self._account_ids or self._domains):
            return True
        return (
            account_id in self._account_ids or name_search.get_domain(account_id) in self._domains
        )

    def follows_renames(self, renames: Sequence[PastRename], account_id: str) -> bool:
        """Return whether the account `account_id` matches by a name that it had before a rename.

        Raises ACCOUNT_NOT_ALLOWED if the consumer needs a new certificate in order to miss nothing.
        """
        matching = [each for each in renames if self.matches_account(each.old_name)]
        if not matching:
            return False
        if account_id in self._scope:
            return True
        # An account can leave on its own after the consumer has followed the rename of its domain.
        departure = next(each for each in reversed(renames) if each.old_name in self._scope)
        for rename in matching:
            name = rename.old_name
            has_left_with_domain = rename.renames_domain and departure.renames_domain
            if has_left_with_domain or name in self._account_ids or name in self._scope.patterns:
                raise errors.AccountNotAllowedError(
                    f"{name} was renamed, and the certificate does not allow access to its new "
                    "name; resume with the same filter and cursor, and with a certificate for "
                    "both names"
                )
        # One account that leaves a domain must not stop the consumer of all the others.
        return False

    def matches_event(self, event: feed_pb2.FeedEvent) -> bool:
        """Return whether an event meets all conditions other than those on its account."""
        if self._causes and event.cause not in self._causes:
            return False
        if self._kinds and event.kind not in self._kinds:
            return False
        if self._types and event.type not in self._types:
            return False
        return not self._roles or any(
            each.role in self._roles for each in (*event.mailboxes, *event.removed_from)
        )

    def _parse_account_id(self, account_id: str) -> str:
        if not 1 <= len(account_id.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
            raise _make_field_error(
                "account_ids", f"an ID must have 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes"
            )
        self._scope.check(account_id)
        return account_id

    def _parse_domain(self, text: str) -> str:
        try:
            [domain] = account_scope.normalize_domains([text])
        except ValueError as error:
            raise _make_field_error("domains", str(error)) from None
        # A pattern can match some accounts of any domain.
        if self._scope.domains and not self._scope.patterns and domain not in self._scope.domains:
            raise errors.AccountNotAllowedError(
                f"the certificate does not allow access to {domain}"
            )
        return domain


def _parse_values(field: str, values: Collection[int], known: Collection[int]) -> frozenset[int]:
    for value in values:
        if value not in known:
            raise _make_field_error(field, f"the feed has no events with the value {value}")
    return frozenset(values)


def _make_field_error(field: str, problem: str) -> errors.BadFieldError:
    return errors.BadFieldError(fields={f"filter.{field}": problem})

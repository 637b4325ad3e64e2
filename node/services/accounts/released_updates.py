"""Recognizes the updates with which the processes of 0.8.0 and earlier remove reserved attributes.

Those processes omit a key to remove it, as an application does that does not know the key. The
state machine accepts such a removal from any conditional update that changes no other attribute,
and that rule cannot change, because all releases must apply a log command alike. The leader
therefore protects the keys explicitly, unless the request has exactly the fields of a released one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import read_levels
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import account_pb2, common_pb2, mailbox_pb2
from mailraft.wire import reserved_attributes as keys

UpdateRequest = account_pb2.UpdateAccountRequest | mailbox_pb2.UpdateMailboxRequest

_QUOTA: Final = ("quota.max_bytes", "quota.max_messages")
_LIMITS: Final = (*_QUOTA, "undelete_window_ms")
# Any update can have these fields, depending on the process that sends it.
_COMMON_FIELDS: Final = ("attributes", "incarnation", "actor", "principal")


@dataclass(frozen=True, slots=True)
class ReleasedUpdate:
    """The fields of one released update, and a key of the feature whose keys it removes."""

    key: str
    required: tuple[str, ...]
    optional: tuple[str, ...] = ()

    def matches(self, fields: Collection[str]) -> bool:
        allowed = {*self.required, *self.optional, *_COMMON_FIELDS}
        return set(self.required) <= set(fields) <= allowed


_ACCOUNT_UPDATES: Final = (
    ReleasedUpdate(keys.FORWARD, ("etag",)),
    ReleasedUpdate(keys.MIGRATION, ("etag", "incarnation")),
    ReleasedUpdate(keys.RENAME_SOURCE, ("etag", "freeze_ms")),
    ReleasedUpdate(keys.RAISED_QUOTA, ("etag", *_QUOTA)),
    ReleasedUpdate(keys.UNFINISHED_RESTORE, ("etag", *_QUOTA)),
    # This update writes at least one of the limits.
    *(ReleasedUpdate(keys.PERSONAL_NAME, ("etag", "incarnation", e), _LIMITS) for e in _LIMITS),
)
# A rename gives its copy all attributes of the source at once.
_ACCOUNT_COPY: Final = ReleasedUpdate(keys.RENAME_COPY, ("if_in_state", *_LIMITS))
_MAILBOX_UPDATES: Final = (
    ReleasedUpdate(keys.SUBSCRIBED_PREFIX, ("etag",)),
    ReleasedUpdate(
        keys.SUBSCRIBED_PREFIX,
        ("if_in_state", "subscribed", "sort_order"),
        ("name", "parent_id", "role", "retention", "uid_validity"),
    ),
)


async def may_remove_reserved(request: UpdateRequest, call: HandlerCall) -> bool:
    """Return whether a released process could have sent this update to remove what it omits."""
    if not request.HasField("write_options"):  # They send this field even if it is empty.
        return False
    fields = _list_fields(request)
    if isinstance(request, mailbox_pb2.UpdateMailboxRequest):
        return any(each.matches(fields) for each in _MAILBOX_UPDATES)
    if _ACCOUNT_COPY.matches(fields):
        return _ACCOUNT_COPY.key in request.account.attributes
    removable = {_get_kind(each.key) for each in _ACCOUNT_UPDATES if each.matches(fields)}
    if not removable:
        return False
    stored = await _read_keys(request.account_id, call)
    omitted = {_get_kind(key) for key in stored if key not in request.account.attributes}
    omitted.discard(None)
    return bool(omitted) and omitted <= removable


def _list_fields(request: UpdateRequest) -> set[str]:
    """Return the names of the update's fields, of its write options and of its precondition."""
    fields = set(request.update_mask.paths)
    fields.update(field.name for field, _ in request.write_options.ListFields())
    if isinstance(request, mailbox_pb2.UpdateMailboxRequest):
        etag = request.mailbox.etag
    else:
        etag = request.account.etag
        if request.HasField("freeze_ms"):
            fields.add("freeze_ms")
    if etag:
        fields.add("etag")
    return fields


def _get_kind(key: str) -> keys.AttributeKind | None:
    return keys.get_kind(keys.ACCOUNT_KINDS, key)


async def _read_keys(account_id: str, call: HandlerCall) -> list[str]:
    """Return the keys that the account has if the precondition of the update holds.

    The read is linearizable, so it includes the change from which the caller has its etag.
    """
    level = read_levels.ResolvedReadLevel(common_pb2.CONSISTENCY_LINEARIZABLE)
    replica = call.node.replica_for_account(account_id)
    point = await read_levels.wait_for_level(replica, level, call)
    try:
        account = queries.get_account(point.view, account_id)
    except MailstoreError:  # The write reports this error, or the response to an earlier attempt.
        return []
    return [each.key for each in account.attributes]

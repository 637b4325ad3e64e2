"""The kinds and causes of the changes in the cluster's feed."""

from __future__ import annotations

import enum

from mailraft.v1 import change_pb2


class ChangeKind(enum.IntEnum):
    """What has happened to an object."""

    CREATED = change_pb2.CHANGE_KIND_CREATED
    UPDATED = change_pb2.CHANGE_KIND_UPDATED
    DESTROYED = change_pb2.CHANGE_KIND_DESTROYED


class ChangeCause(enum.IntEnum):
    """Why a message has changed. The API reference describes each cause."""

    UNSPECIFIED = change_pb2.CHANGE_CAUSE_UNSPECIFIED
    DELIVERED = change_pb2.CHANGE_CAUSE_DELIVERED
    APPENDED = change_pb2.CHANGE_CAUSE_APPENDED
    DRAFT_SAVED = change_pb2.CHANGE_CAUSE_DRAFT_SAVED
    SENT = change_pb2.CHANGE_CAUSE_SENT
    IMPORTED = change_pb2.CHANGE_CAUSE_IMPORTED
    RENAMED = change_pb2.CHANGE_CAUSE_RENAMED
    RESTORED = change_pb2.CHANGE_CAUSE_RESTORED
    COPIED = change_pb2.CHANGE_CAUSE_COPIED
    MOVED = change_pb2.CHANGE_CAUSE_MOVED
    UNDELETED = change_pb2.CHANGE_CAUSE_UNDELETED
    FLAGS_CHANGED = change_pb2.CHANGE_CAUSE_FLAGS_CHANGED
    EXPUNGED = change_pb2.CHANGE_CAUSE_EXPUNGED
    EXPIRED = change_pb2.CHANGE_CAUSE_EXPIRED
    MAILBOX_DELETED = change_pb2.CHANGE_CAUSE_MAILBOX_DELETED
    THREAD_MERGED = change_pb2.CHANGE_CAUSE_THREAD_MERGED

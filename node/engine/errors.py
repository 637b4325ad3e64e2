"""The errors of the storage engine.

An operation that raised DiskError, CorruptionError or LostWritesError is never retried on the same
handle. The runtime exits the process, and the affected replicas are quarantined. LogCorruptError,
which reports corruption in one group's log, is defined in mailraft.node.common.interfaces because
consensus catches it.
"""

from __future__ import annotations


class EngineError(Exception):
    """The base class of all errors that the storage engine raises deliberately."""


class DiskError(EngineError):
    """A write or a flush failed, so the writes since the last flush may or may not be on disk."""


class NoSpaceError(DiskError):
    """The disk has no space left. RocksDB rejects all further writes until the process restarts."""


class CorruptionError(EngineError):
    """The stored data differs from what was written."""


class FileDamagedError(CorruptionError):
    """A file of the store is corrupt or unreadable, so no data in the store can be trusted."""


class LostWritesError(EngineError):
    """The data directory lacks writes that were durable, so its replicas must not vote or serve."""


class UnknownRecordFormatError(EngineError):
    """A stored record has a format that only a newer release understands."""


class StoreLockedError(EngineError):
    """Another process has the data directory open."""


class StoreClosedError(EngineError):
    """The store was closed, or its simulated machine has crashed."""


class WrongClusterDirectoryError(EngineError):
    """The data directory belongs to another cluster."""


class WrongNodeError(EngineError):
    """The data directory belongs to another node of this cluster."""


class UnknownGroupError(EngineError):
    """This store has no replica of the requested group."""


class GroupExistsError(EngineError):
    """The store already has a replica of the group, with another id or initial configuration."""


class InvalidWriteError(EngineError):
    """A write would corrupt the log or the state, which indicates a bug in the caller.

    Examples are a gap in the log, a decreasing term, and an index that is applied twice. No part of
    the batch was written.
    """

"""The columns of the table in mailraft.wire.documents, and the values that they can have."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Literal, NamedTuple

from mailraft.wire import feature_levels

PermissionName = Literal["read", "modify", "send", "provision", "all"]


class Operation(enum.Enum):
    """An operation that copies the data of an account."""

    RENAME = enum.auto()
    RESTORE = enum.auto()
    RESTORE_INTO = enum.auto()  # This is a restore into an account with another name.
    MIGRATE = enum.auto()  # An import accepts exactly the kinds that an export writes.


class Treatment(enum.Enum):
    """What an operation does with one kind of data."""

    # The target gets the data of the source.
    COPY = enum.auto()
    # The data is written where the target has none, and is never replaced or removed.
    ADD = enum.auto()
    # The data refers to UIDs or blob ids, and is written again for those of the target.
    TRANSLATE = enum.auto()
    # The data is pending work, which becomes due in the target once the source is deleted.
    HAND_OVER = enum.auto()
    # The data is pending work that may have been done since, so the operator must ask for it.
    ON_REQUEST = enum.auto()
    # The data is neither written to the target nor removed from it.
    SKIP = enum.auto()


class Treatments(NamedTuple):
    """What each operation does with one kind of data."""

    rename: Treatment
    restore: Treatment
    restore_into: Treatment
    migrate: Treatment


class WebAccess(enum.Enum):
    """What the role web may do with documents, besides listing their names."""

    NONE = enum.auto()
    READ = enum.auto()
    READ_AND_DELETE = enum.auto()
    READ_AND_WRITE = enum.auto()
    # It may set an expiry time.
    EXPIRE = enum.auto()
    # It may read and reschedule queue entries, and delete them together with their chunks.
    MANAGE_QUEUE = enum.auto()


class DelegateAccess(enum.Enum):
    """What a principal other than the owner of the account may do with documents."""

    NONE = enum.auto()
    # An administrator of the whole account may read and change them.
    ADMINISTER = enum.auto()
    # Every append may change them.
    APPEND = enum.auto()
    # An append may change them if the principal has the right send_as.
    SEND_AS = enum.auto()


class ScopedWrite(enum.Enum):
    """What happens to the write of a certificate that is limited to some accounts."""

    ALLOW = enum.auto()
    # The queue entry gets the mark of mailraft.wire.queued_mail.
    MARK = enum.auto()
    # The write is refused, because the document affects other accounts.
    REFUSE = enum.auto()


class FullDiskPut(enum.Enum):
    """The puts that a full disk accepts, besides a small replacement with an etag."""

    NONE = enum.auto()
    # It accepts every small put, so also new documents.
    SMALL = enum.auto()
    # It accepts a replacement of any size on the condition of an etag.
    REPLACEMENT = enum.auto()


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class DataKind:
    """One kind of account data. Each default of an access rule is the strictest useful value."""

    # This noun phrase describes the data in the manual and in error messages.
    description: str
    # A pattern that ends in a slash is a prefix, and any other is the name of one document. Data
    # without patterns is not stored in documents.
    patterns: tuple[str, ...] = ()
    # In any account but `$web`, documents with these names belong to an application.
    only_in_web_account: bool = False
    # From this feature level on, these collections do not count towards an account's limit.
    collections: tuple[str, ...] = ()
    collections_level: int = feature_levels.RESERVED_COLLECTIONS
    treatments: Treatments
    # Below this feature level, an import skips the documents, because gateways may ignore them.
    import_level: int = feature_levels.DOCUMENTS

    # A limited certificate can read the content with `read`, and if this is set with `provision`.
    is_readable_with_provision: bool = False
    # A limited certificate needs all of these permissions for a change.
    write_permissions: tuple[PermissionName, ...] = ("all",)
    # If this is not empty, it replaces `write_permissions` for a deletion.
    delete_permissions: tuple[PermissionName, ...] = ()
    # These roles may not change the documents, whatever their permissions.
    read_only_roles: tuple[Literal["gateway", "service"], ...] = ()
    web_access: WebAccess = WebAccess.NONE
    delegate_access: DelegateAccess = DelegateAccess.NONE
    scoped_write: ScopedWrite = ScopedWrite.ALLOW
    full_disk: FullDiskPut = FullDiskPut.NONE
    is_audited: bool = False  # The audit log names each document that a call changes.

    @property
    def prefix(self) -> str:
        """The prefix of all documents of a kind that has a single pattern."""
        [pattern] = self.patterns
        return pattern

    def get_treatment(self, operation: Operation) -> Treatment:
        """Return what an operation does with data of this kind."""
        treatment: Treatment = getattr(self.treatments, operation.name.lower())
        return treatment

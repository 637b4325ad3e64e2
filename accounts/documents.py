"""The kinds of data that an account has besides mail, and how each operation copies them.

A document belongs to the first kind in `KINDS` that has a prefix of its name. A new kind of account
data needs a row in that table, or it is treated like the documents of an application.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from mailraft.accounts import lessons
from mailraft.accounts.addresses import former_names
from mailraft.accounts.logins import web_documents
from mailraft.accounts.queue import entries
from mailraft.accounts.scripts import memory, out_of_office
from mailraft.accounts.scripts.error_log import ERRORS_DOCUMENT
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.accounts.shares import records as share_records
from mailraft.accounts.uidls import saved_uidls
from mailraft.wire import submissions

# These documents record the progress of a restore into their account.
RESTORE_PREFIX: Final = "restore/"
# These documents record which messages and documents of their account are copies.
JOURNAL_PREFIX: Final = "copy/journal/"
# These documents are the Identity objects of JMAP (RFC 8621 section 6).
IDENTITIES_PREFIX: Final = "$identities/"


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


@dataclass(frozen=True, slots=True, eq=False)
class DataKind:
    """One kind of account data. It has no prefixes if it is not stored in documents."""

    prefixes: tuple[str, ...]
    rename: Treatment
    restore: Treatment
    restore_into: Treatment
    migrate: Treatment

    def get_treatment(self, operation: Operation) -> Treatment:
        """Return what an operation does with data of this kind."""
        treatment: Treatment = getattr(self, operation.name.lower())
        return treatment


_COPY, _ADD, _SKIP = Treatment.COPY, Treatment.ADD, Treatment.SKIP
_TRANSLATE, _HAND_OVER, _ON_REQUEST = Treatment.TRANSLATE, Treatment.HAND_OVER, Treatment.ON_REQUEST
_LEARNING_PREFIXES: Final = (lessons.PREFIX, f"{entries.PREFIX}{lessons.KIND}/")

KINDS: Final = (
    SCRIPTS := DataKind((SCRIPTS_PREFIX,), _COPY, _COPY, _COPY, _COPY),
    # Another account must not start to forward mail because of a restore.
    ACTIVE_SCRIPT := DataKind((ACTIVE_DOCUMENT,), _COPY, _COPY, _SKIP, _COPY),
    # A restore must not turn a reply on again that the user has turned off.
    OUT_OF_OFFICE := DataKind((f"{out_of_office.COLLECTION}/",), _COPY, _ADD, _SKIP, _COPY),
    # The Bcc of an Identity must not receive the mail that the user of another account writes.
    IDENTITIES := DataKind((IDENTITIES_PREFIX,), _COPY, _COPY, _SKIP, _COPY),
    SIEVE_ERROR_LOG := DataKind((ERRORS_DOCUMENT,), _COPY, _COPY, _SKIP, _COPY),
    # Without its record, a vacation reply or a quota warning would be sent again.
    SENT_MAIL_RECORDS := DataKind((f"{memory.VACATION}/", "quota/"), _COPY, _ADD, _SKIP, _COPY),
    # These records belong to the request ids of deliveries, which a restore does not change.
    REJECTIONS := DataKind((f"{memory.REJECTED}/",), _COPY, _SKIP, _SKIP, _SKIP),
    SIEVE_MEMORY := DataKind(("sieve/",), _COPY, _COPY, _SKIP, _COPY),
    UIDLS := DataKind((saved_uidls.PREFIX,), _TRANSLATE, _TRANSLATE, _SKIP, _TRANSLATE),
    LESSONS := DataKind(_LEARNING_PREFIXES, _TRANSLATE, _SKIP, _SKIP, _SKIP),
    # A copied entry could expunge the original of a message that the target no longer has.
    PENDING_MOVES := DataKind(
        (f"{entries.PREFIX}{entries.MOVE_KIND}/",), _SKIP, _SKIP, _SKIP, _SKIP
    ),
    # Without its record, a repeated request would send a mail again.
    SUBMISSIONS := DataKind((submissions.PREFIX,), _COPY, _ADD, _SKIP, _SKIP),
    # Another account has no right to the sender's address.
    SUBMITTED_MAIL := DataKind(submissions.QUEUE_PREFIXES, _HAND_OVER, _ON_REQUEST, _SKIP, _SKIP),
    QUEUED_MAIL := DataKind((entries.PREFIX,), _HAND_OVER, _ON_REQUEST, _ON_REQUEST, _SKIP),
    # Another account must not open for the tokens of this one.
    FORMER_NAMES := DataKind((former_names.PREFIX,), _COPY, _ADD, _SKIP, _SKIP),
    SHARE_VIEWS := DataKind((share_records.VIEW_PREFIX,), _COPY, _ADD, _SKIP, _SKIP),
    # Pointers follow the current rights, which the restore of an account leaves unchanged.
    SHARE_POINTERS := DataKind((share_records.PREFIX,), _COPY, _SKIP, _SKIP, _SKIP),
    # A copy could bring back a session, a token or an admin that has been revoked.
    WEB_RECORDS := DataKind((web_documents.PREFIX,), _SKIP, _SKIP, _SKIP, _SKIP),
    JOURNAL := DataKind((JOURNAL_PREFIX,), _SKIP, _SKIP, _SKIP, _SKIP),
    RESTORE_MARKERS := DataKind((RESTORE_PREFIX,), _COPY, _SKIP, _SKIP, _SKIP),
    # The letter case of keywords is stored in attributes of the INBOX.
    KEYWORD_SPELLINGS := DataKind((), _COPY, _ADD, _ADD, _ADD),
    # Passwords are migrated by `account export` and `account import`, apart from the mail.
    PASSWORDS := DataKind((), _COPY, _ADD, _SKIP, _SKIP),
    APPLICATION_DOCUMENTS := DataKind(("",), _COPY, _COPY, _COPY, _COPY),
)


def get_kind(name: str) -> DataKind:
    """Return the kind of data that a document with this name holds."""
    return next(each for each in KINDS if name.startswith(each.prefixes))


def is_portable(name: str) -> bool:
    """Return whether an export writes a document as it is, and an import accepts it."""
    return get_kind(name).migrate is Treatment.COPY


def is_queued_mail(name: str) -> bool:
    """Return whether a document is the queue entry of an outgoing mail, as opposed to a chunk."""
    return get_kind(name) in (QUEUED_MAIL, SUBMITTED_MAIL) and name.count("/") == 2


def is_script_document(name: str) -> bool:
    """Return whether a document is a Sieve script or names the active script."""
    return name.startswith(SCRIPTS_PREFIX) or name == ACTIVE_DOCUMENT

"""Classifies an account's documents for the operations that copy them.

A rename, a restore and an export treat a document by the prefix of its name. Any name that is not
listed here belongs to an application, and is copied like mail.
"""

from __future__ import annotations

from typing import Final

from mailraft.accounts import lessons
from mailraft.accounts.queue import entries
from mailraft.accounts.scripts.memory import REJECTED, VACATION
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX
from mailraft.accounts.uidls import saved_uidls

# These documents record the progress of a restore into their account.
RESTORE_PREFIX: Final = "restore/"
_LEARNING_PREFIXES: Final = (lessons.PREFIX, f"{entries.PREFIX}{lessons.KIND}/")
# These record which vacation replies and quota warnings have been sent.
_SENT_MAIL_RECORDS: Final = (f"{VACATION}/", "quota/")


def is_portable(name: str) -> bool:
    """Return whether a restore or an export may copy a document while the original may exist.

    A copy of any other document would repeat pending work, or describe another account. The
    records of rejections belong to the request ids of deliveries, which a restore does not change.
    """
    prefixes = (entries.PREFIX, lessons.PREFIX, RESTORE_PREFIX, f"{REJECTED}/")
    return not (name.startswith(prefixes) or is_uidl_document(name))


def is_uidl_document(name: str) -> bool:
    """Return whether a document holds POP3 UIDLs, which refer to the UIDs of their own account."""
    return name.startswith(saved_uidls.PREFIX)


def is_learning_document(name: str) -> bool:
    """Return whether a document belongs to spam learning, whose lessons refer to blob ids."""
    return name.startswith(_LEARNING_PREFIXES)


def is_queued_mail(name: str) -> bool:
    """Return whether a document is the queue entry of an outgoing mail, as opposed to a chunk."""
    is_entry = name.startswith(entries.PREFIX) and name.count("/") == 2
    return is_entry and not is_learning_document(name)


def is_sent_mail_record(name: str) -> bool:
    """Return whether removing a document could make a gateway send an automatic mail again."""
    return name.startswith(_SENT_MAIL_RECORDS)


def is_script_document(name: str) -> bool:
    """Return whether a document is a Sieve script or names the active script."""
    return name.startswith(SCRIPTS_PREFIX) or name == ACTIVE_DOCUMENT


def is_delivery_state(name: str) -> bool:
    """Return whether a document determines or records how its own account receives mail."""
    is_sieve_state = name.startswith("sieve/") and not name.startswith(SCRIPTS_PREFIX)
    return is_sieve_state or is_sent_mail_record(name)

"""Translates the results of a delivery into SMTP replies."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.restore_gate import (
    EMPTY_CLUSTER_REPLY,
    RESTORING_REPLY,
    EmptyClusterError,
    RestoreInProgressError,
)
from mailraft.accounts.domains.stages import NOT_MOVED_REPLY, AccountNotMovedError
from mailraft.accounts.domains.suspension import SUSPENDED_REPLY, DomainSuspendedError
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.wire import errors

log = logging.getLogger(__name__)

REPLY_MAX_BYTES: Final = 510  # RFC 5321 section 4.5.3.1.5, without the CRLF
DELIVERED: Final = "250 2.0.0 delivered"
UNKNOWN_USER: Final = "550 5.1.1 no such user"
TOO_LARGE: Final = "552 5.3.4 the message is too large"
_OUTCOMES: Final = {"2": "delivered", "4": "deferred", "5": "refused"}
_RECIPIENT_CHANGED: Final = "451 4.2.0 the recipient has changed: try again later"
# Every other error of the store is temporary.
_REPLIES: Mapping[type[errors.MailraftError], str] = {
    # The account existed at RCPT. If it was renamed, the retry finds it through its alias.
    errors.AccountNotFoundError: _RECIPIENT_CHANGED,
    BackendUnavailableError: "451 4.3.0 the user lookup has failed: try again later",
    UnusableNameError: "451 4.3.5 the login back end has named a user who cannot have an account",
    RestoreInProgressError: RESTORING_REPLY,
    EmptyClusterError: EMPTY_CLUSTER_REPLY,
    DomainSuspendedError: SUSPENDED_REPLY,
    AccountNotMovedError: NOT_MOVED_REPLY,
    errors.OverQuotaError: "452 4.2.2 the mailbox is full",
    errors.MessageTooLargeError: TOO_LARGE,
    errors.PermissionDeniedError: "451 4.7.0 the gateway is not permitted to deliver there",
}


def error_to_reply(error: errors.MailraftError) -> str:
    """Return the reply for a recipient whose lookup or delivery has failed in the store."""
    for kind, reply in _REPLIES.items():
        if isinstance(error, kind):
            return reply
    log.warning("a delivery failed: %s", error)
    return "451 4.3.0 the store is unavailable: try again later"


def classify_reply(reply: str) -> str:
    """Return whether a final reply means "delivered", "deferred" or "refused"."""
    return _OUTCOMES[reply[0]]


def append_id(reply: str, transaction_id: str) -> str:
    """Return a reply with the id that the mail log has, unless that would truncate its text."""
    extended = f"{reply} (id {transaction_id})"
    return extended if len(extended) <= REPLY_MAX_BYTES else reply

"""The reasons for which a change of rights is refused. Each message may be shown to a user."""

from __future__ import annotations

from mailraft.common.errors import ClusterError, ExitCode


class SharingError(ClusterError):
    """A change of rights or of a group is not possible."""


class UnknownGranteeError(SharingError):
    """A user or group does not exist, or is in a domain with which the owner may not share."""

    exit_code = ExitCode.NOT_FOUND
    reason = "GRANTEE_NOT_FOUND"


class InvalidGrantError(SharingError):
    """The requested rights cannot be given to this grantee, or cannot be taken from it."""

    exit_code = ExitCode.USAGE
    reason = "BAD_GRANT"


class TooManyOwnersError(SharingError):
    """A grantee has reached the limit of accounts that share mailboxes with it."""

    reason = "TOO_MANY_OWNERS"

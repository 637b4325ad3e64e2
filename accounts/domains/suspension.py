"""The error with which the mail for a suspended domain is deferred."""

from __future__ import annotations

from typing import Final

from mailraft.wire import errors

# The enhanced status code X.2.1 stands for a disabled mailbox (RFC 3463 section 3.3).
SUSPENDED_REPLY: Final = "450 4.2.1 the domain is suspended: try again later"


class DomainSuspendedError(errors.UnavailableError):
    """An address receives no mail at present, because its domain or its account's is suspended."""

    def __init__(self) -> None:
        super().__init__("the domain is suspended")

"""The reasons for which a request is refused. Each message may be shown to the caller."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from mailraft.common.errors import ClusterError, ExitCode


class AdministrationError(ClusterError):
    """A request was refused. `field` names the argument that caused this, or is empty."""

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class InvalidValueError(AdministrationError):
    """A value is malformed, or refers to something that does not exist."""

    exit_code = ExitCode.USAGE
    reason = "INVALID_VALUE"


class NotPermittedError(AdministrationError):
    """The change is outside the authority of the caller."""

    reason = "NOT_PERMITTED"


class AuthorityLimitError(NotPermittedError):
    """The change would exceed a limit of the caller."""

    reason = "LIMIT_EXCEEDED"


class StateConflictError(AdministrationError):
    """The change is not possible in the current state."""

    reason = "CONFLICT"


class NameInUseError(StateConflictError):
    """The name of something new is already in use."""

    reason = "ALREADY_EXISTS"


@contextmanager
def attribute_errors(field: str) -> Iterator[None]:
    """Attribute the errors of a rule to a field, and drop their hints, which name CLI options."""
    try:
        yield
    except AdministrationError:
        raise
    except ClusterError as error:
        raise InvalidValueError(error.message, field) from None

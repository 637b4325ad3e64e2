"""The errors of a request, of a method call and of one object (RFC 8620 sections 3.6 and 5.3)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from mailraft.wire import errors

_DESCRIPTION_MAX_CHARS: Final = 500


class HttpProblemError(Exception):
    """The whole request is refused with an HTTP status and problem details (RFC 7807)."""

    def __init__(self, status: int, detail: str, kind: str = "", **members: str) -> None:
        super().__init__(detail)
        self.status = status
        self.body = {
            "type": f"urn:ietf:params:jmap:error:{kind}" if kind else "about:blank",
            "status": status,
            "detail": detail[:_DESCRIPTION_MAX_CHARS],
            **members,
        }


class JmapError(Exception):
    """An error that is reported within a successful HTTP response."""

    def __init__(self, kind: str, description: str, **members: Any) -> None:
        super().__init__(description)
        self.kind = kind
        self.body = {"type": kind, "description": description[:_DESCRIPTION_MAX_CHARS], **members}


class MethodError(JmapError):
    """One method call fails, and the request continues with the next."""


class SetError(JmapError):
    """One object cannot be written, and the call continues with the next."""


def invalid_argument(name: str, problem: str) -> MethodError:
    """Return the error for an argument of a method."""
    return MethodError("invalidArguments", f"{name} {problem}")


def invalid_property(name: str, problem: str) -> SetError:
    """Return the error for a property of an object."""
    return SetError("invalidProperties", f"{name} {problem}", properties=[name])


_METHOD_ERRORS: Final[Mapping[type[errors.MailraftError], str]] = {
    errors.CommitUnknownError: "serverPartialFail",
    errors.AccountNotFoundError: "accountNotFound",
    errors.RightsMissingError: "forbidden",
    errors.StateTooOldError: "cannotCalculateChanges",
    errors.FilterUnsupportedError: "unsupportedFilter",
    errors.InvalidArgumentError: "invalidArguments",
    errors.LimitReachedError: "requestTooLarge",
    errors.UnavailableError: "serverUnavailable",
    errors.ResourceExhaustedError: "serverUnavailable",
    errors.TimedOutError: "serverUnavailable",
}
_SET_ERRORS: Final[Mapping[type[errors.MailraftError], str]] = {
    errors.RightsMissingError: "forbidden",
    errors.OverQuotaError: "overQuota",
    errors.LimitReachedError: "overQuota",
    errors.RateLimitedError: "rateLimit",
    errors.MessageTooLargeError: "tooLarge",
    errors.MailboxHasChildrenError: "mailboxHasChild",
    errors.MailboxNotEmptyError: "mailboxHasEmail",
    errors.SubmissionStartedError: "cannotUnsend",
    errors.RecipientSuppressedError: "forbiddenToSend",
    errors.RelayNotConfiguredError: "forbiddenToSend",
    errors.MailboxNotFoundError: "notFound",
    errors.MessageNotFoundError: "notFound",
    errors.BlobNotFoundError: "notFound",
    errors.SubmissionNotFoundError: "notFound",
    errors.BadFieldError: "invalidProperties",
}


def convert_store_error(error: errors.MailraftError) -> MethodError:
    """Return the method error for an error of the store."""
    kinds = (kind for known, kind in _METHOD_ERRORS.items() if isinstance(error, known))
    kind = next(kinds, "serverFail")
    if kind.startswith("server"):  # The message can name nodes and their addresses.
        return MethodError(kind, f"the mail store has failed with {error.name}")
    return MethodError(kind, error.message)


@contextmanager
def record_refusal(refusals: dict[str, Any], *keys: str) -> Iterator[None]:
    """Record an error that concerns only some objects under their keys, and suppress it."""
    try:
        yield
    except SetError as error:
        refusals.update(dict.fromkeys(keys, error.body))
    except errors.MailraftError as error:
        if type(error) not in _SET_ERRORS:
            raise
        refusal = SetError(_SET_ERRORS[type(error)], error.message)
        refusals.update(dict.fromkeys(keys, refusal.body))

"""Errors raised by the mail state machine and its queries."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import Message

from mailraft.internal.v1 import command_pb2
from mailraft.v1 import error_pb2

# The size limit of the reply to one command about existing messages.
REPLY_MAX_BYTES = 3 * 1024 * 1024


class UnknownFormatError(Exception):
    """A log entry has a format or a command that this version does not support.

    The replica stops instead of guessing what the entry means.
    """


class MailstoreError(Exception):
    """The mail store rejected a command or a query, with an error reason of the public API.

    `metadata` holds the error details, named like the fields of the public error detail message.
    """

    def __init__(
        self,
        reason: error_pb2.ErrorReason.ValueType,
        message: str,
        metadata: Mapping[str, int | str] | None = None,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.metadata = dict(metadata or {})

    def to_refusal(self) -> command_pb2.Refusal:
        refusal = command_pb2.Refusal(reason=self.reason, message=self.message)
        for name in sorted(self.metadata):
            refusal.metadata.add(key=name, value=str(self.metadata[name]))
        return refusal


def bad_field_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_BAD_FIELD, message)


def limit_reached_error(name: str, maximum: int) -> MailstoreError:
    return MailstoreError(
        error_pb2.ERROR_REASON_LIMIT_REACHED,
        f"limit reached: at most {maximum} {name}",
        {"max": maximum},
    )


def mailbox_not_found_error(message: str) -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_MAILBOX_NOT_FOUND, message)


def check_reply_size(outcome: Message) -> None:
    """Raise LIMIT_REACHED if a command's result is too large to be sent as a reply.

    Only messages with an extreme amount of keyword text can reach this limit.
    """
    if outcome.ByteSize() > REPLY_MAX_BYTES:
        raise limit_reached_error("bytes per reply; select fewer messages", REPLY_MAX_BYTES)

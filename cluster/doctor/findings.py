"""The result of one check, with the advice that an operator needs if it did not pass."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Status(enum.StrEnum):
    OK = "ok"
    SKIPPED = "skipped"
    WARNING = "warning"  # Mail works, but something needs attention.
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check has found out about `subject`, such as a process, a file or a parameter."""

    status: Status
    subject: str
    message: str
    advice: str = ""

    @classmethod
    def ok(cls, subject: str, message: str) -> Finding:
        return cls(Status.OK, subject, message)

    @classmethod
    def skipped(cls, subject: str, message: str, advice: str = "") -> Finding:
        return cls(Status.SKIPPED, subject, message, advice)

    @classmethod
    def warning(cls, subject: str, message: str, advice: str) -> Finding:
        return cls(Status.WARNING, subject, message, advice)

    @classmethod
    def failed(cls, subject: str, message: str, advice: str) -> Finding:
        return cls(Status.FAILED, subject, message, advice)

"""The log levels of a mailraft process."""

from __future__ import annotations

import enum


class LogLevel(enum.StrEnum):
    """The minimum severity of the messages that are logged."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"

    @classmethod
    def _missing_(cls, value: object) -> LogLevel | None:
        """Match level names case-insensitively, because Python's own names are in upper case."""
        lower = value.lower() if isinstance(value, str) else None
        return next((each for each in cls if each.value == lower), None)

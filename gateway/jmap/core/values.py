"""Validates and formats the JSON values of JMAP (RFC 8620 sections 1.2 to 1.4)."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from mailraft.gateway.jmap.core.errors import JmapError, invalid_property

type JsonObject = dict[str, Any]

INT_MAX: Final = 2**53 - 1
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_MIN_S: Final = -62_135_596_800  # These are the limits of a year with four digits.
_TIME_MAX_S: Final = 253_402_300_799
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)", re.ASCII)
_TYPE_NAMES: Final[dict[type, str]] = {
    str: "a string",
    bool: "a boolean",
    int: "an integer",
    list: "an array",
    dict: "an object",
}


class JsonMembers:
    """Reads the members of an object by type. A member that is null counts as absent."""

    def __init__(
        self, values: JsonObject, create_error: Callable[[str, str], JmapError] = invalid_property
    ) -> None:
        self.values = values
        self.create_error = create_error

    def get[T](self, name: str, kind: type[T]) -> T | None:
        """Return an optional member."""
        value = self.values.get(name)
        if value is not None and type(value) is not kind:
            raise self.create_error(name, f"must be {_TYPE_NAMES[kind]}")
        return value

    def require[T](self, name: str, kind: type[T]) -> T:
        """Return a member that must be present."""
        value = self.get(name, kind)
        if value is None:
            raise self.create_error(name, "is required")
        return value

    def get_flag(self, name: str, *, default: bool = False) -> bool:
        """Return a boolean member, or its default."""
        value = self.get(name, bool)
        return default if value is None else value

    def get_int(self, name: str, minimum: int = 0, maximum: int = INT_MAX) -> int | None:
        """Return an optional integer within a range."""
        value = self.get(name, int)
        if value is not None and not minimum <= value <= maximum:
            raise self.create_error(name, f"must be from {minimum} to {maximum}")
        return value

    def get_list[T](self, name: str, kind: type[T]) -> list[T] | None:
        """Return an optional array whose items have one type."""
        items = self.get(name, list)
        if items and any(type(each) is not kind for each in items):
            raise self.create_error(name, f"has an item that is not {_TYPE_NAMES[kind]}")
        return items

    def get_objects(self, name: str) -> dict[str, JsonObject]:
        """Return a map of objects, which is empty by default."""
        objects = self.get(name, dict) or {}
        if not all(isinstance(each, dict) for each in objects.values()):
            raise self.create_error(name, "has a value that is not an object")
        return objects

    def get_set(self, name: str) -> set[str]:
        """Return the keys of a map whose values are true.

        The RFCs allow no other value, but clients remove a key with false or null.
        """
        flags = self.get(name, dict) or {}
        if not all(isinstance(each, bool | None) for each in flags.values()):
            raise self.create_error(name, "has a value that is not a boolean")
        return {key for key, each in flags.items() if each}

    def get_date(self, name: str) -> datetime | None:
        """Return an optional Date with its offset."""
        text = self.get(name, str)
        if text is None:
            return None
        if _DATE.fullmatch(text):
            with suppress(ValueError):
                return datetime.fromisoformat(text)
        raise self.create_error(name, "must be a date such as 2030-12-24T18:00:00Z")

    def get_time_ms(self, name: str) -> int | None:
        """Return an optional Date in milliseconds since the Unix epoch."""
        date = self.get_date(name)
        return None if date is None else (date - EPOCH) // timedelta(milliseconds=1)

    def enter(self, name: str, values: JsonObject) -> JsonMembers:
        """Return a reader for a nested object, whose errors have the path of its members."""
        return JsonMembers(values, lambda key, text: self.create_error(f"{name}/{key}", text))

    def list_nested(self, name: str) -> list[JsonMembers]:
        """Return a reader for each object of an optional array."""
        items = self.get_list(name, dict) or []
        return [self.enter(f"{name}/{index}", each) for index, each in enumerate(items)]

    def allow_only(self, names: Collection[str]) -> None:
        """Refuse every other member."""
        for name in self.values:
            if name not in names:
                raise self.create_error(name, "is unknown, or cannot be set")


def format_utc_date(time_ms: int) -> str:
    """Return a UTCDate in whole seconds."""
    time_s = min(max(time_ms // 1000, _TIME_MIN_S), _TIME_MAX_S)
    return (EPOCH + timedelta(seconds=time_s)).isoformat().replace("+00:00", "Z")


def encode_json(value: object) -> bytes:
    """Return compact JSON in UTF-8."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")


def hash_json(value: object) -> str:
    """Return a digest of a value, for use in an ID or a state."""
    return hashlib.sha256(encode_json(value)).hexdigest()[:24]


def split_batches[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Yield consecutive slices of at most `size` items."""
    for start in range(0, len(items), size):
        yield items[start : start + size]

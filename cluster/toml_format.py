"""Formats values as TOML, which the standard library can only read."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def format_document(values: Mapping[str, Any]) -> str:
    """Format a mapping as a TOML document, with a table for each nested mapping."""
    return "".join(f"{line}\n" for line in _iter_lines(values, ())).lstrip("\n")


def _iter_lines(values: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[str]:
    tables = {name: value for name, value in values.items() if isinstance(value, Mapping)}
    if path and (len(tables) < len(values) or not values):
        yield ""
        yield f"[{'.'.join(map(_format_key, path))}]"
    for name, value in values.items():
        if name not in tables:
            yield f"{_format_key(name)} = {_format_value(value)}"
    for name, table in tables.items():
        yield from _iter_lines(table, (*path, name))


def _format_key(name: str) -> str:
    return name if _BARE_KEY.fullmatch(name) else _format_value(name)


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]"
    if isinstance(value, Mapping):
        pairs = (f"{_format_key(name)} = {_format_value(each)}" for name, each in value.items())
        return f"{{{', '.join(pairs)}}}"
    escaped = "".join(
        f"\\u{ord(c):04x}" if ord(c) < 0x20 or ord(c) == 0x7F or c in '"\\' else c
        for c in str(value)
    )
    return f'"{escaped}"'

"""The specifier that names a section of a message (RFC 9051 section 6.4.5)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SectionSpec:
    """A section specifier of FETCH, such as 1.2.HEADER.FIELDS (To).

    `path` is the part number, and is empty for the entire message. `text` is HEADER, HEADER.FIELDS,
    HEADER.FIELDS.NOT, TEXT, MIME or empty. `fields` holds the header field names.
    """

    path: tuple[int, ...] = ()
    text: str = ""
    fields: tuple[str, ...] = ()

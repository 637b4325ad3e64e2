"""Parses the data items of a FETCH command (RFC 9051 section 6.4.5)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from mailraft.gateway.imap.errors import BadError
from mailraft.gateway.imap.grammar.scanner import Scanner

PATH_MAX = 100
ITEMS_MAX = 100
_ATOM = re.compile(r'[^\x00-\x20\x7f-\U0010ffff(){%*"\\\]]+')
_MACROS = {
    "ALL": ("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE"),
    "FAST": ("FLAGS", "INTERNALDATE", "RFC822.SIZE"),
    "FULL": ("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE", "BODY"),
}
_PLAIN = {
    *("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE", "BODY", "BODYSTRUCTURE", "UID"),
    *("MODSEQ", "EMAILID", "THREADID", "SAVEDATE", "PREVIEW"),
}
_TEXTS = ("HEADER.FIELDS.NOT", "HEADER.FIELDS", "HEADER", "TEXT", "MIME")


@dataclass(frozen=True, slots=True)
class Section:
    """A section specifier of FETCH, such as 1.2.HEADER.FIELDS (To).

    `path` is the part number, and is empty for the entire message. `text` is HEADER, HEADER.FIELDS,
    HEADER.FIELDS.NOT, TEXT, MIME or empty. `fields` holds the header field names.
    """

    path: tuple[int, ...] = ()
    text: str = ""
    fields: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FetchItem:
    """One data item that a FETCH command requests.

    `name` is in upper case; for an item with a section it is BODY[], BINARY[] or BINARY.SIZE[].
    `label` is the name of the item in the response. `start` and `count` give a partial range in
    bytes. `peek` is false if fetching the item sets the Seen flag.
    """

    name: str
    label: str
    section: Section | None = None
    start: int = 0
    count: int | None = None
    peek: bool = True


_OLD = {
    "RFC822": FetchItem("BODY[]", "RFC822", Section(), peek=False),
    "RFC822.HEADER": FetchItem("BODY[]", "RFC822.HEADER", Section(text="HEADER")),
    "RFC822.TEXT": FetchItem("BODY[]", "RFC822.TEXT", Section(text="TEXT"), peek=False),
}


def fetch_items(words: Scanner) -> tuple[FetchItem, ...]:
    """Parse a single FETCH item, a macro such as ALL, or a parenthesized list of items."""
    for macro, names in _MACROS.items():
        if words.peek(macro.encode()) and not words.peek(macro.encode() + b"."):
            words.expect(macro.encode())
            return tuple(FetchItem(name, name) for name in names)
    found = words.one_or_listed(lambda: _item(words))
    if len(found) > ITEMS_MAX:
        raise BadError(f"Too many FETCH items; the limit is {ITEMS_MAX}", "LIMIT")
    return tuple(dict.fromkeys(found))


def _item(words: Scanner) -> FetchItem:
    for start in ("BODY.PEEK", "BODY", "BINARY.PEEK", "BINARY.SIZE", "BINARY"):
        if words.skip(start.encode() + b"["):
            return _bytes(words, start)
    name = words.atom()
    if name in _OLD:
        return _OLD[name]
    if name == "PREVIEW" and words.skip(b" (LAZY"):
        while words.skip(b" LAZY"):
            pass
        words.expect(b")")
    if name not in _PLAIN:
        raise BadError(f"Unknown FETCH item {name}")
    return FetchItem(name, name)


def _bytes(words: Scanner, start: str) -> FetchItem:
    section = section_of(words)
    words.expect(b"]")
    kind = start.removesuffix(".PEEK")
    if kind != "BODY" and section.text:
        raise BadError(f"{kind} accepts only a part number as its section")
    label = f"{kind}[{_label(section)}]"
    begin, count = 0, None
    if kind != "BINARY.SIZE" and words.skip(b"<"):
        begin = words.number(2**63 - 1)
        words.expect(b".")
        count = words.number(2**63 - 1)
        if not count:
            raise BadError("The length of a partial fetch must not be 0")
        words.expect(b">")
        label += f"<{begin}>"
    return FetchItem(f"{kind}[]", label, section, begin, count, start != kind or "SIZE" in kind)


def section_of(words: Scanner) -> Section:
    """Parse a section specifier, from after its opening bracket up to its closing bracket."""
    path: list[int] = []
    while not words.peek(b"]"):
        for text in _TEXTS:
            if words.skip(text.encode()):
                if text == "MIME" and not path:
                    raise BadError("The section MIME requires a part number")
                fields: tuple[str, ...] = ()
                if text.startswith("HEADER.FIELDS"):
                    words.space()
                    fields = tuple(words.listed(words.text))
                return Section(tuple(path), text, fields)
        path.append(words.number())
        if not path[-1] or len(path) > PATH_MAX:
            raise BadError("Invalid part number")
        if not words.skip(b"."):
            break
    return Section(tuple(path))


def _label(section: Section) -> str:
    parts = [str(number) for number in section.path]
    if section.text:
        parts.append(section.text)
    label = ".".join(parts)
    if section.fields:
        label += f" ({' '.join(_field(each) for each in section.fields)})"
    return label


def _field(name: str) -> str:
    """Format a header field name for a response: as an atom if possible, otherwise quoted."""
    if _ATOM.fullmatch(name):
        return name
    if not name.isprintable() or not name.isascii():
        raise BadError("Invalid header field name")
    return '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'

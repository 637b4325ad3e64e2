"""Parses the data items of a FETCH command (RFC 9051 section 6.4.5)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from mailraft.gateway.imap.grammar.scanner import CommandScanner
from mailraft.gateway.mailboxes.imap_errors import BadError
from mailraft.gateway.mailboxes.section_spec import SectionSpec

PATH_MAX = 100
ITEMS_MAX = 100
_ATOM = re.compile(r'[^\x00-\x20\x7f-\U0010ffff(){%*"\\\]]+')
_MACROS = {
    "ALL": ("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE"),
    "FAST": ("FLAGS", "INTERNALDATE", "RFC822.SIZE"),
    "FULL": ("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE", "BODY"),
}
_SIMPLE_ITEMS = {
    *("FLAGS", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE", "BODY", "BODYSTRUCTURE", "UID"),
    *("MODSEQ", "EMAILID", "THREADID", "SAVEDATE", "PREVIEW"),
}
_SECTION_TEXTS = ("HEADER.FIELDS.NOT", "HEADER.FIELDS", "HEADER", "TEXT", "MIME")


@dataclass(frozen=True, slots=True)
class FetchItem:
    """One data item that a FETCH command requests.

    `name` is in upper case; for an item with a section it is BODY[], BINARY[] or BINARY.SIZE[].
    `label` is the name of the item in the response. `start` and `count` give a partial range in
    bytes. `peek` is false if fetching the item sets the Seen flag.
    """

    name: str
    label: str
    section: SectionSpec | None = None
    start: int = 0
    count: int | None = None
    peek: bool = True


_RFC822_ITEMS = {
    "RFC822": FetchItem("BODY[]", "RFC822", SectionSpec(), peek=False),
    "RFC822.HEADER": FetchItem("BODY[]", "RFC822.HEADER", SectionSpec(text="HEADER")),
    "RFC822.TEXT": FetchItem("BODY[]", "RFC822.TEXT", SectionSpec(text="TEXT"), peek=False),
}


def parse_fetch_items(scanner: CommandScanner) -> tuple[FetchItem, ...]:
    """Parse a single FETCH item, a macro such as ALL, or a parenthesized list of items."""
    for macro, names in _MACROS.items():
        if scanner.peek(macro.encode()) and not scanner.peek(macro.encode() + b"."):
            scanner.expect(macro.encode())
            return tuple(FetchItem(name, name) for name in names)
    items = scanner.read_item_or_list(lambda: _parse_item(scanner))
    if len(items) > ITEMS_MAX:
        raise BadError(f"Too many FETCH items; the limit is {ITEMS_MAX}", "LIMIT")
    return tuple(dict.fromkeys(items))


def _parse_item(scanner: CommandScanner) -> FetchItem:
    for start in ("BODY.PEEK", "BODY", "BINARY.PEEK", "BINARY.SIZE", "BINARY"):
        if scanner.skip(start.encode() + b"["):
            return _parse_section_item(scanner, start)
    name = scanner.read_atom()
    if name in _RFC822_ITEMS:
        return _RFC822_ITEMS[name]
    if name == "PREVIEW" and scanner.skip(b" (LAZY"):
        while scanner.skip(b" LAZY"):
            pass
        scanner.expect(b")")
    if name not in _SIMPLE_ITEMS:
        raise BadError(f"Unknown FETCH item {name}")
    return FetchItem(name, name)


def _parse_section_item(scanner: CommandScanner, start: str) -> FetchItem:
    section = parse_section(scanner)
    scanner.expect(b"]")
    kind = start.removesuffix(".PEEK")
    if kind != "BODY" and section.text:
        raise BadError(f"{kind} accepts only a part number as its section")
    label = f"{kind}[{_format_section(section)}]"
    offset, count = 0, None
    if kind != "BINARY.SIZE" and scanner.skip(b"<"):
        offset = scanner.read_number(2**63 - 1)
        scanner.expect(b".")
        count = scanner.read_number(2**63 - 1)
        if not count:
            raise BadError("The length of a partial fetch must not be 0")
        scanner.expect(b">")
        label += f"<{offset}>"
    return FetchItem(f"{kind}[]", label, section, offset, count, start != kind or "SIZE" in kind)


def parse_section(scanner: CommandScanner) -> SectionSpec:
    """Parse a section specifier, from after its opening bracket up to its closing bracket."""
    path: list[int] = []
    while not scanner.peek(b"]"):
        for text in _SECTION_TEXTS:
            if scanner.skip(text.encode()):
                if text == "MIME" and not path:
                    raise BadError("The section MIME requires a part number")
                fields: tuple[str, ...] = ()
                if text.startswith("HEADER.FIELDS"):
                    scanner.expect_space()
                    fields = tuple(scanner.read_list(scanner.read_text))
                return SectionSpec(tuple(path), text, fields)
        path.append(scanner.read_number())
        if not path[-1] or len(path) > PATH_MAX:
            raise BadError("Invalid part number")
        if not scanner.skip(b"."):
            break
    return SectionSpec(tuple(path))


def _format_section(section: SectionSpec) -> str:
    parts = [str(number) for number in section.path]
    if section.text:
        parts.append(section.text)
    label = ".".join(parts)
    if section.fields:
        label += f" ({' '.join(_format_field_name(each) for each in section.fields)})"
    return label


def _format_field_name(name: str) -> str:
    """Format a header field name for a response: as an atom if possible, otherwise quoted."""
    if _ATOM.fullmatch(name):
        return name
    if not name.isprintable() or not name.isascii():
        raise BadError("Invalid header field name")
    return '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'

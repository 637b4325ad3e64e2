"""Extracts the visible text of HTML, without tags, comments, styles and scripts.

Inline tags do not split words. Extraction accepts any input and takes linear time.
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable, Iterator
from typing import Final

# These tags separate words. As in browsers, all other tags, including unknown ones, are inline.
BLOCK_TAGS: Final = frozenset((
    "address", "article", "aside", "blockquote", "body", "br", "caption", "center", "dd", "details",
    "dialog", "dir", "div", "dl", "dt", "fieldset", "figcaption", "figure", "footer", "form",
    "frame", "h1", "h2", "h3", "h4", "h5", "h6", "head", "header", "hr", "html", "iframe", "legend",
    "li", "main", "menu", "nav", "ol", "optgroup", "option", "p", "pre", "section", "select",
    "table", "tbody", "td", "textarea", "tfoot", "th", "thead", "tr", "ul",
))  # fmt: skip
_LINKS: Final = frozenset(("a", "area"))
_INVISIBLE_TAGS: Final = frozenset(("script", "style", "title", "xml"))
# After this many tags, the rest is stripped by a cheaper rule in which every tag separates words.
TAGS_MAX: Final = 100_000

_NAME = re.compile(r"/?([a-zA-Z][^\s/>]{0,32})")
_ALT = re.compile(r"""\salt\s*=\s*(?:"([^"]*)|'([^']*)|([^\s"'>]+))""", re.IGNORECASE)
_HREF = re.compile(r"""\shref\s*=\s*(?:"([^"]*)|'([^']*)|([^\s"'>]+))""", re.IGNORECASE)
# In an attribute, "&copy=1" is a query parameter: a character reference needs its semicolon.
_BARE_AMPERSAND = re.compile(r"&(?!#|\w{1,32};)")
_OPEN_VALUE = re.compile(r'=\s*"[^"]*\Z')
_TAG = re.compile(r"<[^<>]*>")
# html.unescape() raises an exception for numeric references with more than 4,300 digits.
_LONG_NUMBER = re.compile(r"&#[xX]?[0-9a-fA-F]{20,};?")


def extract_text(source: str, links: list[str] | None = None) -> str:
    """Return the visible text of HTML, and append its link targets to `links` if that is given."""
    return unescape_references("".join(iter_text_runs(source, [] if links is None else links)))


def _complete_tag(tag: str, text: str) -> tuple[str, str]:
    """Repair a tag that was split at a ">" inside a quoted attribute value.

    Return the complete tag and the text after it.
    """
    if tag.count('"') % 2 and _OPEN_VALUE.search(tag):
        value, _, rest = text.partition('"')
        attributes, closes, remainder = rest.partition(">")
        if closes:
            return f'{tag}>{value}"{attributes}', remainder
    return tag, text


def _find_link_target(tag: str) -> str:
    href = _HREF.search(tag)
    target = href[1] or href[2] or href[3] or "" if href else ""
    return unescape_references(_BARE_AMPERSAND.sub("&amp;", target))


def unescape_references(text: str) -> str:
    """Replace the named and numeric HTML character references in a text with their characters."""
    return html.unescape(_LONG_NUMBER.sub("", text)) if "&" in text else text


def _find_text_after(terminator: str, piece: str) -> str | None:
    """Return the text after the end of a comment, style or script, or None if it continues."""
    if terminator == "-->":
        _, closes, text = piece.partition(terminator)
        return text if closes else None
    tag, closes, text = piece.partition(">")
    return text if closes and tag.lower().startswith(terminator) else None


def iter_text_runs(
    source: str, links: list[str], on_tag: Callable[[str, bool], None] | None = None
) -> Iterator[str]:
    """Yield the text between the tags, still escaped, and a space for each tag in BLOCK_TAGS.

    `on_tag` first receives the name of each tag, and whether it is an end tag.
    """
    first, *pieces = source.split("<", TAGS_MAX)
    yield first
    rest = pieces.pop() if len(pieces) == TAGS_MAX else ""
    terminator = ""  # The terminator of the comment, style or script that is being skipped.
    for piece in pieces:
        if terminator:
            if (after := _find_text_after(terminator, piece)) is not None:
                terminator = ""
                yield after
            continue
        if piece.startswith("!--"):
            _, closes, text = piece[1:].partition("-->")
            terminator = "" if closes else "-->"
            yield text
            continue
        tag, _, text = piece.partition(">")
        name = _NAME.match(tag)
        if name is None:
            yield text if tag[:1] in ("!", "?", "/") else f"<{piece}"
            continue
        complete_tag, text = _complete_tag(tag, text)
        if name[1].lower() in _LINKS and (target := _find_link_target(complete_tag)):
            links.append(target)
        if on_tag is not None:
            on_tag(name[1].lower(), tag.startswith("/"))
        match name[1].lower():
            case "img" | "area":
                alt = _ALT.search(tag)
                yield f" {alt[1] or alt[2] or alt[3] or ''} " if alt else ""
            case found if found in _INVISIBLE_TAGS and "/" not in (tag[0], tag[-1]):
                terminator = f"/{found}"
                continue
            case found if found in BLOCK_TAGS:
                yield " "
            case _:
                pass
        yield text
    if rest:
        yield _TAG.sub(" ", f"<{rest}")

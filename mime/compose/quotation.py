"""Places the HTML of an original within that of a reply or a forward.

A quotation is sent under the name of the user who replies. It is therefore rebuilt from the
text, the structure and the links of the original. Copied markup could hide the reply with a style,
load a tracking image, or close the quotation and continue as the user's own words.
"""

from __future__ import annotations

import html
import re
from collections.abc import Collection
from typing import Final

from mailraft.mime.html_text import BLOCK_TAGS, iter_text_runs, unescape_references

_HEADINGS: Final = frozenset(("h1", "h2", "h3", "h4", "h5", "h6"))
_KEPT_TAGS: Final = _HEADINGS | frozenset((
    "a", "b", "blockquote", "code", "del", "div", "em", "i", "ins", "li", "ol", "p", "pre", "s",
    "strike", "strong", "sub", "sup", "table", "td", "th", "tr", "u", "ul",
))  # fmt: skip
_WRAPPER_TAGS: Final = frozenset(("html", "head", "body", "thead", "tbody", "tfoot"))
_PARENT_TAGS: Final = {"li": ("ol", "ul"), "tr": ("table",), "td": ("tr",), "th": ("tr",)}
_DEPTH_MAX: Final = 64
_END_TAG = re.compile(r"</(?:body|html)\s*+>", re.IGNORECASE)


def remove_end_tags(document: str) -> str:
    """Return HTML without </body> and </html>, at which some mail clients stop displaying it."""
    return _END_TAG.sub("", document)


def append_to_body(document: str, markup: str) -> str:
    """Return an HTML document or fragment with further markup at the end of its body."""
    end_tags = _END_TAG.findall(document)
    return "".join([remove_end_tags(document), markup, *end_tags])


def sanitize_html(source: str) -> str:
    """Return the text, structure and links of HTML as a fragment whose tags are balanced."""
    writer = _FragmentWriter()
    for run in iter_text_runs(source, writer.links, writer.add_tag):
        writer.pieces.append(html.escape(unescape_references(run), quote=False))
    writer.close_to_depth(0)
    return "".join(writer.pieces).strip()


class _FragmentWriter:
    """Writes only the nestings that a browser keeps, so that no end tag closes the quotation."""

    def __init__(self) -> None:
        self.pieces: list[str] = []
        self.links: list[str] = []
        self._open_tags: list[str] = []

    def add_tag(self, name: str, is_end: bool) -> None:
        target = self.links.pop() if self.links else ""
        if is_end and name in self._open_tags:
            self.close_to_depth(self._find_depth((name,)) - 1)
        elif not is_end and self._prepare_parent(name):
            is_link = target.lower().startswith(("http:", "https:", "mailto:"))
            self.pieces.append(f'<a href="{html.escape(target)}">' if is_link else f"<{name}>")
            self._open_tags.append(name)
        elif name in BLOCK_TAGS and name not in _WRAPPER_TAGS:
            self.pieces.append("<hr>" if name == "hr" else "<br>")

    def close_to_depth(self, depth: int) -> None:
        while len(self._open_tags) > depth:
            self.pieces.append(f"</{self._open_tags.pop()}>")

    def _prepare_parent(self, name: str) -> bool:
        """Close the elements that a start tag ends, and return whether the tag can be written."""
        if name not in _KEPT_TAGS or len(self._open_tags) >= _DEPTH_MAX:
            return False
        if name in BLOCK_TAGS and "p" in self._open_tags:
            self.close_to_depth(self._open_tags.index("p"))
        if name in _PARENT_TAGS:
            depth = self._find_depth(_PARENT_TAGS[name])
            if depth:
                self.close_to_depth(depth)
            return depth > 0
        if name in _HEADINGS and self._find_depth(_HEADINGS):
            return False
        return not self._open_tags or self._open_tags[-1] not in ("table", "tr")

    def _find_depth(self, names: Collection[str]) -> int:
        """Return the depth of the innermost open element with one of the names, or 0."""
        depths = (depth for depth, name in enumerate(self._open_tags, 1) if name in names)
        return max(depths, default=0)

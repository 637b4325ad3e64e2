"""Converts HTML to plain text with its lines, lists, quotations and links, in linear time."""

from __future__ import annotations

import re
from typing import Final

from mailraft.mime.html_text import BLOCK_TAGS, iter_text_runs, unescape_references

_PARAGRAPH_TAGS: Final = frozenset(("p", "blockquote", "pre", "ol", "ul", "h1", "h2", "h3", "hr"))
_CELL_TAGS: Final = frozenset(("td", "th"))
_QUOTE_DEPTH_MAX: Final = 16
_EMPTY_LINES = re.compile(r"\n{3,}")


def convert_to_lines(source: str) -> str:
    """Return the text that a browser would show for HTML, with the target after each link."""
    writer = _LineWriter()
    for run in iter_text_runs(source, writer.links, writer.add_tag):
        writer.add_text(unescape_references(run))
    writer.end_line()
    return _EMPTY_LINES.sub("\n\n", "\n".join(writer.lines)).strip("\n")


class _LineWriter:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.links: list[str] = []
        self._runs: list[str] = []
        self._quote_depth = 0
        self._is_preformatted = False
        self._follows_block_tag = False

    def add_text(self, text: str) -> None:
        if self._follows_block_tag:  # This is the space that stands for the tag.
            self._follows_block_tag = False
            return
        first, *others = text.split("\n") if self._is_preformatted else [text]
        if first:
            self._runs.append(first)
        for line in others:
            self.end_line(keep_empty=True)
            self._runs.append(line)

    def add_tag(self, name: str, is_end: bool) -> None:
        if name == "a" and is_end:
            self._add_link_target()
        if name not in BLOCK_TAGS or name in _CELL_TAGS:
            return
        self._follows_block_tag = True
        self.end_line(keep_empty=name == "br")
        if name == "blockquote":
            self._quote_depth = max(0, self._quote_depth + (-1 if is_end else 1))
        elif name == "pre":
            self._is_preformatted = not is_end
        elif name == "li" and not is_end:
            self._runs.append("- ")
        if name in _PARAGRAPH_TAGS:
            self.lines.append("")

    def _add_link_target(self) -> None:
        target = self.links[-1] if self.links else ""
        self.links.clear()
        is_shown = bool(self._runs) and self._runs[-1].strip() == target
        if target.startswith(("http:", "https:")) and not is_shown:
            self._runs.append(f" <{target}>")

    def end_line(self, *, keep_empty: bool = False) -> None:
        line = "".join(self._runs).rstrip()
        self._runs.clear()
        if not self._is_preformatted:
            line = " ".join(line.split())
        if line or keep_empty:
            prefix = "> " * min(self._quote_depth, _QUOTE_DEPTH_MAX)
            self.lines.append((prefix + line).rstrip())

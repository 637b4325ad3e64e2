"""Parses Markdown pages as a repository browser does: their anchors, links and code."""

import os
import posixpath
import re
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
CONTENTS = "docs/README.md"
MARKDOWN = MarkdownIt("commonmark").enable(["table", "strikethrough"])
HTML_TARGET = re.compile(r'\b(?:href|src|srcset)="([^"]*)"')
# Build products and sample data say nothing about the current product.
_IGNORED = re.compile(
    r"(?:build|dist|tests/data|tests/golden/[^/]+|(?:.*/)?(?:\.(?!ci$)[^/]+|__pycache__|node_modules)"
    r"|.*\.egg-info|examples/\w+/(?:api|build))"
)


class Code(NamedTuple):
    """A code span or block. `info` is the text after an opening fence, and None for a span."""

    line: int
    text: str
    info: str | None


class Page:
    """One Markdown file, whose path is relative to the root of the repository."""

    def __init__(self, path: str, text: str) -> None:
        self.path, self.text = path, text

    @cached_property
    def tokens(self) -> list[Token]:
        """The block tokens. Each heading has the `id` that GitHub gives it."""
        tokens, seen = MARKDOWN.parse(self.text), Counter[str]()
        for index, token in enumerate(tokens):
            if token.type == "heading_open":
                title = extract_text(tokens[index + 1]).lower()
                slug = re.sub(r"[^\w -]", "", title).replace(" ", "-")
                token.attrs["id"] = f"{slug}-{seen[slug]}" if seen[slug] else slug
                seen[slug] += 1
        return tokens

    @cached_property
    def anchors(self) -> set[str]:
        """The fragments that a link to this page may have."""
        return {str(each.attrs["id"]) for each in self.tokens if each.type == "heading_open"}

    def walk(self) -> Iterator[tuple[int, Token]]:
        """Yield every block token and inline token with its line number."""
        line = 1
        for token in self.tokens:
            line = token.map[0] + 1 if token.map else line
            yield line, token
            for child in token.children or ():
                line += child.type == "softbreak"
                yield line, child

    def list_links(self) -> Iterator[tuple[int, str]]:
        """Yield the line number and the target of every link and image."""
        for line, token in self.walk():
            if token.type in ("link_open", "image"):
                yield line, str(token.attrs.get("href", token.attrs.get("src")))
            elif token.type.startswith("html_"):
                yield from ((line, each) for each in HTML_TARGET.findall(token.content))

    def list_code(self) -> Iterator[Code]:
        """Yield the code spans and code blocks in order."""
        for line, token in self.walk():
            if token.type == "code_inline":
                yield Code(line, token.content, None)
            elif token.type in ("fence", "code_block"):
                yield Code(line, token.content, token.info.strip())

    def resolve(self, target: str) -> tuple[str, str] | None:
        """Return the path and the anchor of a link target, or None if it is on another host."""
        url = urlsplit(target)
        if url.scheme or url.netloc:
            return None
        path = posixpath.join(posixpath.dirname(self.path), unquote(url.path))
        return posixpath.normpath(path) if url.path else self.path, unquote(url.fragment)


class Repository:
    """The pages and the source files of a checkout."""

    def __init__(self, root: Path = ROOT) -> None:
        self.root = root

    @cached_property
    def pages(self) -> dict[str, Page]:
        """The Markdown files by their paths."""
        return {path: Page(path, self._read(path)) for path in self._paths if path.endswith(".md")}

    @cached_property
    def sources(self) -> dict[str, str]:
        """The text of all other handwritten files by their paths."""
        skipped = re.compile(r"\.(?:md|png|svg|so)$|_pb2")
        return {path: self._read(path) for path in self._paths if not skipped.search(path)}

    @cached_property
    def _paths(self) -> list[str]:
        paths = []
        for directory, children, files in os.walk(self.root):
            base = Path(directory).relative_to(self.root)
            children[:] = [each for each in children if not _IGNORED.fullmatch(str(base / each))]
            paths += [str(base / each) for each in files]
        return sorted(paths)

    def _read(self, path: str) -> str:
        return (self.root / path).read_text("utf-8", errors="replace")


def extract_text(inline: Token) -> str:
    """Return the text of an inline token without its markup."""
    children = inline.children or ()
    return "".join(each.content for each in children if each.type in ("text", "code_inline"))

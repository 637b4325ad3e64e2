"""Finds links and references that lead nowhere, and images that some readers cannot use."""

import re
from collections.abc import Iterator

from manual.pages import CONTENTS, Page, Repository

_REFERENCE = re.compile(r"(?<![\w/])(docs/[\w/-]*\w(?:\.[a-z]+)?)(?:#([\w-]+))?(?![\w{/-])")


def check_links(repository: Repository, page: Page) -> Iterator[tuple[int, str]]:
    """Yield the line number and the description of each broken link or image of a page."""
    for line, target in page.list_links():
        resolved = page.resolve(target)
        if resolved and (problem := _check_target(repository, *resolved)):
            yield line, problem
    for line, token in page.walk():
        images = [(token.attrs["src"], token.content)] if token.type == "image" else []
        if token.type.startswith("html_"):
            for tag in re.findall(r"<img\b[^>]*>", token.content):
                attributes = dict(re.findall(r'(\w+)="([^"]*)"', tag))
                images.append((attributes.get("src", ""), attributes.get("alt", "")))
        for source, alternative in images:
            if not alternative.strip():
                yield line, f"the image {source} has no text alternative"
            if page.resolve(source) is None:
                yield line, f"the image {source} is on another host"


def check_references(repository: Repository, text: str) -> Iterator[tuple[int, str]]:
    """Yield each reference in a source file to a page or a section that does not exist."""
    for match in _REFERENCE.finditer(text) if "docs/" in text else ():
        if problem := _check_target(repository, match[1], match[2]):
            yield text.count("\n", 0, match.start()) + 1, problem


def find_unlisted_pages(repository: Repository) -> set[str]:
    """Return the pages of the manual that the table of contents omits."""
    contents = repository.pages[CONTENTS]
    targets = filter(None, (contents.resolve(target) for _, target in contents.list_links()))
    listed = {CONTENTS, *(path for path, _ in targets)}
    return {
        path
        for path in repository.pages
        if path.startswith("docs/") and listed.isdisjoint([path, path.rpartition("/")[0]])
    }


def _check_target(repository: Repository, path: str, anchor: str | None) -> str | None:
    if path.startswith(("/", "..")) or not (repository.root / path).exists():
        return f"the file {path} does not exist in the repository"
    if anchor and path in repository.pages and anchor not in repository.pages[path].anchors:
        return f"the page {path} has no section #{anchor}"
    return None

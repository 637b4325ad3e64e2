"""Builds the manual as a searchable site in build/site/html, with Zensical.

Zensical's parser is not CommonMark: it nests lists by other rules and derives other anchors. It
therefore receives a copy of each page in which the headings state their anchors, and all other
blocks except fenced code are already HTML.
"""

import html
import json
import posixpath
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from markdown_it.tree import SyntaxTreeNode

from manual.pages import CONTENTS, HTML_TARGET, MARKDOWN, ROOT, Page, Repository, extract_text

DIRECTORY = ROOT / "build/site"
CONFIGURATION = {
    "site_name": "mailraft",
    "docs_dir": "source",
    "site_dir": "html",
    "use_directory_urls": False,
    "theme": {
        "font": False,  # The default fonts would be loaded from Google.
        "features": ["content.code.copy", "navigation.footer", "search.highlight"],
        "palette": [
            {"media": "(prefers-color-scheme)"},
            {"media": "(prefers-color-scheme: light)", "scheme": "default"},
            {"media": "(prefers-color-scheme: dark)", "scheme": "slate"},
        ],
    },
    # The default extensions include Mermaid, which would be loaded from a CDN.
    "markdown_extensions": [
        "attr_list",
        "pymdownx.highlight",
        "pymdownx.superfences",
        {"toc": {"permalink": True, "toc_depth": 3}},
    ],
}


def build_navigation(repository: Repository) -> list[dict]:
    """Return a chapter for each section of the table of contents, with the pages that it lists."""
    contents = repository.pages[CONTENTS]
    navigation: list[dict] = [{"Overview": "README.md"}, {"Contents": CONTENTS}]
    chapter: list[dict] = []
    for (_, token), (_, following) in pairwise(contents.walk()):
        if token.type == "heading_open" and token.tag == "h2":
            chapter = []
            navigation.append({extract_text(following): chapter})
        elif token.type == "link_open" and (target := contents.resolve(token.attrs["href"])):
            path, anchor = target
            children = [each for each in repository.pages if posixpath.dirname(each) == path]
            if not anchor:
                chapter.append({following.content: children or path})
    return navigation


def convert_page(repository: Repository, page: Page, source: Path) -> Iterator[str]:
    """Yield the blocks of a page for Zensical, and copy the files that it links to."""

    def convert_link(match: re.Match[str]) -> str:
        if (target := page.resolve(html.unescape(match[1]))) is None:
            return match[0]
        path, anchor = target
        original = repository.root / path
        if original.is_dir():
            return ""  # The site has no listings of directories.
        if path not in repository.pages:
            # A browser displays a text file, but would download source code.
            path += "" if original.suffix in (".png", ".svg") else ".txt"
            (source / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(original, source / path)
        path = re.sub(r"\.md$", ".html", path.replace("README.md", "index.md"))
        url = posixpath.relpath(path, posixpath.dirname(page.path) or ".")
        return match[0].replace(f'"{match[1]}"', f'"{url}#{anchor}"' if anchor else f'"{url}"')

    for block in SyntaxTreeNode(page.tokens).children:
        if block.type == "heading":
            title = block.children[0].content
            yield f"{'#' * int(block.tag[1])} {title} {{#{block.attrs['id']}}}"
        elif block.type in ("fence", "code_block"):
            yield f"````{block.info.partition(' ')[0]}\n{block.content}````"
        else:
            rendered = MARKDOWN.renderer.render(block.to_tokens(), MARKDOWN.options, {})
            yield HTML_TARGET.sub(convert_link, rendered)


def main() -> int:
    """Build the site, and return the exit status. Any warning of Zensical is an error."""
    repository, source = Repository(), DIRECTORY / "source"
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    for path, page in repository.pages.items():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        (source / path).write_text("\n\n".join(convert_page(repository, page, source)), "utf-8")
    configuration = CONFIGURATION | {"nav": build_navigation(repository)}
    (DIRECTORY / "mkdocs.yml").write_text(json.dumps(configuration, indent=2), "utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    return subprocess.run(command, cwd=DIRECTORY, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())

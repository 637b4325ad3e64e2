"""Finds the parts of a message to which its HTML refers (RFC 2392, RFC 2557 section 8.2)."""

from __future__ import annotations

import html
import re
from contextlib import suppress
from itertools import islice
from typing import Final
from urllib.parse import unquote, urljoin

_URLS_MAX: Final = 5_000  # This limit applies to each document.
_CID_URL = re.compile(r"""cid:([^\s"'<>)]+)""", re.IGNORECASE)
_EMBEDDED_URL = re.compile(
    r"""(?:\b(?:src|background|poster)\s*+=|\burl\(|<link\b[^<>]{0,200}?\bhref\s*+=)\s*+"""
    r"""(?:"([^"<>]*+)"|'([^'<>]*+)'|([^\s"'<>()]++))""",
    re.IGNORECASE,
)
_LOCATION = re.compile(r"[ -~]{1,900}")  # Such a URL fits into a line of a header.


class HtmlReferences:
    """The URLs of the images and styles that some HTML documents embed."""

    def __init__(self) -> None:
        self._content_ids: set[str] = set()
        self._urls: dict[str, str] = {}  # Each location maps to the URL that the HTML has for it.

    def add_document(self, markup: str, base: str) -> None:
        """Add the URLs of a document whose own Content-Location is `base`."""
        self._content_ids.update(map(unquote, _CID_URL.findall(markup)))
        for match in islice(_EMBEDDED_URL.finditer(markup), _URLS_MAX):
            url = html.unescape(match[1] or match[2] or match[3] or "").strip()
            if _LOCATION.fullmatch(url):
                self._urls[url] = url
                with suppress(ValueError):
                    self._urls.setdefault(urljoin(base, url), url)

    def has_content_id(self, content_id: str) -> bool:
        """Return whether a `cid:` URL names a part."""
        return content_id in self._content_ids

    def find_url(self, location: str) -> str:
        """Return the URL that names the part with a Content-Location, or "" if none does."""
        return self._urls.get(location, "")

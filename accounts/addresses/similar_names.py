"""Finds the names that may share an address with a given name, without listing all names."""

from __future__ import annotations

from typing import Final

from mailraft.accounts import search
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.client import AsyncClient
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.name_search import fold_text

# A name without a domain, such as `info`, can overlap with a name in each of thousands of domains.
SIMILAR_NAMES_MAX: Final = 200
_PAGE_SIZE: Final = 20
_PAGES_MAX: Final = 30
_LAST_CHARACTER: Final = "\U0010ffff"


async def find_similar_names(
    client: AsyncClient, name: str, delimiter: RecipientDelimiter
) -> list[str]:
    """Return the names with the same user in a compatible domain, with any address extension.

    The nodes sort names, so the search skips from one wanted prefix to the next.
    """
    local_part, domain = MailAddress.parse(fold(name))
    user = delimiter.split(local_part)[0]
    if not user or "\n" in user:
        return []
    prefixes = tuple(sorted(user + each for each in f"@{delimiter.characters}"))

    def is_similar(other: str) -> bool:
        return fold_text(other) == user or fold_text(other).startswith(prefixes)

    found: list[str] = []
    after = _find_predecessor(user)
    for _ in range(_PAGES_MAX):
        page = await search.search_names(
            client,
            (search.USER, search.TEAM, search.ALIAS),
            user,
            domains=(domain, "") if domain else None,
            after=after,
            limit=_PAGE_SIZE,
        )
        found += filter(is_similar, page.items)
        after = page.next_after
        if not after or len(found) >= SIMILAR_NAMES_MAX:
            break
        if not is_similar(after):
            remaining = [each for each in (user, *prefixes) if each > fold_text(after)]
            if not remaining:
                break
            after = max(after, _find_predecessor(remaining[0]), key=fold_text)
    return found


def _find_predecessor(text: str) -> str:
    """Return a name that sorts shortly before every spelling of a folded text."""
    predecessor = text[:-1]
    for code in reversed(range(ord(text[-1]))):
        candidate = text[:-1] + chr(code) + _LAST_CHARACTER
        if chr(code).isprintable() and fold_text(candidate) < text:
            predecessor = candidate
            break
    return predecessor.encode()[: limits.ACCOUNT_ID_MAX_BYTES].decode(errors="ignore")

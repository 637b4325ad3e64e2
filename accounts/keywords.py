"""Preserves the letter case (the "spelling") of an account's IMAP keywords.

The store keeps keywords in lower case, but mail clients expect `$MailFlagBit0` or `ToDo` back as
they wrote it. The first spelling of each keyword is kept in attributes of the INBOX, so all
gateways agree on it, and it is included in every backup and account rename. A spelling
that no message needs is replaced by a new one, and nodes remove it after a while.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from mailraft.client import AsyncClient, Consistency, LevelNotMetError, MailboxRole, errors
from mailraft.v1 import mailbox_pb2
from mailraft.wire import reserved_attributes

log = logging.getLogger(__name__)

ATTRIBUTE_PREFIX: Final = reserved_attributes.KEYWORDS_PREFIX
# A mailbox has 64 reserved attributes of 1,024 bytes each. Most are left for subscriptions.
ATTRIBUTES_MAX: Final = 8
ATTRIBUTE_MAX_BYTES: Final = 1_024
ATTEMPTS_MAX: Final = 5
# A connection remembers up to this many keywords that have no stored spelling, so that it does not
# look them up a second time.
UNSPELLED_MAX: Final = 2_000
# A spelling may have been removed, so setting its keyword after this time reads it again.
CACHE_AGE_MAX_S: Final = 60.0

_KEYWORDS_REPORTED_MAX: Final = 1_000  # See Mailbox.keywords_in_use.
_VALID_KEYWORD = re.compile(r'(?:(?![(){\]%*"\\])[!-~]){1,255}')
_SYSTEM_KEYWORDS = frozenset({"$answered", "$draft", "$flagged", "$seen"})


class KeywordSpellings:
    """A cache of the original letter case of one account's keywords, loaded from the store."""

    def __init__(self, mail: AsyncClient, account_id: str) -> None:
        self._client, self._account_id = mail, account_id
        self._spellings: dict[str, str] = {}  # The key is the keyword in lower case.
        self._unspelled: set[str] = set()
        self._loaded_s = -math.inf

    def restore_case(self, flags: Iterable[str]) -> list[str]:
        """Return the flags with each keyword in its stored letter case, if that is known."""
        return [self._spellings.get(each.lower(), each) for each in flags]

    async def load(self, flags: Iterable[str], inbox: mailbox_pb2.Mailbox | None = None) -> None:
        """Load the stored letter case of keywords, unless all these flags were looked up before.

        Passing an `inbox` that was read no earlier than the flags saves a request to the store.
        """
        if unknown := self._find_unknown(flags):
            if inbox is None:
                await self._read_inbox()
            else:
                self._adopt(inbox.attributes)
            self._record_missing_spelling(unknown)

    async def register(self, flags: Iterable[str]) -> None:
        """Store the letter case of each flag that is a new keyword.

        Call this before the flags are set on a message, so that every client that sees a keyword
        also finds its spelling.
        """
        flags = list(dict.fromkeys(flags))
        if not (self._find_unknown(flags) or self._may_be_removed(flags)):
            return
        for _ in range(ATTEMPTS_MAX):
            inbox = await self._read_inbox()
            new = self._find_unknown(flags)
            attributes = _add_spellings(inbox.attributes, new.values())
            if not new.keys() <= parse_spellings(attributes).keys():
                attributes = await self._free_space(attributes, flags)
            try:
                if attributes != dict(inbox.attributes):
                    await self._client.update_mailbox(
                        self._account_id,
                        inbox.id,
                        attributes=attributes,
                        keep_reserved_attributes=False,
                        etag=inbox.etag,
                    )
            except errors.EtagMismatchError, errors.CommitUnknownError, LevelNotMetError:
                continue  # The next read shows which spellings were stored.
            except errors.LimitReachedError:
                break
            self._adopt(attributes)
            break
        # If the spelling cannot be stored, the keyword is still accepted, and works in lower case.
        if unstored := self._find_unknown(flags):
            log.warning("the letter case of %d keywords could not be stored", len(unstored))
            self._record_missing_spelling(unstored)

    async def _read_inbox(self) -> mailbox_pb2.Mailbox:
        inbox = await self._client.get_mailbox(
            self._account_id, MailboxRole.INBOX, consistency=Consistency.LEASE
        )
        self._adopt(inbox.attributes)
        return inbox

    def _adopt(self, attributes: Mapping[str, str]) -> None:
        self._spellings = parse_spellings(attributes)
        self._loaded_s = time.monotonic()

    def _may_be_removed(self, flags: Iterable[str]) -> bool:
        is_old = time.monotonic() - self._loaded_s > CACHE_AGE_MAX_S
        return is_old and any(each.lower() in self._spellings for each in flags)

    async def _free_space(self, attributes: dict[str, str], flags: list[str]) -> dict[str, str]:
        """Return attributes in which the new keywords replace the oldest unused spellings."""
        mailboxes = await self._client.list_mailboxes(
            self._account_id, consistency=Consistency.LEASE
        )
        needed = {each.lower() for each in flags}
        for mailbox in mailboxes:
            if len(mailbox.keywords_in_use) >= _KEYWORDS_REPORTED_MAX:
                return attributes  # The list is incomplete, so any spelling may be in use.
            needed.update(mailbox.keywords_in_use)
        return _replace_unused(attributes, self._find_unknown(flags).values(), needed)

    def _find_unknown(self, flags: Iterable[str]) -> dict[str, str]:
        """Return the keywords among the flags that have not been looked up yet.

        The result maps each keyword in lower case to its first spelling in `flags`.
        """
        keywords: dict[str, str] = {}
        for flag in flags:
            key = flag.lower()
            is_known = key in _SYSTEM_KEYWORDS or key in self._spellings or key in self._unspelled
            if not is_known and _VALID_KEYWORD.fullmatch(flag):
                keywords.setdefault(key, flag)
        return keywords

    def _record_missing_spelling(self, keywords: Iterable[str]) -> None:
        if len(self._unspelled) > UNSPELLED_MAX:
            self._unspelled.clear()
        self._unspelled.update(each for each in keywords if each not in self._spellings)


def parse_spellings(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return the keyword spellings in the attributes of an INBOX, keyed by their lower case."""
    # Any caller of the API can write attributes, and these words end up in IMAP responses.
    return {
        word.lower(): word
        for number in range(ATTRIBUTES_MAX)
        for word in attributes.get(f"{ATTRIBUTE_PREFIX}{number}", "").split()
        if _VALID_KEYWORD.fullmatch(word)
    }


def _replace_unused(
    attributes: dict[str, str], spellings: Iterable[str], needed: Collection[str]
) -> dict[str, str]:
    """Return the INBOX attributes with more spellings, and without the oldest unused ones.

    The newest ones stay if possible, because another connection may be about to set their keywords.
    """
    kept = parse_spellings(attributes)
    missing = [each for each in spellings if each.lower() not in kept]
    unused = [key for key in kept if key not in needed]
    if not unused:
        return attributes
    # A spare attribute covers the space that is lost at the end of each, and the next keywords.
    wanted_bytes = sum(len(each) + 1 for each in missing) + ATTRIBUTE_MAX_BYTES
    for key in unused:
        wanted_bytes -= len(kept.pop(key)) + 1
        if wanted_bytes <= 0:
            break
    others = {
        key: value for key, value in attributes.items() if not key.startswith(ATTRIBUTE_PREFIX)
    }
    return _add_spellings(others, [*kept.values(), *missing])


def _add_spellings(attributes: Mapping[str, str], spellings: Iterable[str]) -> dict[str, str]:
    """Return a copy of the INBOX attributes with as many keyword spellings added as will fit."""
    result = dict(attributes)
    for spelling in spellings:
        for number in range(ATTRIBUTES_MAX):
            name = f"{ATTRIBUTE_PREFIX}{number}"
            value = f"{result.get(name, '')} {spelling}".lstrip()
            if len(value.encode()) <= ATTRIBUTE_MAX_BYTES:
                result[name] = value
                break
    return result

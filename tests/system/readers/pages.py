"""Readers that page through listings in every order while messages are added, moved and removed.

A message that exists throughout must be listed exactly once, and each page must match the account
at the state that the page reports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from tests.system.readers.reading import CheckedRead, CheckedReader
from tests.system.readers.versions import (
    POINT_MAX,
    AccountVersion,
    MessageSnapshot,
    differences,
    to_mailbox_snapshot,
    to_message_snapshot,
)

from mailraft.client import MessageOrder
from mailraft.v1 import message_pb2, search_pb2

PAGES = 8  # A listing is split into about this many pages.
ATTEMPTS_MAX = 6  # A rejected page is attempted this many times.
WORD = "$seen"

_SORTS = (
    search_pb2.SORT_PROPERTY_RECEIVED_TIME,
    search_pb2.SORT_PROPERTY_SENT_TIME,
    search_pb2.SORT_PROPERTY_SIZE,
    search_pb2.SORT_PROPERTY_SUBJECT,
    search_pb2.SORT_PROPERTY_FROM,
    search_pb2.SORT_PROPERTY_TO,
    search_pb2.SORT_PROPERTY_UID,
)
_ORDERS = {
    MessageOrder.UID_ASC: (True, False),
    MessageOrder.UID_DESC: (True, True),
    MessageOrder.RECEIVED_ASC: (False, False),
    MessageOrder.RECEIVED_DESC: (False, True),
}


async def list_pages(reader: CheckedReader) -> None:
    """Page through list_messages for one mailbox and check the counts and the order."""
    mailbox, size = _scope(reader, whole=False)
    if not mailbox:
        return
    order = reader.rng.choice(list(_ORDERS))
    options: dict[str, Any] = {"order": order, "page_size": size}
    filtered = reader.rng.random() < 0.2
    if filtered:
        options["only"] = search_pb2.MessageFilter(has_keyword=WORD)
    pages = await _read_all(reader, "list_messages", (mailbox,), mailbox, options)
    for reply, version in pages:
        total = version.mailboxes[mailbox].total
        text = f"{mailbox} reports {reply.total_messages} messages, expected {total}"
        reader.check("counts are exact", reply.total_messages == total, text)
    by_uid, descending = _ORDERS[order]
    messages = [message for reply, _ in pages for message in reply.messages]
    _check_order(reader, messages, mailbox if by_uid else "", descending=descending)


async def search_pages(reader: CheckedReader) -> None:
    """Page through search_messages for one mailbox or the whole account and check the results."""
    mailbox, size = _scope(reader, whole=True)
    rng = reader.rng
    among = _SORTS if mailbox else _SORTS[:-1]
    first = _SORTS[0] if rng.random() < 0.7 else rng.choice(among)
    sort = [search_pb2.SortKey(property=first, descending=rng.random() < 0.5)]
    if rng.random() < 0.1:
        sort.append(search_pb2.SortKey(property=rng.choice(among), descending=True))
    options: dict[str, Any] = {"mailbox_id": mailbox, "sort": sort, "page_size": size}
    filtered = search_pb2.MessageFilter(has_keyword=WORD) if rng.random() < 0.2 else None
    pages = await _read_all(reader, "search_messages", (filtered,), mailbox, options)
    messages = [message for reply, _ in pages for message in reply.messages]
    if first == search_pb2.SORT_PROPERTY_RECEIVED_TIME:
        _check_order(reader, messages, "", descending=sort[0].descending)


def _scope(reader: CheckedReader, *, whole: bool) -> tuple[str, int]:
    """Choose a mailbox, or "" for all mailboxes, and a page size that yields several pages."""
    last = reader.history.versions.last
    mailbox = reader.rng.choice(list(last.mailboxes)) if last.mailboxes else ""
    if whole and reader.rng.random() < 0.75:
        mailbox = ""
    count = len(last.listed(mailbox))
    return mailbox, reader.rng.randrange(1, 3 + 2 * count // PAGES)


async def _read_all(
    reader: CheckedReader,
    method: str,
    arguments: Sequence[Any],
    mailbox: str,
    options: dict[str, Any],
) -> list[CheckedRead]:
    """Read and check all pages of a listing. Return no pages if it could not be completed."""
    pages: list[CheckedRead] = []
    token, attempts = "", 0
    initial = reader.history.versions.last.mailboxes.get(mailbox)

    def mailbox_exists(version: AccountVersion) -> bool:
        """Return whether the mailbox exists and does not belong to a later account incarnation."""
        current = version.mailboxes.get(mailbox)
        return not mailbox or (current and current.uid_validity) == (
            initial and initial.uid_validity
        )

    while True:
        result = await reader.read(
            method,
            *arguments,
            exists=mailbox_exists,
            page_token=token,
            **options,
            **reader.choose_options(),
        )
        if result is None:
            attempts += 1
            if attempts == ATTEMPTS_MAX or not mailbox_exists(reader.history.versions.last):
                return []
            continue
        if not check_messages(reader, result.reply.messages, result.version):
            return []
        pages.append(result)
        token = result.reply.next_page_token
        if not token:
            break
        if reader.rng.random() < 0.7:
            await reader.history.wait_for_next_write()
    wanted = _build_predicate(arguments, options)
    _check_once(
        reader,
        pages,
        mailbox,
        wanted,
        f"{method} of {mailbox or 'all'}, {_format_options(options)}",
    )
    return pages


def _build_predicate(
    arguments: Sequence[Any], options: dict[str, Any]
) -> Callable[[MessageSnapshot], bool]:
    """Return a predicate that corresponds to the request's filter."""
    if "only" in options or any(isinstance(each, search_pb2.MessageFilter) for each in arguments):
        return lambda mail: WORD in mail.keywords
    return lambda _: True


def _check_once(
    reader: CheckedReader,
    pages: list[CheckedRead],
    mailbox: str,
    wanted: Callable[[MessageSnapshot], bool],
    description: str,
) -> None:
    """Check that each message that stayed in place during the whole listing appears exactly
    once.
    """
    points = [version.point for _, version in pages]
    stays: set[tuple[str, int]] | None = None
    for version in reader.history.versions.between(min(points), max(points)):
        messages = version.listed(mailbox).items()
        expected = {
            (number, mail.memberships[mailbox].uid if mailbox else 0)
            for number, mail in messages
            if wanted(mail)
        }
        stays = expected if stays is None else stays & expected
    actual = Counter(message.id for reply, _ in pages for message in reply.messages)
    wrong = {number: actual[number] for number, _ in stays or () if actual[number] != 1}
    kind = "unchanged messages are listed once" + (
        " (search)" if description.startswith("search") else " (list)"
    )
    states = f"{len(pages)} pages at {points}"
    reader.check(
        kind, not wrong, f"{description}: {states}: occurrences: {dict(list(wrong.items())[:5])}"
    )


def check_messages(
    reader: CheckedReader, messages: Sequence[message_pb2.Message], version: AccountVersion
) -> bool:
    """Check that each message matches the expected version, and return whether all of them do."""
    actual = {message.id: to_message_snapshot(message, exact=version.exact) for message in messages}
    expected = {number: version.messages[number] for number in actual if number in version.messages}
    wrong = list(differences(actual, expected))
    reader.check("messages match their state", not wrong, f"at {version.point}: {wrong}")
    return not wrong


def _check_order(
    reader: CheckedReader,
    messages: Sequence[message_pb2.Message],
    mailbox: str,
    *,
    descending: bool,
) -> None:
    """Check that messages are in strict UID order for a mailbox, or otherwise in received order."""

    def key(message: message_pb2.Message) -> int:
        if not mailbox:
            return message.internal_time_ms
        return next(each.uid for each in message.memberships if each.mailbox_id == mailbox)

    keys = [-key(message) if descending else key(message) for message in messages]
    right = all(a < b or (a == b and not mailbox) for a, b in pairwise(keys))
    reader.check("pages are in order", right, f"{mailbox or 'received'}: {keys}")


# ---- single reads --------------------------------------------------------------------------------


async def check_get_messages(reader: CheckedReader) -> None:
    """Check get_messages with random IDs, some of which may have been deleted in the meantime."""
    last = reader.history.versions.last
    ids = reader.rng.sample(list(last.messages), min(5, len(last.messages)))
    if not ids:
        return
    result = await reader.read(
        "get_messages", ids, exists=lambda _: True, **reader.choose_options()
    )
    if result is None or not check_messages(reader, result.reply.messages, result.version):
        return
    actual = [message.id for message in result.reply.messages]
    expected = [number for number in ids if number in result.version.messages]
    reader.check(
        "existing messages are found", actual == expected, f"{ids}: {actual}, not {expected}"
    )


async def check_usage(reader: CheckedReader) -> None:
    """Check that get_account reports the usage that a full count would give."""
    result = await reader.read("get_account", exists=lambda _: True)
    if result is not None:
        usage, version = result.reply.usage, result.version
        actual, expected = (
            (usage.messages, usage.bytes),
            (len(version.messages), version.used_bytes),
        )
        text = f"{actual[0]} messages, {actual[1]} bytes at {version.point}; expected {expected}"
        reader.check("usage is exact", actual == expected, text)


async def check_mailboxes(reader: CheckedReader) -> None:
    """Check that list_mailboxes matches one of the states that the session is allowed to see."""
    history = reader.history
    least = reader.client.known.get(history.account, (0, ""))[0]
    mailboxes = await reader.call("list_mailboxes", exists=lambda _: True)
    if mailboxes is None:
        return
    await history.wait_until_idle()
    wrong: list[str] = []
    for version in history.versions.between(least, POINT_MAX):
        actual = {
            mailbox.id: to_mailbox_snapshot(mailbox, exact=version.exact) for mailbox in mailboxes
        }
        wrong = list(differences(actual, version.mailboxes))
        if not wrong:
            break
    text = f"matches no state since {least}; differences from the last: {wrong}"
    reader.check("mailboxes match their state", not wrong, text)


async def check_body(reader: CheckedReader) -> None:
    """Check that fetch_body returns the bytes that were delivered."""
    history = reader.history
    number = reader.rng.choice([*history.versions.last.messages, ""])
    raw = history.raw(number) if number else None
    if raw is None:
        return
    body = await reader.call(
        "fetch_body", number, exists=lambda version: number in version.messages
    )
    if body is not None:
        reader.check("bodies are unchanged", body == raw, f"{number}: {body[:50]!r}")


def _format_options(options: dict[str, Any]) -> str:
    return " ".join(f"{name}={value}" for name, value in options.items()).replace("\n", " ")

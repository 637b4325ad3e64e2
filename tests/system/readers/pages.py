"""Readers that page through listings in every order while messages are added, moved and removed.

A message that exists throughout must be listed exactly once, and each page must match the account
at the state that the page reports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from tests.system.readers.reading import Reader, Shown
from tests.system.readers.versions import EVER, Mail, Version, box_told, differences, mail_told

from mailraft.client import MessageOrder
from mailraft.v1 import message_pb2, search_pb2

PAGES = 8  # A listing is split into about this many pages.
TRIES = 6  # A rejected page is attempted this many times.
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


async def list_pages(reader: Reader) -> None:
    """Page through list_messages for one mailbox and check the counts and the order."""
    box, size = _scope(reader, whole=False)
    if not box:
        return
    order = reader.chance.choice(list(_ORDERS))
    options: dict[str, Any] = {"order": order, "page_size": size}
    filtered = reader.chance.random() < 0.2
    if filtered:
        options["only"] = search_pb2.MessageFilter(has_keyword=WORD)
    pages = await _read_all(reader, "list_messages", (box,), box, options)
    for reply, version in pages:
        total = version.boxes[box].total
        text = f"{box} reports {reply.total_messages} messages, expected {total}"
        reader.check("counts are exact", reply.total_messages == total, text)
    by_uid, descending = _ORDERS[order]
    messages = [message for reply, _ in pages for message in reply.messages]
    _check_order(reader, messages, box if by_uid else "", descending=descending)


async def search_pages(reader: Reader) -> None:
    """Page through search_messages for one mailbox or the whole account and check the results."""
    box, size = _scope(reader, whole=True)
    chance = reader.chance
    among = _SORTS if box else _SORTS[:-1]
    first = _SORTS[0] if chance.random() < 0.7 else chance.choice(among)
    sort = [search_pb2.SortKey(property=first, descending=chance.random() < 0.5)]
    if chance.random() < 0.1:
        sort.append(search_pb2.SortKey(property=chance.choice(among), descending=True))
    options: dict[str, Any] = {"mailbox_id": box, "sort": sort, "page_size": size}
    filtered = search_pb2.MessageFilter(has_keyword=WORD) if chance.random() < 0.2 else None
    pages = await _read_all(reader, "search_messages", (filtered,), box, options)
    messages = [message for reply, _ in pages for message in reply.messages]
    if first == search_pb2.SORT_PROPERTY_RECEIVED_TIME:
        _check_order(reader, messages, "", descending=sort[0].descending)


def _scope(reader: Reader, *, whole: bool) -> tuple[str, int]:
    """Choose a mailbox, or "" for all mailboxes, and a page size that yields several pages."""
    last = reader.life.versions.last
    box = reader.chance.choice(list(last.boxes)) if last.boxes else ""
    if whole and reader.chance.random() < 0.75:
        box = ""
    count = len(last.listed(box))
    return box, reader.chance.randrange(1, 3 + 2 * count // PAGES)


async def _read_all(
    reader: Reader, method: str, arguments: Sequence[Any], box: str, options: dict[str, Any]
) -> list[Shown]:
    """Read and check all pages of a listing. Return no pages if it could not be completed."""
    pages: list[Shown] = []
    token, tries = "", 0
    begun = reader.life.versions.last.boxes.get(box)

    def there(version: Version) -> bool:
        """Return whether the mailbox exists and does not belong to a later account incarnation."""
        found = version.boxes.get(box)
        return not box or (found and found.uid_validity) == (begun and begun.uid_validity)

    while True:
        shown = await reader.read(
            method,
            *arguments,
            there=there,
            page_token=token,
            **options,
            **reader.level(),
        )
        if shown is None:
            tries += 1
            if tries == TRIES or not there(reader.life.versions.last):
                return []
            continue
        if not check_mails(reader, shown.reply.messages, shown.version):
            return []
        pages.append(shown)
        token = shown.reply.next_page_token
        if not token:
            break
        if reader.chance.random() < 0.7:
            await reader.life.another_write()
    wanted = _wanted(arguments, options)
    _check_once(reader, pages, box, wanted, f"{method} of {box or 'all'}, {_told(options)}")
    return pages


def _wanted(arguments: Sequence[Any], options: dict[str, Any]) -> Callable[[Mail], bool]:
    """Return a predicate that corresponds to the request's filter."""
    if "only" in options or any(isinstance(each, search_pb2.MessageFilter) for each in arguments):
        return lambda mail: WORD in mail.keywords
    return lambda _: True


def _check_once(
    reader: Reader, pages: list[Shown], box: str, wanted: Callable[[Mail], bool], what: str
) -> None:
    """Check that each message that stayed in place during the whole listing appears exactly
    once.
    """
    points = [version.point for _, version in pages]
    stays: set[tuple[str, int]] | None = None
    for version in reader.life.versions.between(min(points), max(points)):
        mails = version.listed(box).items()
        there = {
            (number, mail.places[box].uid if box else 0) for number, mail in mails if wanted(mail)
        }
        stays = there if stays is None else stays & there
    told = Counter(message.id for reply, _ in pages for message in reply.messages)
    wrong = {number: told[number] for number, _ in stays or () if told[number] != 1}
    kind = "unchanged messages are listed once" + (
        " (search)" if what.startswith("search") else " (list)"
    )
    states = f"{len(pages)} pages at {points}"
    reader.check(kind, not wrong, f"{what}: {states}: occurrences: {dict(list(wrong.items())[:5])}")


def check_mails(reader: Reader, messages: Sequence[message_pb2.Message], version: Version) -> bool:
    """Check that each message matches the expected version, and return whether all of them do."""
    told = {message.id: mail_told(message, exact=version.exact) for message in messages}
    there = {number: version.mails[number] for number in told if number in version.mails}
    wrong = list(differences(told, there))
    reader.check("messages match their state", not wrong, f"at {version.point}: {wrong}")
    return not wrong


def _check_order(
    reader: Reader, messages: Sequence[message_pb2.Message], box: str, *, descending: bool
) -> None:
    """Check that messages are in strict UID order for a mailbox, or otherwise in received order."""

    def key(message: message_pb2.Message) -> int:
        if not box:
            return message.internal_time_ms
        return next(each.uid for each in message.memberships if each.mailbox_id == box)

    keys = [-key(message) if descending else key(message) for message in messages]
    right = all(a < b or (a == b and not box) for a, b in pairwise(keys))
    reader.check("pages are in order", right, f"{box or 'received'}: {keys}")


# ---- single reads --------------------------------------------------------------------------------


async def look_at_messages(reader: Reader) -> None:
    """Check get_messages with random IDs, some of which may have been deleted in the meantime."""
    last = reader.life.versions.last
    ids = reader.chance.sample(list(last.mails), min(5, len(last.mails)))
    if not ids:
        return
    shown = await reader.read("get_messages", ids, there=lambda _: True, **reader.level())
    if shown is None or not check_mails(reader, shown.reply.messages, shown.version):
        return
    told = [message.id for message in shown.reply.messages]
    there = [number for number in ids if number in shown.version.mails]
    reader.check("existing messages are found", told == there, f"{ids}: {told}, not {there}")


async def look_at_usage(reader: Reader) -> None:
    """Check that get_account reports the usage that a full count would give."""
    shown = await reader.read("get_account", there=lambda _: True)
    if shown is not None:
        usage, version = shown.reply.usage, shown.version
        told, there = (usage.messages, usage.bytes), (len(version.mails), version.used_bytes)
        text = f"{told[0]} messages, {told[1]} bytes at {version.point}; expected {there}"
        reader.check("usage is exact", told == there, text)


async def look_at_boxes(reader: Reader) -> None:
    """Check that list_mailboxes matches one of the states that the session is allowed to see."""
    life = reader.life
    least = reader.door.known.get(life.account, (0, ""))[0]
    found = await reader.ask("list_mailboxes", there=lambda _: True)
    if found is None:
        return
    await life.settled()
    wrong: list[str] = []
    for version in life.versions.between(least, EVER):
        told = {box.id: box_told(box, exact=version.exact) for box in found}
        wrong = list(differences(told, version.boxes))
        if not wrong:
            break
    text = f"matches no state since {least}; differences from the last: {wrong}"
    reader.check("mailboxes match their state", not wrong, text)


async def look_at_body(reader: Reader) -> None:
    """Check that fetch_body returns the bytes that were delivered."""
    life = reader.life
    number = reader.chance.choice([*life.versions.last.mails, ""])
    raw = life.raw(number) if number else None
    if raw is None:
        return
    body = await reader.ask("fetch_body", number, there=lambda version: number in version.mails)
    if body is not None:
        reader.check("bodies are unchanged", body == raw, f"{number}: {body[:50]!r}")


def _told(options: dict[str, Any]) -> str:
    return " ".join(f"{name}={value}" for name, value in options.items()).replace("\n", " ")

"""SearchMessages with conditions that require reading a message: body text and any header field."""

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    ServiceStubs,
    expect_error,
    fetch_all_pages,
    item,
    start_fake_node,
)
from tests.unit.node.services.test_search import Filter, Request, filter_list, header, text
from tests.unit.node.services.test_upload import chunks, send
from tests.unit.node.services.test_upload import header as upload_header

from mailraft.mime import message_text
from mailraft.node.services.reading import search
from mailraft.node.services.writing import uploads
from mailraft.v1 import delivery_pb2, search_pb2
from mailraft.wire import errors

ANY, BODY, WHOLE_MESSAGE = (
    search_pb2.TEXT_FIELD_ANY,
    search_pb2.TEXT_FIELD_BODY,
    search_pb2.TEXT_FIELD_WHOLE,
)
MULTIPART = (
    b"Subject: =?utf-8?q?M=C3=B6bel?=\r\nX-Mailer: Acme\r\n Mail 7\r\n"
    b"Content-Type: multipart/mixed; boundary=b\r\n\r\npreamble\r\n"
    b"--b\r\nContent-Type: text/plain; charset=iso-8859-1\r\n"
    b"Content-Transfer-Encoding: quoted-printable\r\n\r\nR=FCckseite des\r\n\r\nGer=\r\n=E4ts\r\n"
    b"--b\r\nContent-Type: text/html\r\nContent-Transfer-Encoding: base64\r\n\r\n"
    b"PGI+Tm9kZTwvYj4gJmFtcDsgPGEKaHJlZj0ieCI+cGVlcjwvYT4=\r\n"
    b"--b\r\nContent-Type: application/pdf\r\n\r\nattached\r\n"
    b"--b\r\nContent-Type: message/rfc822\r\n\r\nSubject: inner\r\n\r\nforwarded words\r\n--b--\r\n"
)
MESSAGES = {
    "parts": MULTIPART,
    "plain": b"Subject: plain\r\n\r\nNothing to see",
    "seen": b"Subject: seen\r\n\r\nforwarded words",
}


FOUND = [
    (text(BODY, "rückseite DES gerät"), "parts"),  # Quoted-printable Latin-1, across lines.
    (text(BODY, "node & peer"), "parts"),  # HTML in base64.
    (text(BODY, "forwarded words"), "parts seen"),
    (text(BODY, "attached"), ""),
    (text(BODY, "preamble"), ""),
    (text(BODY, "möbel"), ""),
    (text(ANY, "möbel"), "parts"),
    (text(ANY, "nothing"), "plain"),
    (text(ANY, "acme"), ""),
    (text(WHOLE_MESSAGE, "acme mail"), "parts"),
    (text(WHOLE_MESSAGE, "see"), "plain seen"),
    (header("x-mailer", "acme MAIL"), "parts"),
    (header("X-Mailer"), "parts"),
    (header("x-other"), ""),
    (Filter(none_of=filter_list(text(BODY, "forwarded"))), "plain"),
    (Filter(all_of=filter_list(Filter(has_keyword="$seen"), text(BODY, "words"))), "seen"),
    (Filter(any_of=filter_list(Filter(has_keyword="$seen"), text(BODY, "see"))), "plain seen"),
]


async def create_sample_messages(calls: ServiceStubs) -> dict[str, str]:
    """Create the account ALICE with the sample messages, and return their names by message ID."""
    await calls.create(ALICE)
    stored = await calls.append(
        ALICE,
        *(
            item(raw, keywords=["$seen"] if name == "seen" else [], internal_time_ms=100 - number)
            for number, (name, raw) in enumerate(MESSAGES.items())
        ),
    )
    return {one.message_id: name for one, name in zip(stored.messages, MESSAGES, strict=True)}


@pytest.mark.slow
async def test_search_by_body_and_header_text() -> None:
    """Text searches match decoded text regardless of case and line breaks, in any order and
    paging.
    """
    async with start_fake_node() as (_, calls):
        names = await create_sample_messages(calls)
        by_size = search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SIZE, descending=True)
        for message_filter, expected in FOUND:
            for sort, size in (([], 1), ([], 2), ([], 100), ([by_size], 1)):
                request = Request(
                    account_id=ALICE, filter=message_filter, sort=sort, page_size=size
                )
                responses = await fetch_all_pages(calls.messages.SearchMessages, request)
                assert all(len(page.messages) <= size for page in responses)
                found = [names[each.id] for page in responses for each in page.messages]
                assert found == expected.split(), message_filter


async def test_reading_per_page_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A page of a text search ends at its message, byte or time limit, and its token continues it.

    A message body is read only if no other condition decides the match.
    """
    async with start_fake_node() as (node, calls):
        names = await create_sample_messages(calls)
        read_sizes: list[int] = []
        original = message_text.extract_searchable_text

        def count_reads(raw: bytes) -> message_text.SearchableText:
            read_sizes.append(len(raw))
            return original(raw)

        monkeypatch.setattr(message_text, "extract_searchable_text", count_reads)
        both = Filter(all_of=filter_list(Filter(has_keyword="$seen"), text(BODY, "words")))
        await calls.messages.SearchMessages(Request(account_id=ALICE, filter=both))
        assert read_sizes == [len(MESSAGES["seen"])]
        forwarded = text(BODY, "forwarded")
        for limit, value in (("TEXTS_MAX", 1), ("TEXTS_MAX_BYTES", 1), ("REPLY_RESERVE_S", 1e9)):
            with monkeypatch.context() as patch:
                patch.setattr(search, limit, value)
                request = Request(account_id=ALICE, filter=forwarded)
                responses = await fetch_all_pages(calls.messages.SearchMessages, request)
            assert [len(page.messages) for page in responses] == [1, 0, 1], limit
            assert names[responses[2].messages[0].id] == "seen"
        shard = node.shard_of(ALICE)
        shard.bodies[min(shard.bodies)] = b"damaged"
        first = Request(account_id=ALICE, filter=forwarded)
        error = await expect_error(calls.messages.SearchMessages(first))
        assert isinstance(error, errors.BlobCorruptError)


@pytest.mark.parametrize("sort", [[], [search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_SIZE)]])
async def test_only_truncated_envelopes_are_read(
    sort: list[search_pb2.SortKey], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A search by recipient reads only the messages whose envelope is truncated.

    The other messages do not count towards the page's read limit.
    """
    read: list[int] = []
    original = message_text.extract_searchable_text
    monkeypatch.setattr(
        message_text, "extract_searchable_text", lambda raw: read.append(len(raw)) or original(raw)
    )
    monkeypatch.setattr(search, "TEXTS_MAX", 2)
    many = ", ".join(f"p{number}@example.org" for number in range(150))
    messages = [b"To: p149@example.org\r\n\r\n" + b"x" * size for size in range(1, 9)]
    messages.append(f"To: {many}\r\n\r\n".encode())
    messages.append(f"To: {many.replace('p149', 'q')}\r\n\r\n".encode())
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        responses = await calls.append(ALICE, *map(item, messages))
        message_filter = text(search_pb2.TEXT_FIELD_TO, "p149@example.org")
        request = Request(account_id=ALICE, filter=message_filter, sort=sort, page_size=100)
        found = await fetch_all_pages(calls.messages.SearchMessages, request)
        assert sorted(each.id for page in found for each in page.messages) == sorted(
            each.message_id for each in responses.messages[:-1]
        )
        assert len(found) <= 2
        assert sorted(read) == sorted(map(len, messages[-2:]))


async def test_all_stored_parts_of_a_large_message_are_searched(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An uploaded message is searched across its stored chunks, up to the byte and text limits."""
    attached = b"--b\r\nContent-Type: image/png\r\n\r\n"
    attached += b"".join(b"%063d\n" % number for number in range(24 * 1024))  # 1.5 MiB
    word = b"--b\r\nContent-Type: text/plain\r\n\r\nneedle%d here\r\n"
    raw = b"Subject: x\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n"
    raw += b"".join(word % number + attached for number in range(4)) + b"--b--\r\n"
    read: list[int] = []
    original = message_text.extract_searchable_text

    def record_size(raw: bytes) -> message_text.SearchableText:
        read.append(len(raw))
        return original(raw)

    monkeypatch.setattr(message_text, "extract_searchable_text", record_size)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        upload = await send(calls, upload_header(raw), chunks(raw))
        await calls.append(ALICE, delivery_pb2.AppendItem(blob_id=upload.blob_id))
        for number in range(4):
            request = Request(account_id=ALICE, filter=text(BODY, f"needle{number} here"))
            found = await calls.messages.SearchMessages(request)
            offset = raw.index(b"needle%d" % number)
            assert len(found.messages) == (offset < message_text.MESSAGE_MAX_BYTES), number
    assert raw.index(b"needle3") > message_text.MESSAGE_MAX_BYTES > 3 * uploads.PART_BYTES
    assert set(read) == {message_text.MESSAGE_MAX_BYTES}
    long = b"Subject: x\r\n\r\n" + b"%015d\n" % 7 * (message_text.TEXT_MAX_CHARS // 16) + b"end\n"
    assert len(original(long).body) == message_text.TEXT_MAX_CHARS - 1
    assert "end" in original(long.replace(b"0" * 14, b"0" * 13)).body

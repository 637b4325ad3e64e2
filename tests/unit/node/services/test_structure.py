import email
import email.message
import tracemalloc
from collections.abc import Iterator
from itertools import accumulate, pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.unit.node.services.test_node import ALICE, delivery, expect_error, start_fake_node
from tests.unit.node.services.test_upload import chunks, header, send

from corpora import list_corpora
from mailraft.migrate.corpus import Corpus
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.parts import PARTS_MAX
from mailraft.node.services.mime import parts as mime
from mailraft.node.services.reading import structure
from mailraft.v1 import blob_pb2, delivery_pb2
from mailraft.wire import errors

IN_PLACE = ("7bit", "8bit", "binary")


def walk_parts(part: blob_pb2.BodyPart) -> Iterator[blob_pb2.BodyPart]:
    """Yield a MIME part and all its descendants, depth first."""
    yield part
    for each in part.parts:
        yield from walk_parts(each)


def walk_stdlib_parts(message: email.message.Message) -> Iterator[email.message.Message]:
    """Yield the parts of a message parsed by the standard library that IMAP also treats as
    parts.
    """
    yield message
    kind = message.get_content_type()
    encoding = str(message.get("content-transfer-encoding", "7bit")).strip().lower()
    if kind.startswith("message/") and (
        kind not in ("message/rfc822", "message/global") or encoding not in IN_PLACE
    ):
        return
    if message.is_multipart():
        for each in message.get_payload():
            assert isinstance(each, email.message.Message)
            yield from walk_stdlib_parts(each)


def check_offsets(raw: bytes, result: mime.MessageStructure) -> None:
    """Assert that each part lies within its parent, after its siblings, with body after header."""
    parts = list(walk_parts(result.root))
    assert len(parts) <= PARTS_MAX
    assert (
        parts[0].header_offset_bytes,
        parts[0].body_offset_bytes + parts[0].body_size_bytes,
    ) == (
        0,
        len(raw),
    )
    for part in parts:
        assert part.header_offset_bytes + part.header_size_bytes == part.body_offset_bytes
        offset = part.body_offset_bytes
        for each in part.parts:
            assert each.header_offset_bytes >= offset
            offset = each.body_offset_bytes + each.body_size_bytes
        assert offset <= part.body_offset_bytes + part.body_size_bytes
    assert len({part.part_id for part in parts if part.part_id}) <= len(parts)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("path", list_corpora(), ids=lambda path: path.name)
def test_parts_agree_with_the_standard_library(path: Path) -> None:
    """Well-formed messages have the same parts, types and bytes as in the standard library.

    All other messages are parsed without an error, into properly nested offsets.
    """
    compared = 0
    for message in Corpus(path):
        result = mime.parse(message.raw)
        check_offsets(message.raw, result)
        other = email.message_from_bytes(message.raw)
        if result.truncated or any(part.defects for part in other.walk()):
            continue
        parsed_parts, stdlib_parts = list(walk_parts(result.root)), list(walk_stdlib_parts(other))
        kinds = [f"{part.type}/{part.subtype}" for part in parsed_parts]
        assert kinds == [part.get_content_type() for part in stdlib_parts], message.name
        for part, stdlib_part in zip(parsed_parts, stdlib_parts, strict=True):
            payload = stdlib_part._payload  # type: ignore[attr-defined]  # as it is, not decoded
            if isinstance(payload, str):
                end = part.body_offset_bytes + part.body_size_bytes
                body = message.raw[part.body_offset_bytes : end]
                assert body == payload.encode("utf-8", "surrogateescape"), message.name
        compared += 1
    assert compared > 15


NESTED = (
    b"From: a@example.org\r\nContent-Type: multipart/mixed; boundary=out\r\n\r\n"
    b"preamble\r\n--out\r\n\r\nfirst\r\n--out\r\n"
    b"Content-Type: message/rfc822\r\nContent-Description: =?utf-8?q?fw=C3=A4?=\r\n\r\n"
    b'Subject: inner\r\nContent-Type: multipart/alternative;\r\n boundary="in ner"\r\n\r\n'
    b"--in ner\r\nContent-Type: text/html; charset=utf-8\r\n\r\n<p>\r\n--in ner \t\r\n"
    b"Content-Type: application/pdf; name*0*=utf-8''%C3%A4; name*1=\".pdf\"\r\n"
    b'Content-Disposition: Attachment; filename="a \\"b\\".pdf"\r\n'
    b"Content-Transfer-Encoding: BASE64\r\nContent-ID: <x@y>\r\nContent-Language: de, en\r\n"
    b"Content-Location: here\r\nContent-MD5: abc==\r\n\r\nAAAA\r\n--in ner--\r\n"
    b"\r\n--out--\r\nend\r\n"
)


async def test_each_part_is_a_byte_range() -> None:
    """The offsets that GetStructure reports select the exact body of each part in GetBlob."""
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        [[stored]] = await calls.deliver(delivery(NESTED, ALICE))
        request = blob_pb2.GetStructureRequest(account_id=ALICE, message_id=stored.message_id)
        for _ in range(2):  # The second response comes from the cache.
            result = await calls.blobs.GetStructure(request)
            assert (result.blob_id, result.truncated, bool(result.state)) == (
                stored.blob_id,
                False,
                True,
            )
            parts = {part.part_id: part for part in walk_parts(result.root)}
            bodies = {}
            for part_id, part in parts.items():
                response = await calls.blobs.GetBlob(
                    blob_pb2.GetBlobRequest(
                        account_id=ALICE,
                        message_id=stored.message_id,
                        offset_bytes=part.body_offset_bytes,
                        length_bytes=part.body_size_bytes,
                    )
                )
                bodies[part_id] = response.content.raw
            assert bodies["1"] == b"first"
            assert bodies["2"].startswith(b"Subject: inner\r\n")
            assert bodies["2"].endswith(b"--in ner--\r\n")
            assert bodies["2.1"] == b"<p>"
            assert bodies["2.2"] == b"AAAA"


def test_part_attributes() -> None:
    """A part has its type, parameters, disposition, IDs, languages, lines and RFC 2045 defaults."""
    root = mime.parse(NESTED).root
    assert (root.part_id, root.type, root.subtype) == ("", "multipart", "mixed")
    first, forwarded = root.parts
    assert (first.type, first.subtype, first.encoding, first.body_lines) == (
        "text",
        "plain",
        "7bit",
        1,
    )
    assert [(each.name, each.value) for each in first.parameters] == [("charset", "us-ascii")]
    assert (forwarded.part_id, forwarded.description) == ("2", "fwä")
    (inner,) = forwarded.parts
    assert (inner.type, inner.part_id, inner.envelope.subject) == ("multipart", "", "inner")
    pdf = inner.parts[1]
    assert (pdf.part_id, pdf.subtype, pdf.encoding, pdf.content_id) == (
        "2.2",
        "pdf",
        "base64",
        "x@y",
    )
    assert [(each.name, each.value) for each in pdf.parameters] == [("name", "ä.pdf")]
    assert (pdf.disposition, pdf.disposition_parameters[0].value) == ("attachment", 'a "b".pdf')
    assert (list(pdf.languages), pdf.location, pdf.md5) == (["de", "en"], "here", "abc==")


@pytest.mark.parametrize("end", [b"\r\n", b"\n", b"\r"])
def test_any_line_ending(end: bytes) -> None:
    """CRLF, LF and CR give the same parts, without the line ending that precedes a delimiter."""
    raw = NESTED.replace(b"\r\n", end)
    bodies = [
        raw[part.body_offset_bytes :][: part.body_size_bytes]
        for part in walk_parts(mime.parse(raw).root)
        if not part.parts
    ]
    assert bodies == [b"first", b"<p>", b"AAAA"]


@pytest.mark.parametrize(
    ("field", "name"),
    [
        ("""attachment; filename="plan.pdf"; filename*=utf-8''Pl%C3%A4ne.pdf""", "Pläne.pdf"),
        ("""attachment; filename*=iso-8859-1'de'Pl%E4ne.pdf""", "Pläne.pdf"),
        ("""attachment; filename*=utf-8'Pl%C3%A4ne.pdf""", "Pläne.pdf"),
        ("""attachment; filename*="utf-8''Pl%C3%A4ne.pdf\"""", "Pläne.pdf"),
        ("""attachment; filename*=Pl%C3%A4ne.pdf""", "Pläne.pdf"),
        ("""attachment; filename*0="=?utf-8?Q?Pl"; filename*1="=C3=A4ne.pdf?=\"""", "Pläne.pdf"),
        ("""attachment; filename="=?utf-8?Q?Pl=C3=A4ne?.pdf?=\"""", "Pläne?.pdf"),
        ("""attachment; filename="Pläne.pdf\"""", "Pläne.pdf"),
        ("""attachment; filename=two words.pdf""", "two words.pdf"),
    ],
)
def test_file_name_encodings(field: str, name: str) -> None:
    """File names are decoded from RFC 2231 and its variants, encoded words or raw bytes.

    The RFC 2231 form takes precedence over a plain one.
    """
    for charset in ("utf-8", "iso-8859-1"):
        head = f"Content-Type: text/plain; charset={charset}\nContent-Disposition: {field}\n\n"
        root = mime.parse(head.encode(charset)).root
        assert [each.value for each in root.disposition_parameters] == [name]


@pytest.mark.parametrize("kind", ["mixed; boundary=a", "mixed", "alternative; boundary="])
def test_missing_boundary(kind: str) -> None:
    """A multipart whose boundary never occurs gets one text/plain part, because IMAP requires
    one.
    """
    raw = f"Content-Type: multipart/{kind}\r\n\r\n--b\r\n\r\nHello".encode()
    (text,) = mime.parse(raw).root.parts
    assert (text.part_id, text.type, text.subtype, text.body_lines) == ("1", "text", "plain", 3)
    assert raw[text.body_offset_bytes :][: text.body_size_bytes] == b"--b\r\n\r\nHello"


@pytest.mark.parametrize("end", [b"\r\n", b"\n", b"\r"])
def test_body_without_empty_line(end: bytes) -> None:
    """Without an empty line, the body starts at the first line that is not a header field."""
    raw = end.join([b"Subject: x", b"Hello world", b"a: b", b""])
    root = mime.parse(raw).root
    assert raw[root.body_offset_bytes :].startswith(b"Hello world")
    head = [
        b"Content-Type: multipart/mixed; boundary=a",
        b"--a",
        b"Content-Type: text/csv",
        b"",
        b"1",
    ]
    assert [each.subtype for each in mime.parse(end.join(head)).root.parts] == ["csv"]


def test_content_type_after_thousands_of_recipients() -> None:
    """A header of up to 1 MiB is read completely."""
    to = b",\n ".join(b"reader-%d@example.org" % number for number in range(20_000))
    result = mime.parse(b"To: " + to + b"\nContent-Type: text/html\n\nx")
    assert (result.root.subtype, result.root.body_size_bytes, result.truncated) == (
        "html",
        1,
        False,
    )


PIECES = st.sampled_from(
    [
        b"--a",
        b"--a--",
        b"--b",
        b"\r\n",
        b"\n",
        b"\r",
        b"\n\n",
        b"Content-Type: multipart/mixed; boundary=a",
        b'content-type:multipart/digest;boundary="b"',
        b"Content-Type: message/rfc822",
        b"Content-Disposition: x; a*0*=%; a*1",
        b"Content-Transfer-Encoding: base64",
        b"text",
        b" ",
        b"\x00\xff",
        b"From x",
        b": ",
        b';="',
    ]
)


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(st.lists(PIECES, max_size=60).map(b"".join))
def test_any_bytes_have_a_structure(raw: bytes) -> None:
    """Parsing never fails, and the offsets of the parts are always properly nested."""
    check_offsets(raw, mime.parse(raw))


@settings(max_examples=400, deadline=None)
@given(st.lists(PIECES, max_size=60).map(b"".join), st.lists(st.integers(1, 9), max_size=400))
def test_chunking_does_not_change_the_structure(raw: bytes, sizes: list[int]) -> None:
    """The structure of a message is the same wherever its bytes are split into chunks."""
    assert mime.parse_chunked(split_into_chunks(raw, sizes)) == mime.parse(raw)


def test_delimiters_across_chunks() -> None:
    """Delimiters and line endings are recognized when they span a chunk boundary."""
    result = mime.parse(NESTED)
    for size in range(1, 100):
        assert mime.parse_chunked(split_into_chunks(NESTED, [size] * len(NESTED))) == result


def split_into_chunks(raw: bytes, sizes: list[int]) -> ChunkedBytes:
    """Split bytes into chunks of the given sizes, followed by one chunk with the rest."""
    offsets = [min(offset, len(raw)) for offset in accumulate(sizes, initial=0)]
    parts = [raw[begin:end] for begin, end in pairwise([*offsets, len(raw)]) if begin < end]
    return ChunkedBytes([len(part) for part in parts], parts.__getitem__)


@pytest.mark.parametrize("size", [4_000, 4_090, 4_096, 4_097, 70_000])
@pytest.mark.parametrize("end", [b"\r\n", b"\n", b"\r"])
def test_headers_longer_than_the_first_window(size: int, end: bytes) -> None:
    """The body offset is correct for headers that end near or beyond the parser's window sizes."""
    for more in range(4):
        field = b"X-Long: " + b"a" * (size + more - 8)
        raw = end.join([b"Content-Type: text/html", field, b"X: y", b"", b"body"])
        result = mime.parse(raw)
        assert result.root.body_offset_bytes == len(raw) - 4
        assert mime.parse_chunked(split_into_chunks(raw, [100] * 50)) == result


def test_few_chunks_are_in_memory() -> None:
    """Parsing a nested message of 40 MiB in chunks of 1 MiB needs only a few MiB of memory."""
    part = b"x" * 997 + b"\r\n"
    inner = b"Content-Type: multipart/mixed; boundary=in\r\n\r\n--in\r\n\r\n"
    prefix = b"Content-Type: multipart/mixed; boundary=out\r\n\r\n--out\r\n"
    prefix += b"Content-Type: message/rfc822\r\n\r\n" + inner
    suffix = b"\r\n--in--\r\n--out--\r\n"
    size = 1024 * 1024

    def load_chunk(number: int) -> bytes:
        text = (part * (size // len(part) + 1))[: size - len(prefix) - len(suffix)]
        return (
            (prefix if number == 0 else b"." * len(prefix))
            + text
            + (suffix if number == 39 else b"." * len(suffix))
        )

    tracemalloc.start()
    result = mime.parse_chunked(ChunkedBytes([size] * 40, load_chunk))
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    (forwarded,) = result.root.parts
    assert forwarded.parts[0].parts[0].body_size_bytes == 40 * size - len(prefix) - len(suffix)
    assert peak_bytes < 8 * size


@pytest.mark.slow
@pytest.mark.parametrize(
    "raw",
    [
        b"Content-Type: multipart/mixed; boundary=a\n\n" + b"--a\n\n" * 200_000,
        b"Content-Type: multipart/mixed; boundary=a\n\n" + b"--a\nx" * 200_000,
        b"Content-Type: message/rfc822\n\n" * 50_000,
        b"".join(
            b"Content-Type: multipart/mixed; boundary=b%d\n\n--b%d\n" % (n, n) for n in range(3_000)
        ),
        b"Content-Type: text/plain" + b"; a*0*=x" * 20_000 + b"\n\n",
        b'Content-Type: text/plain; x="' + b"\\" * 100_000 + b"\n\n",
        b"a:" * 500_000,
        b" \n" * 500_000,
        b"Content-Type: (" * 50_000,
        b"-" * 1_000_000,
    ],
    ids=range(10),
)
@pytest.mark.timeout(20)
def test_worst_case_messages_are_bounded(raw: bytes) -> None:
    """Messages with many parts, deep nesting or huge fields give a structure of bounded size."""
    result = mime.parse(raw)
    check_offsets(raw, result)
    assert result.root.ByteSize() < 3 * 1024 * 1024


async def test_missing_or_corrupt_message() -> None:
    """GetStructure fails with the proper error for a missing message and for a missing body."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        [[stored]] = await calls.deliver(delivery(NESTED, ALICE))
        request = blob_pb2.GetStructureRequest(account_id=ALICE, message_id="Mzz")
        error = await expect_error(calls.blobs.GetStructure(request))
        assert isinstance(error, errors.MessageNotFoundError)
        node.shard_of(ALICE).bodies.clear()
        request.message_id = stored.message_id
        error = await expect_error(calls.blobs.GetStructure(request))
        assert isinstance(error, errors.BlobCorruptError)


async def test_missing_chunk_of_a_large_message() -> None:
    """GetStructure reports a missing chunk as corruption, and succeeds once it is restored."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        raw = NESTED.replace(b"first", b"x" * 3 * 1024 * 1024)
        upload = await send(calls, header(raw), chunks(raw))
        stored = await calls.append(ALICE, delivery_pb2.AppendItem(blob_id=upload.blob_id))
        request = blob_pb2.GetStructureRequest(
            account_id=ALICE, message_id=stored.messages[0].message_id
        )
        bodies = node.shard_of(ALICE).bodies
        intact = dict(bodies)
        del bodies[max(bodies)]
        error = await expect_error(calls.blobs.GetStructure(request))
        assert isinstance(error, errors.BlobCorruptError)
        bodies.update(intact)
        assert (await calls.blobs.GetStructure(request)).root == mime.parse(raw).root


def test_the_cache_is_bounded() -> None:
    """The structure cache keeps the most recently used entries within its byte limit."""
    cache = structure._Cache(1_000)
    for number in range(20):
        cache.put((1, number, 0), b"x" * 100)
        cache.get((1, 0, 0))
    assert cache.get((1, 0, 0))
    assert cache.get((1, 19, 0))
    assert not cache.get((1, 5, 0))
    assert len(cache._entries) == 3
    cache.put((1, 0, 0), b"y" * 2_000)
    assert cache._entries.currsize <= 1_000

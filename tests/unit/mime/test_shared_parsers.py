"""The parsers that the node, the gateway and imports share: raw fields, addresses and parts."""

from __future__ import annotations

import random
import re

import pytest

from mailraft.mime import addresses, utf7
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.encoded_words import decode_words, encode_words
from mailraft.mime.fields import find_body
from mailraft.mime.multipart import split_multipart
from mailraft.mime.parts import parse_parts
from mailraft.mime.raw_fields import find_empty_line, read_first_values
from mailraft.mime.steps import run_steps


@pytest.mark.parametrize(
    ("window", "is_complete", "offsets"),
    [
        (b"A: 1\r\n\r\ntext", False, (6, 8)),
        (b"A: 1\r\ntext", True, (6, 6)),
        (b"A: 1\r\ntext", False, None),
        (b"A: 1\r\n\r", False, None),
        (b"A: 1\nstray\nTo: b\n\n", False, (17, 18)),
        (b"", True, (0, 0)),
    ],
)
def test_find_body(window: bytes, is_complete: bool, offsets: tuple[int, int] | None) -> None:
    """The start of the body is only reported once later bytes cannot change it."""
    assert find_body(window, is_complete) == offsets


def test_find_empty_line_respects_its_limit() -> None:
    """An empty line is found at the start offset or within the limit, but not beyond it."""
    assert find_empty_line(b"xx\r\ntext", 2, 100) == 4
    assert find_empty_line(b"A: 1\n\ntext", 0, 6) == 6
    assert find_empty_line(b"A: 1\n\ntext", 0, 5) is None


def test_first_value_of_each_field_is_unfolded() -> None:
    """Repeated fields and lines that are not fields are ignored."""
    header = b"To : a\r\n b\r\nstray\r\nTO: c\r\nX:\r\n"
    assert run_steps(read_first_values(header)) == {b"to": b"a b", b"x": b""}
    assert run_steps(read_first_values(header, (b"x",))) == {b"x": b""}


@pytest.mark.parametrize(
    "field",
    [
        "Ann ann@example.org",
        "<ann@example.org> Ann",
        "ann at example.org (Ann)",
        "a@example.org b@example.org",
        '"Doe, \\"J\\"" <j@example.org>, team: k@example.org;',
    ],
)
def test_both_address_modes_find_the_same_addresses(field: str) -> None:
    """A field without encoded words gives equal results in the decoded and undecoded modes."""
    undecoded = run_steps(addresses.parse_undecoded(field.encode(), 100, 1000))
    found = [
        (each.name.decode(), each.local_part.decode(), each.domain.decode()) for each in undecoded
    ]
    assert found == addresses.parse_addresses(field)[0]


def test_undecoded_addresses_keep_their_bytes() -> None:
    """Encoded words and bytes that are not UTF-8 are unchanged, and "<>" does not end a group."""
    field = b"J\xf6 =?utf-8?q?x?= <j@d>, <>"
    assert run_steps(addresses.parse_undecoded(field, 100, 1000)) == [
        (b"J\xf6 =?utf-8?q?x?=", b"", b"j", b"d", False),
        (b"", b"", b"", b"", False),
    ]


def test_undecoded_addresses_are_limited() -> None:
    """The limit on the number of addresses also holds if no commas separate them."""
    assert len(run_steps(addresses.parse_undecoded(b"aa@b " * 50, 10, 1000))) == 10


def test_multipart_splits_alike_in_memory_and_in_chunks() -> None:
    """Only whole delimiter lines split a body, however much padding follows the boundary."""
    body = b"preamble\n--b" + b" " * 255 + b"\r\none --b\n--bx\n--b\ntwo\n--b--\nepilogue"
    bytewise = ChunkedBytes([1] * len(body), lambda index: body[index : index + 1])
    for raw in (body, bytewise):
        spans = split_multipart(raw, b"b", 0, len(body))
        assert [body[start:end] for start, end in spans] == [b"one --b\n--bx\n", b"two\n"]


def test_parts_are_plain_objects() -> None:
    """A caller gets part numbers, decoded parameters and offsets without any protobuf record."""
    raw = (
        b"Content-Type: multipart/mixed; boundary=b\n\n--b\n"
        b"Content-Disposition: attachment; filename*=utf-8''%C3%A4.txt\n\ntext\n--b--\n"
    )
    [part] = parse_parts(raw).root.parts
    assert (part.part_id, part.disposition_parameters) == ("1", {"filename": "ä.txt"})
    assert raw[part.body_offset_bytes :][: part.body_size_bytes] == b"text"


def test_encoded_words_round_trip() -> None:
    """Encoded text is ASCII, has words of at most 75 characters, and decodes to the original."""
    text = "Grüße " + "😀" * 30
    encoded = encode_words(text)
    assert encoded.isascii()
    assert max(map(len, encoded.split())) <= 75
    assert decode_words(encoded) == text


def test_lenient_utf7_keeps_invalid_sequences() -> None:
    """Valid sequences are decoded, while UTF-8 and a literal ampersand are left alone."""
    assert utf7.decode_leniently("Entw&APw-rfe Q&ABC-1 ä &-") == "Entwürfe Q&ABC-1 ä &"


def test_the_fast_path_for_undecoded_addresses_agrees_with_the_parser(monkeypatch):
    """A field gives the same address whichever of the two parses it."""
    draw = random.Random(1)

    def make_text():
        return "".join(draw.choices("abcdefgh_.-+= ',@()\\\"?", k=draw.randrange(4)))

    def parse_all():
        return [run_steps(addresses.parse_undecoded(each, 10, 100)) for each in fields]

    forms = ["{}@{}", "{}<{}@{}>", "{} {} <{}@{}>", '"{}{}" <{}@{}>'] * 2_000
    fields = [each.format(*(make_text() for _ in range(4))).encode() for each in forms]
    assert sum(bool(addresses._PLAIN_ADDRESS.fullmatch(each)) for each in fields) > 200
    expected = parse_all()
    monkeypatch.setattr(addresses, "_PLAIN_ADDRESS", re.compile(b"(?!)"))
    assert parse_all() == expected

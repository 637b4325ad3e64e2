"""Encodes and searches chunks, which hold the folded text of consecutive messages of an account.

A chunk covers a half-open range of message numbers, and the chunks of an account cover all numbers
up to a limit without gaps. Bodies, header field values, header field names and IMAP summaries are
compressed separately, so that a reader decompresses only what it needs.
"""

from __future__ import annotations

import enum
import struct
from array import array
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple, cast

import zstandard

from mailraft.mime.folding import fold_text
from mailraft.mime.message_text import SearchableText
from mailraft.node.mailstore.queries.text_conditions import TextCondition
from mailraft.node.search_index.checksums import add_checksum, strip_checksum

# A chunk is full when it reaches either limit. Larger chunks compress better, but each purge
# rewrites one chunk, and each candidate of a search decompresses one. Summaries do not count.
CHUNK_BYTES = 64 * 1024
CHUNK_MESSAGES = 256
_COMPRESSION_LEVEL = 1  # Level 3 takes half as long again, and saves only 2 % of the size.

_RANGE = struct.Struct("=QQQ")  # The first number, the end of the range and the message count.
# Neither a folded text nor a field name contains a line feed.
_FIELD_SEPARATOR = "\n"


class TextPart(enum.IntEnum):
    BODY = 0
    FIELD_VALUES = 1
    FIELD_NAMES = 2
    IMAP_SUMMARY = 3  # A serialized ImapSummary, which is empty if it is unknown.


class StoredText(NamedTuple):
    """The folded text of one message in UTF-8, with one value for each TextPart."""

    number: int
    # Identifies the content, to detect a number that was given to another message.
    fingerprint: int
    parts: tuple[bytes, ...]

    @property
    def size_bytes(self) -> int:
        body, values, names, _ = self.parts
        return len(body) + len(values) + len(names)


def compute_fingerprint(sha256: bytes) -> int:
    return int.from_bytes(sha256[:8])


def encode_text(
    number: int, fingerprint: int, text: SearchableText, summary: bytes = b""
) -> StoredText:
    names, values = zip(*text.fields, ("", ""), strict=True)
    parts = map(_encode, (text.body, _FIELD_SEPARATOR.join(values), _FIELD_SEPARATOR.join(names)))
    return StoredText(number, fingerprint, (*parts, summary))


def measure_fill(texts: Sequence[StoredText]) -> float:
    """Return the fraction of a chunk that the texts would fill."""
    return _compute_fill(sum(each.size_bytes for each in texts), len(texts))


def _compute_fill(size_bytes: int, count: int) -> float:
    return max(size_bytes / CHUNK_BYTES, count / CHUNK_MESSAGES)


class ChunkRow(NamedTuple):
    """An encoded chunk. `frames` has one zstd frame for each TextPart."""

    first: int
    directory: bytes
    frames: Sequence[bytes]


def encode_chunk(account: int, first: int, end: int, texts: Sequence[StoredText]) -> ChunkRow:
    """Encode the texts of all indexed messages with first <= number < end, in ascending order."""
    directory = _RANGE.pack(first, end, len(texts))
    directory += array("Q", [each.number for each in texts]).tobytes()
    directory += array("Q", [each.fingerprint for each in texts]).tobytes()
    compressor, frames = zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL), []
    for part in TextPart:
        pieces = [each.parts[part] for each in texts]
        directory += array("I", accumulate(map(len, pieces), initial=0)).tobytes()
        frames.append(add_checksum(compressor.compress(b"".join(pieces)), first))
    return ChunkRow(first, add_checksum(directory, account), frames)


def pack_chunks(account: int, first: int, end: int, texts: list[StoredText]) -> Iterator[ChunkRow]:
    """Yield one or more chunks that hold the texts and cover the numbers from `first` to `end`."""
    start = size_bytes = 0
    for position, text in enumerate(texts):
        if size_bytes >= CHUNK_BYTES or position - start >= CHUNK_MESSAGES:
            yield encode_chunk(account, first, text.number, texts[start:position])
            first, start, size_bytes = text.number, position, 0
        size_bytes += text.size_bytes
    yield encode_chunk(account, first, end, texts[start:])


class TextQuery:
    """A text condition in the form in which it is compared with stored text."""

    def __init__(self, condition: TextCondition) -> None:
        folded = fold_text(condition.value)
        self.condition = condition
        self.part = TextPart.BODY if condition.in_body else TextPart.FIELD_VALUES
        # Every match contains these bytes. In UTF-8, they cannot start within a character.
        self.needle = _encode(folded.strip())
        # Otherwise, a message that contains the needle must be tested with the condition itself.
        self.is_exact = bool(folded) and folded == folded.strip() and not condition.field_name


class Chunk:
    """A chunk that was read from the index. Its methods raise IndexDamagedError.

    `frames` may omit the last parts, or hold None for parts, if they are not going to be used.
    """

    def __init__(
        self,
        account: int,
        directory: object,
        frames: Sequence[object],
        decompressor: zstandard.ZstdDecompressor,
    ) -> None:
        data = strip_checksum(directory, account)
        self.first: int
        self.end: int
        self.first, self.end, count = _RANGE.unpack_from(data)
        offsets_start = _RANGE.size + 16 * count
        identities = array("Q", data[_RANGE.size : offsets_start])
        self.numbers, self.fingerprints = identities[:count], identities[count:]
        self._offsets = array("I", data[offsets_start:])
        self._directory = directory
        self._frames, self._decompressor = frames, decompressor
        self._decompressed: dict[TextPart, bytes] = {}

    def measure_fill(self) -> float:
        """Return how full the chunk is, as a fraction. This needs no frame."""
        count = len(self.numbers)
        return _compute_fill(sum(self._offsets[count : -1 : count + 1]), count)

    def to_row(self) -> ChunkRow:
        """Return the chunk as it is stored, after verifying its frames."""
        for frame in self._frames:
            strip_checksum(frame, self.first)
        return ChunkRow(
            self.first, cast("bytes", self._directory), cast("list[bytes]", self._frames)
        )

    def read_part(self, part: TextPart) -> bytes:
        """Return one part of all messages, concatenated."""
        if part not in self._decompressed:
            frame = strip_checksum(self._frames[part], self.first)
            self._decompressed[part] = self._decompressor.decompress(frame)
        return self._decompressed[part]

    def read_values(self, part: TextPart) -> list[bytes]:
        """Return one part of each message."""
        data = self.read_part(part)
        return [data[start:end] for start, end in pairwise(self._get_offsets(part))]

    def read_texts(self) -> list[StoredText]:
        parts = zip(*map(self.read_values, TextPart), strict=True)
        return list(map(StoredText, self.numbers, self.fingerprints, parts, strict=True))

    def search(self, query: TextQuery) -> list[int]:
        """Return the numbers of the messages that satisfy a condition."""
        find, needle = self.read_part(query.part).find, query.needle
        offsets = self._get_offsets(query.part)
        return [
            number
            for position, number in enumerate(self.numbers)
            if find(needle, offsets[position], offsets[position + 1]) >= 0
            and (query.is_exact or query.condition.matches(self._decode(query.part, position)))
        ]

    def _get_offsets(self, part: TextPart) -> Sequence[int]:
        count = len(self.numbers)
        start = part * (count + 1)
        return self._offsets[start : start + count + 1]

    def _slice(self, part: TextPart, position: int) -> bytes:
        offsets = self._get_offsets(part)
        return self.read_part(part)[offsets[position] : offsets[position + 1]]

    def _decode(self, part: TextPart, position: int) -> SearchableText:
        """Return the text of a message, with either its body or its header fields."""
        text = _decode(self._slice(part, position))
        if part is TextPart.BODY:
            return SearchableText((), text)
        names = _decode(self._slice(TextPart.FIELD_NAMES, position)).split(_FIELD_SEPARATOR)
        return SearchableText(list(zip(names, text.split(_FIELD_SEPARATOR), strict=True))[:-1], "")


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")  # Decoded UTF-7 can contain lone surrogates.


def _decode(data: bytes) -> str:
    return data.decode("utf-8", "surrogatepass")

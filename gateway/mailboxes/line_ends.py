"""Maps between stored offsets and the CRLF form that IMAP sends (RFC 9051 section 2.3.4)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from mailraft.v1 import blob_pb2


class CrlfLayout:
    """The MIME parts of a message, with offsets that count every line ending as CRLF.

    `as_stored` is true if the message has no bare LF, so that these offsets equal the stored ones.
    `is_cold` is true if the message is in cold storage.
    """

    def __init__(self, structure: blob_pb2.GetStructureResponse) -> None:
        self._stored = [each.offset_bytes for each in structure.crlf_places]
        self._sent = [each.crlf_offset_bytes for each in structure.crlf_places]
        self.root, self.as_stored = structure.root, not self._sent
        self.is_cold = structure.cold
        if not self.as_stored:
            self._convert_offsets(self.root, dict(zip(self._stored, self._sent, strict=True)))
        self.size = self.root.body_offset_bytes + self.root.body_size_bytes

    def _convert_offsets(self, part: blob_pb2.BodyPart, crlf_offsets: dict[int, int]) -> None:
        header, body = crlf_offsets[part.header_offset_bytes], crlf_offsets[part.body_offset_bytes]
        end = crlf_offsets[part.body_offset_bytes + part.body_size_bytes]
        part.header_offset_bytes, part.header_size_bytes = header, body - header
        part.body_offset_bytes, part.body_size_bytes = body, end - body
        for each in part.parts:
            self._convert_offsets(each, crlf_offsets)

    def to_stored_range(self, start: int, count: int) -> tuple[int, int, int]:
        """Map a range of the CRLF form of the message to a range of stored bytes that contains it.

        Return the start and end of the stored range, and the number of bytes to skip after
        converting it to CRLF. The range is exact for a whole MIME part.
        """
        if self.as_stored:
            return start, start + count, 0
        first, last = bisect_right(self._sent, start) - 1, bisect_left(self._sent, start + count)
        return self._stored[first], self._stored[last], start - self._sent[first]

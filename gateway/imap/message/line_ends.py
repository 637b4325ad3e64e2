"""Lines end with CRLF in IMAP, however a message is stored (RFC 9051 section 2.3.4). Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from mailraft.v1 import blob_pb2


class Layout:
    """The parts of a message at their places in what is sent. as_stored: it has no bare LF."""

    def __init__(self, structure: blob_pb2.GetStructureResponse) -> None:
        self._stored = [each.offset_bytes for each in structure.crlf_places]
        self._sent = [each.crlf_offset_bytes for each in structure.crlf_places]
        self.root, self.as_stored = structure.root, not self._sent
        if not self.as_stored:
            self._move(self.root, dict(zip(self._stored, self._sent, strict=True)))
        self.size = self.root.body_offset_bytes + self.root.body_size_bytes

    def _move(self, part: blob_pb2.BodyPart, to: dict[int, int]) -> None:
        header, body = to[part.header_offset_bytes], to[part.body_offset_bytes]
        end = to[part.body_offset_bytes + part.body_size_bytes]
        part.header_offset_bytes, part.header_size_bytes = header, body - header
        part.body_offset_bytes, part.body_size_bytes = body, end - body
        for each in part.parts:
            self._move(each, to)

    def stored(self, start: int, count: int) -> tuple[int, int, int]:
        """Begin and end of stored bytes that hold these, and how many come before them once they
        have CRLF. Exact for a whole part.
        """
        if self.as_stored:
            return start, start + count, 0
        first, last = bisect_right(self._sent, start) - 1, bisect_left(self._sent, start + count)
        return self._stored[first], self._stored[last], start - self._sent[first]

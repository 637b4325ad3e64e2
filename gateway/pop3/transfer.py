"""Converts a stored message to the multi-line response of RETR or TOP (RFC 1939 section 3)."""

from __future__ import annotations

from mailraft.mime.line_ends import convert_to_crlf


class MessageEncoder:
    """Encodes a message chunk by chunk: lines end with CRLF, and a leading dot is doubled.

    If `body_lines` is not None, the output ends after the header, the empty line and that many
    lines of the body, and `is_complete` becomes true.
    """

    def __init__(self, body_lines: int | None = None) -> None:
        self._remaining_lines = body_lines
        self._in_body = self.is_complete = False
        self._tail = b"\r\n"  # These are the last bytes of the message so far, before dot-stuffing.

    def encode(self, chunk: bytes) -> bytes:
        """Return the output for the next chunk of the stored message."""
        data = convert_to_crlf(chunk, self._tail[-1:])
        if self._remaining_lines is not None:
            data = data[: self._find_end(data, self._remaining_lines)]
        starts_with_dot = self._tail.endswith(b"\n") and data.startswith(b".")
        self._tail = (self._tail + data[-2:])[-2:]
        return b"." * starts_with_dot + data.replace(b"\n.", b"\n..")

    def finish(self) -> bytes:
        """Return the termination octet, after a line ending if the message has none."""
        return b".\r\n" if self._tail.endswith(b"\n") else b"\r\n.\r\n"

    def _find_end(self, data: bytes, remaining_lines: int) -> int:
        """Return how many bytes of a converted chunk belong to the response of TOP."""
        position = 0
        if not self._in_body:
            empty_line = (self._tail + data).find(b"\n\r\n")
            if empty_line < 0:
                return len(data)
            position, self._in_body = empty_line + 3 - len(self._tail), True
        lines = data.count(b"\n", position)
        if lines < remaining_lines:
            self._remaining_lines = remaining_lines - lines
            return len(data)
        self.is_complete = True
        return len(data) - len(data[position:].split(b"\n", remaining_lines)[-1])

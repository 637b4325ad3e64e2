"""The view of a message that Sieve scripts see.

A message is immutable, and nothing is read or decoded before a script asks for it. One instance
can therefore serve all recipients of a delivery, which then share the decoded values.
"""

from __future__ import annotations

import copy
from typing import Self

from mailraft.sieve.message_body import Body, Reader, read_header
from mailraft.sieve.message_header import Header


class Message:
    """A message, with the header edits that a script has made so far (RFC 5293)."""

    def __init__(self, size_bytes: int, read: Reader) -> None:
        """Store the size of the message, and a function such as `SpooledMessage.read`."""
        self._size_bytes, self._read = size_bytes, read
        self._original_header: Header | None = None
        self._edited_header: Header | None = None
        self._body: Body | None = None

    @classmethod
    def from_bytes(cls, raw: bytes) -> Self:
        """Return the view of a message that is in memory."""
        return cls(len(raw), lambda offset, size_bytes: raw[offset : offset + size_bytes])

    @property
    def size_bytes(self) -> int:
        """The size of the message, including the effect of header edits."""
        if self._edited_header is None:
            return self._size_bytes
        return self._size_bytes + len(self._edited_header) - len(self.original_header)

    @property
    def header(self) -> Header:
        """The header, including any edits."""
        return self.original_header if self._edited_header is None else self._edited_header

    @property
    def original_header(self) -> Header:
        """The header as it was received.

        Its length is the number of leading bytes that the `header` of an action replaces.
        """
        if self._original_header is None:
            self._original_header = read_header(self._read, self._size_bytes)
        return self._original_header

    @property
    def edited_header(self) -> bytes | None:
        """The value for the `header` of an action, which is None if the header is unchanged."""
        if self._edited_header is None:
            return None
        edited = bytes(self._edited_header)
        return None if edited == bytes(self.original_header) else edited

    @property
    def body(self) -> Body:
        """The body and its MIME parts. Header edits do not affect how they are parsed."""
        if self._body is None:
            self._body = Body(self._read, self._size_bytes, self.original_header)
        return self._body

    def replace_header(self, header: Header) -> Self:
        """Return a copy of the message that has another header and shares the body."""
        body = self.body
        edited = copy.copy(self)
        edited._edited_header, edited._body = header, body
        return edited

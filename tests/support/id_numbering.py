"""Translates between the IDs that a node assigns and those of a model, which counts from 1."""

from __future__ import annotations

import re
from dataclasses import dataclass

from google.protobuf.message import Message

from mailraft.v1.account_pb2 import IdCounters
from mailraft.wire import tokens

_ID = re.compile(r"[MTF][0-9a-v]+")
_ID_FIELDS = ("id", "ids", "created", "updated", "destroyed")
_FIRST_MAILBOX = 2  # The INBOX has the same number everywhere.


@dataclass
class IdNumbering:
    """The differences between the node's numbers and the model's for one account name."""

    incarnation: str = ""
    message_offset: int = 0
    mailbox_offset: int = 0
    last: IdCounters | None = None  # The counters with which the previous account has ended.

    def start(self, incarnation: str, first: IdCounters) -> None:
        """Take the counters of a new account, and check that they follow its predecessor's."""
        next_message = 1
        if self.last is not None:
            assert first.next_message >= self.last.next_message
            assert first.next_mailbox >= self.last.next_mailbox or first.next_mailbox == 2
            next_message = self.last.next_message - self.message_offset
        self.incarnation = incarnation
        self.message_offset = first.next_message - next_message
        self.mailbox_offset = first.next_mailbox - _FIRST_MAILBOX

    def to_node(self, object_id: str) -> str:
        """Return the node's form of one of the model's IDs."""
        return self._shift_id(object_id, 1)

    def translate_request[M: Message](self, request: M) -> M:
        """Give a request the node's IDs, and return it."""
        return self._shift_ids(request, 1)

    def translate_response[M: Message](self, response: M) -> M:
        """Return a copy of a response with the model's IDs."""
        return self._shift_ids(type(response).FromString(response.SerializeToString()), -1)

    def _shift_ids[M: Message](self, message: M, sign: int) -> M:
        for field, value in message.ListFields():
            if field.message_type is not None:
                if not field.message_type.GetOptions().map_entry:
                    for each in value if field.is_repeated else [value]:
                        self._shift_ids(each, sign)
            elif field.type == field.TYPE_STRING and field.name.endswith(_ID_FIELDS):
                if field.is_repeated:
                    value[:] = [self._shift_id(each, sign) for each in value]
                else:
                    setattr(message, field.name, self._shift_id(value, sign))
        return message

    def _shift_id(self, text: str, sign: int) -> str:
        if text.startswith("B") and self.incarnation and sign > 0:
            _, creation_index = tokens.decode_incarnation(self.incarnation)
            return tokens.format_blob_id(*tokens.parse_blob_id(text), creation_index)
        if not _ID.fullmatch(text) or text in ("M0", "T0", "F0", "F1"):
            return text
        offset = self.mailbox_offset if text[0] == "F" else self.message_offset
        return text[0] + tokens.format_message_id(int(text[1:], 32) + sign * offset)[1:]

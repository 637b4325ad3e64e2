"""The input of a filtered delivery, and the single write that executes its actions."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from mailraft.accounts.scripts.error_log import ScriptFailure
from mailraft.client import DocumentChange
from mailraft.gateway.common.spool import SpooledMessage, SpoolExtent
from mailraft.gateway.filtering.mailboxes import MailboxRef
from mailraft.gateway.filtering.scheduler import MessageViews
from mailraft.gateway.queue.service import PreparedEntry

_MESSAGE_ID: Final = re.compile(rb"(?i)\nMessage-ID:\s{0,80}(<[^\s>]{1,250}>)")
_SPAM_WINDOW_BYTES: Final = 16 * 1024
_SPAM_MARK: Final = re.compile(rb"\nx-spam[\w-]*+\s*+:\s*+yes")


class ReceivedMessage:
    """A message that LMTP has received, with the trace fields that it prepends.

    `queue_id` is the id under which the MTA has logged the message, or "" if that is not known.
    """

    def __init__(
        self,
        sender: str,
        trace_fields: bytes,
        data: SpoolExtent,
        request_id: bytes,
        queue_id: str = "",
    ) -> None:
        self.sender, self.trace_fields, self.request_id = sender, trace_fields, request_id
        self.queue_id = queue_id
        self._data = data
        self.content = SpooledMessage([trace_fields, data])

    def replace_trace_fields(self, trace_fields: bytes) -> ReceivedMessage:
        """Return the message with other trace fields, and the same request id."""
        if trace_fields == self.trace_fields:
            return self
        return ReceivedMessage(
            self.sender, trace_fields, self._data, self.request_id, self.queue_id
        )

    @cached_property
    def views(self) -> MessageViews:
        """The message as scripts see it."""
        return MessageViews(len(self.content), self.content.read)

    @cached_property
    def header(self) -> bytes:
        """The header, including the empty line that ends it."""
        return bytes(self.views.complete.original_header)

    @cached_property
    def message_id(self) -> str:
        """The value of the Message-ID field, or "" if there is none."""
        match = _MESSAGE_ID.search(self.header)
        return match[1].decode(errors="replace") if match else ""

    @cached_property
    def may_be_spam(self) -> bool:
        """Whether the script of `spam_to_junk` has to run. This is much faster than that script."""
        start = self.content.read(0, _SPAM_WINDOW_BYTES)
        end = start.find(b"\r\n\r\n")
        return end < 0 or _SPAM_MARK.search(start[:end].lower()) is not None

    def get_body(self) -> list[bytes | SpoolExtent]:
        """Return the segments that follow the header."""
        return self.content.segments(len(self.header), len(self.content))

    def replace_header(self, header: bytes | None) -> SpooledMessage:
        """Return the message with another header, or the unchanged message for None."""
        return self.content if header is None else SpooledMessage([header, *self.get_body()])


class Copy(NamedTuple):
    """A copy of the message in one mailbox. `header` is None unless it replaces the original."""

    mailbox: MailboxRef
    keywords: tuple[str, ...] = ()
    deleted: bool = False
    header: bytes | None = None


class Rejection(NamedTuple):
    """A refusal of the message in the LMTP reply. The reason is printable ASCII."""

    reason: str


class Disposition(NamedTuple):
    """What became of a message that an account has accepted, as the mail log shows it."""

    outcome: str
    mailboxes: tuple[str, ...] = ()
    shared_count: int = 0  # This many of the last mailboxes belong to other accounts.

    @property
    def own_mailboxes(self) -> tuple[str, ...]:
        """The paths of the recipient's own mailboxes that have a copy."""
        return self.mailboxes[: len(self.mailboxes) - self.shared_count]


DUPLICATE: Final = Disposition("duplicate")  # An earlier attempt has committed the delivery.


class ActionRecord(NamedTuple):
    """An action as the log and the metrics show it."""

    action: str
    detail: str = ""


@dataclass(slots=True)
class DeliveryPlan:
    """Everything that a delivery does. `copies` and `documents` are committed atomically.

    `shared_copies` go to the mailboxes of other owners, and are written before them.
    If `is_recorded` is false, the delivery writes nothing, not even its request id.
    """

    copies: list[Copy] = field(default_factory=list)
    shared_copies: list[Copy] = field(default_factory=list)
    documents: list[DocumentChange] = field(default_factory=list)
    queue_entries: list[PreparedEntry] = field(default_factory=list)
    rejection: Rejection | None = None
    is_recorded: bool = True
    failures: list[ScriptFailure] = field(default_factory=list)
    actions: list[ActionRecord] = field(default_factory=list)

    def summarize(self) -> Disposition:
        """Return the outcome of the plan. A stored copy takes precedence over other actions."""
        if copies := self.copies + self.shared_copies:
            paths = tuple(each.mailbox.path for each in copies)
            return Disposition("delivered", paths, len(self.shared_copies))
        actions = {each.action for each in self.actions}
        if "redirect" in actions:
            return Disposition("redirected")
        return Disposition("discarded" if "discard" in actions else "rejected")

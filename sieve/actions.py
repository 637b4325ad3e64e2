"""The actions that a run of Sieve scripts produces, and that its caller executes.

An action that can send mail has a `script_index`. That is the position, among the scripts of the
run, of the one that has asked for it, or PERSONAL_INDEX.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

# The user has written the action outside the sequence of scripts, such as in a personal include.
PERSONAL_INDEX: Final = -1


@dataclass(frozen=True, slots=True)
class Store:
    r"""Store the message in a mailbox, as `keep`, the implicit keep and `fileinto` do.

    `mailbox` is a path with "/" as the separator, and is the context's `default_mailbox` for a
    keep. A mailbox that matches `mailbox_id` (RFC 9042) or `special_use` (RFC 8579) takes
    precedence over it. `flags` are IMAP flags, such as "\Seen" or "$Label1". `header` replaces the
    header of the message, including the empty line that ends it, and is None unless editheader had
    changed it before this action.
    """

    mailbox: str
    flags: tuple[str, ...] = ()
    create: bool = False
    mailbox_id: str = ""
    special_use: str = ""
    header: bytes | None = None


@dataclass(frozen=True, slots=True)
class Redirect:
    """Forward the message to an address. `header` has the same meaning as in `Store`."""

    address: str
    header: bytes | None = None
    script_index: int = field(default=0, compare=False)
    # These scripts have asked for the same address later.
    repeated_by: frozenset[int] = field(default=frozenset(), compare=False)


@dataclass(frozen=True, slots=True)
class Reject:
    """Refuse the message (RFC 5429). `in_protocol` is true for `ereject`."""

    reason: str
    in_protocol: bool = False
    script_index: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class Vacation:
    """Send an automatic reply (RFC 5230), if the message and its sender may be answered.

    The caller makes that decision. `handle` identifies the reply for `interval_s`, and is derived
    from the arguments if the script gives none. `subject` and `sender` are None if the script
    leaves them to the defaults.
    """

    reason: str
    handle: str
    interval_s: int
    subject: str | None = None
    sender: str | None = None
    addresses: tuple[str, ...] = ()
    is_mime: bool = False
    script_index: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class Notification:
    """The content of a notification by mail (RFC 5436).

    `subject`, `body` and `author` are None if the script leaves them to the defaults. `importance`
    ranges from 1 (high) to 3 (low), and `fields` are further header fields. `legacy_id` is the
    `:id` of the deprecated notify extension, and is None for enotify.
    """

    to: tuple[str, ...]
    cc: tuple[str, ...] = ()
    subject: str | None = None
    body: str | None = None
    author: str | None = None
    importance: int = 2
    fields: tuple[tuple[str, str], ...] = ()
    legacy_id: str | None = None


@dataclass(frozen=True, slots=True)
class Notify:
    """Send a notification to one of its recipients, unless the caller finds that it may loop."""

    recipient: str
    notification: Notification
    script_index: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class MarkDuplicate:
    """Remember a key for `lifetime_s`, so that later `duplicate` tests (RFC 7352) find it."""

    key: str
    lifetime_s: int


Action = Store | Redirect | Reject | Vacation | Notify | MarkDuplicate

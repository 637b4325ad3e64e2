"""What clients can ask for: one dataclass a command, by the sections of RFC 9051."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.grammar.scanner import Numbers, Piece
from mailraft.gateway.imap.grammar.search import Key


@dataclass(frozen=True, slots=True)
class Capability:
    """6.1.1."""


@dataclass(frozen=True, slots=True)
class Noop:
    """6.1.2; CHECK of RFC 3501 too."""


@dataclass(frozen=True, slots=True)
class Logout:
    """6.1.3."""


@dataclass(frozen=True, slots=True)
class Id:
    """RFC 2971."""


@dataclass(frozen=True, slots=True)
class StartTls:
    """6.2.1."""


@dataclass(frozen=True, slots=True)
class Authenticate:
    """6.2.2. initial: None if the client waits to be asked."""

    mechanism: str
    initial: bytes | None


@dataclass(frozen=True, slots=True)
class Compress:
    """RFC 4978."""


@dataclass(frozen=True, slots=True)
class Login:
    """6.2.3."""

    name: str
    password: str


@dataclass(frozen=True, slots=True)
class Enable:
    """6.3.1."""

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Resync:
    """What a client knows of a mailbox (RFC 7162 section 3.2.5). known: None for all UIDs."""

    uid_validity: int
    modseq: int
    known: Numbers | None


@dataclass(frozen=True, slots=True)
class Select:
    """6.3.2, 6.3.3."""

    mailbox: str
    read_only: bool
    condstore: bool = False
    resync: Resync | None = None


@dataclass(frozen=True, slots=True)
class Create:
    """6.3.4. role: a special use (RFC 6154 section 3), or none."""

    mailbox: str
    role: str = ""


@dataclass(frozen=True, slots=True)
class Delete:
    """6.3.5."""

    mailbox: str


@dataclass(frozen=True, slots=True)
class Rename:
    """6.3.6."""

    mailbox: str
    to: str


@dataclass(frozen=True, slots=True)
class Subscribe:
    """6.3.7, 6.3.8."""

    mailbox: str
    subscribed: bool


@dataclass(frozen=True, slots=True)
class ListMailboxes:
    """6.3.9. Words in upper case. old: LSUB of RFC 3501, which answers in its own way."""

    reference: str
    patterns: tuple[str, ...]
    selection: frozenset[str] = frozenset()
    returned: frozenset[str] = frozenset()
    status: tuple[str, ...] = ()
    old: bool = False
    extended: bool = False


@dataclass(frozen=True, slots=True)
class Namespace:
    """6.3.10."""


@dataclass(frozen=True, slots=True)
class Status:
    """6.3.11."""

    mailbox: str
    items: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Appended:
    """One message of an APPEND.

    parts: its data, or the text and the URLs of CATENATE (RFC 4469). binary: whether any of it came
    as a literal8 (RFC 3516).
    """

    parts: tuple[Piece | str, ...]
    flags: tuple[str, ...]
    time: datetime | None
    binary: bool = False


@dataclass(frozen=True, slots=True)
class Append:
    """6.3.12, RFC 3502."""

    mailbox: str
    messages: tuple[Appended, ...]


@dataclass(frozen=True, slots=True)
class Replace:
    """RFC 8508: the new message comes for one of the open mailbox."""

    numbers: Numbers
    by: Append


@dataclass(frozen=True, slots=True)
class Idle:
    """6.3.13."""


@dataclass(frozen=True, slots=True)
class Close:
    """6.4.1, 6.4.2 (UNSELECT)."""

    expunge: bool


@dataclass(frozen=True, slots=True)
class Expunge:
    """6.4.3; with UIDs 6.4.9."""

    uids: Numbers | None


@dataclass(frozen=True, slots=True)
class Search:
    """6.4.4. returned: None without RETURN, else its words. sort: RFC 5256, with a minus for
    REVERSE; empty for a plain search.
    """

    by_uid: bool
    key: Key
    returned: frozenset[str] | None = None
    sort: tuple[str, ...] = ()
    partial: tuple[int, int] | None = None  # the first and last of the results (RFC 5267)
    # The FETCH items to send for a new message that joins the results (RFC 5465 section 7).
    update_items: tuple[FetchItem, ...] = ()


@dataclass(frozen=True, slots=True)
class CancelUpdate:
    """RFC 5267 section 4.3.5."""

    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class EventGroup:
    """Events of some mailboxes (RFC 5465 section 6), in upper case. names: of SUBTREE and
    MAILBOXES. items: what is told of a new message.
    """

    kind: str
    names: tuple[str, ...]
    events: frozenset[str]
    items: tuple[FetchItem, ...] = ()


@dataclass(frozen=True, slots=True)
class Notify:
    """RFC 5465. No groups: NONE. status: tell first how the mailboxes are."""

    groups: tuple[EventGroup, ...] = ()
    status: bool = False


@dataclass(frozen=True, slots=True)
class Thread:
    """RFC 5256 section 3."""

    by_uid: bool
    algorithm: str
    key: Key


@dataclass(frozen=True, slots=True)
class Fetch:
    """6.4.5. changed_since, vanished: RFC 7162."""

    numbers: Numbers
    items: tuple[FetchItem, ...]
    changed_since: int | None = None
    vanished: bool = False


@dataclass(frozen=True, slots=True)
class Store:
    """6.4.6. mode: + adds, - removes, empty replaces."""

    numbers: Numbers
    mode: str
    flags: tuple[str, ...]
    silent: bool
    unchanged_since: int | None = None


@dataclass(frozen=True, slots=True)
class Copy:
    """6.4.7, 6.4.8 (MOVE)."""

    numbers: Numbers
    mailbox: str
    move: bool


@dataclass(frozen=True, slots=True)
class GetQuota:
    """RFC 9208. root: None for GETQUOTAROOT of a mailbox."""

    root: str | None
    mailbox: str = ""


Command = (
    Capability
    | Noop
    | Logout
    | Id
    | StartTls
    | Authenticate
    | Login
    | Compress
    | Enable
    | Select
    | Create
    | Delete
    | Rename
    | Subscribe
    | ListMailboxes
    | Namespace
    | Status
    | Append
    | Replace
    | Idle
    | Close
    | Expunge
    | Search
    | CancelUpdate
    | Notify
    | Thread
    | Fetch
    | Store
    | Copy
    | GetQuota
)

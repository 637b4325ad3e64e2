"""The parsed IMAP commands: one dataclass per command, in the order of RFC 9051.

The class name without the suffix "Command" is the label of the command in the metrics.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.grammar.scanner import Piece, SequenceSet
from mailraft.gateway.imap.grammar.search import SearchKey


@dataclass(frozen=True, slots=True)
class CapabilityCommand:
    """The CAPABILITY command (RFC 9051 section 6.1.1)."""


@dataclass(frozen=True, slots=True)
class NoopCommand:
    """The NOOP command (RFC 9051 section 6.1.2), or the CHECK command of RFC 3501."""


@dataclass(frozen=True, slots=True)
class LogoutCommand:
    """The LOGOUT command (RFC 9051 section 6.1.3)."""


@dataclass(frozen=True, slots=True)
class IdCommand:
    """The ID command (RFC 2971). The server ignores the client's parameters."""


@dataclass(frozen=True, slots=True)
class StartTlsCommand:
    """The STARTTLS command (RFC 9051 section 6.2.1)."""


@dataclass(frozen=True, slots=True)
class AuthenticateCommand:
    """The AUTHENTICATE command (RFC 9051 section 6.2.2).

    `initial` is the initial response in base64, or None if the client waits for a challenge.
    """

    mechanism: str
    initial: bytes | None


@dataclass(frozen=True, slots=True)
class CompressCommand:
    """The COMPRESS DEFLATE command (RFC 4978)."""


@dataclass(frozen=True, slots=True)
class LoginCommand:
    """The LOGIN command (RFC 9051 section 6.2.3)."""

    name: str
    password: str


@dataclass(frozen=True, slots=True)
class EnableCommand:
    """The ENABLE command (RFC 9051 section 6.3.1), with extension names in upper case."""

    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class QresyncParameter:
    """The QRESYNC parameter of SELECT: the client's cached state (RFC 7162 section 3.2.5).

    `known_uids` is the set of UIDs that the client knows, or None for all UIDs.
    """

    uid_validity: int
    modseq: int
    known_uids: SequenceSet | None


@dataclass(frozen=True, slots=True)
class SelectCommand:
    """The SELECT or EXAMINE command (RFC 9051 sections 6.3.2 and 6.3.3)."""

    mailbox: str
    read_only: bool
    condstore: bool = False
    resync: QresyncParameter | None = None


@dataclass(frozen=True, slots=True)
class CreateCommand:
    """The CREATE command (RFC 9051 section 6.3.4).

    `role` is the requested special-use attribute (RFC 6154 section 3), or an empty string.
    """

    mailbox: str
    role: str = ""


@dataclass(frozen=True, slots=True)
class DeleteCommand:
    """The DELETE command (RFC 9051 section 6.3.5)."""

    mailbox: str


@dataclass(frozen=True, slots=True)
class RenameCommand:
    """The RENAME command (RFC 9051 section 6.3.6)."""

    mailbox: str
    new_name: str


@dataclass(frozen=True, slots=True)
class SubscribeCommand:
    """The SUBSCRIBE or UNSUBSCRIBE command (RFC 9051 sections 6.3.7 and 6.3.8)."""

    mailbox: str
    subscribed: bool


@dataclass(frozen=True, slots=True)
class ListMailboxesCommand:
    """The LIST command (RFC 9051 section 6.3.9), or the LSUB command of RFC 3501.

    The selection options, return options and STATUS items are in upper case. `extended` is true if
    the command uses any syntax of RFC 5258.
    """

    reference: str
    patterns: tuple[str, ...]
    selection: frozenset[str] = frozenset()
    returned: frozenset[str] = frozenset()
    status: tuple[str, ...] = ()
    is_lsub: bool = False
    extended: bool = False


@dataclass(frozen=True, slots=True)
class NamespaceCommand:
    """The NAMESPACE command (RFC 9051 section 6.3.10)."""


@dataclass(frozen=True, slots=True)
class StatusCommand:
    """The STATUS command (RFC 9051 section 6.3.11)."""

    mailbox: str
    items: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AppendData:
    """One message of an APPEND command, with its flags and internal date.

    `parts` holds the message data, or the text and the URLs of CATENATE (RFC 4469). `binary` is
    true if any part was sent as a literal8 (RFC 3516).
    """

    parts: tuple[Piece | str, ...]
    flags: tuple[str, ...]
    time: datetime | None
    binary: bool = False


@dataclass(frozen=True, slots=True)
class AppendCommand:
    """The APPEND command with one or more messages (RFC 9051 section 6.3.12, RFC 3502)."""

    mailbox: str
    messages: tuple[AppendData, ...]


@dataclass(frozen=True, slots=True)
class ReplaceCommand:
    """The REPLACE command, which appends a message and expunges a selected one (RFC 8508)."""

    numbers: SequenceSet
    append: AppendCommand


@dataclass(frozen=True, slots=True)
class IdleCommand:
    """The IDLE command (RFC 9051 section 6.3.13)."""


@dataclass(frozen=True, slots=True)
class CloseCommand:
    """The CLOSE command, which expunges, or UNSELECT (RFC 9051 sections 6.4.1 and 6.4.2)."""

    expunge: bool


@dataclass(frozen=True, slots=True)
class ExpungeCommand:
    """The EXPUNGE command, or UID EXPUNGE if `uids` is set (RFC 9051 sections 6.4.3, 6.4.9)."""

    uids: SequenceSet | None


@dataclass(frozen=True, slots=True)
class SearchCommand:
    """The SEARCH command (RFC 9051 section 6.4.4), or the SORT command (RFC 5256).

    `returned` holds the RETURN options, or is None without a RETURN clause. `sort` holds the sort
    keys, each prefixed with a minus sign for REVERSE, and is empty for SEARCH.
    """

    by_uid: bool
    key: SearchKey
    returned: frozenset[str] | None = None
    sort: tuple[str, ...] = ()
    # These are the positions of the first and the last result to return (RFC 5267).
    partial: tuple[int, int] | None = None
    # The FETCH items to send for a new message that joins the results (RFC 5465 section 7).
    update_items: tuple[FetchItem, ...] = ()


@dataclass(frozen=True, slots=True)
class CancelUpdateCommand:
    """The CANCELUPDATE command, which ends search update contexts (RFC 5267 section 4.3.5)."""

    tags: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class EventGroup:
    """A mailbox specifier of NOTIFY with the events requested for it (RFC 5465 section 6).

    `kind` and `events` are in upper case. `names` holds the mailbox names of SUBTREE and MAILBOXES.
    `items` holds the FETCH items to send for a new message.
    """

    kind: str
    names: tuple[str, ...]
    events: frozenset[str]
    items: tuple[FetchItem, ...] = ()


@dataclass(frozen=True, slots=True)
class NotifyCommand:
    """The NOTIFY command (RFC 5465).

    Empty `groups` stand for NOTIFY NONE.

    If `status` is true, the server first sends STATUS for each watched mailbox.
    """

    groups: tuple[EventGroup, ...] = ()
    status: bool = False


@dataclass(frozen=True, slots=True)
class ThreadCommand:
    """The THREAD command (RFC 5256 section 3)."""

    by_uid: bool
    algorithm: str
    key: SearchKey


@dataclass(frozen=True, slots=True)
class FetchCommand:
    """The FETCH command (RFC 9051 section 6.4.5), with the modifiers of RFC 7162."""

    numbers: SequenceSet
    items: tuple[FetchItem, ...]
    changed_since: int | None = None
    vanished: bool = False


@dataclass(frozen=True, slots=True)
class StoreCommand:
    """The STORE command (RFC 9051 section 6.4.6).

    `mode` is "+" to add the flags, "-" to remove them, and empty to replace all flags.
    """

    numbers: SequenceSet
    mode: str
    flags: tuple[str, ...]
    silent: bool
    unchanged_since: int | None = None


@dataclass(frozen=True, slots=True)
class CopyCommand:
    """The COPY or MOVE command (RFC 9051 sections 6.4.7 and 6.4.8)."""

    numbers: SequenceSet
    mailbox: str
    move: bool


@dataclass(frozen=True, slots=True)
class GetQuotaCommand:
    """The GETQUOTA command, or GETQUOTAROOT for `mailbox` if `root` is None (RFC 9208)."""

    root: str | None
    mailbox: str = ""


@dataclass(frozen=True, slots=True)
class SetAclCommand:
    """The SETACL command (RFC 4314 section 3.1).

    `mode` is "+" to add the rights, "-" to remove them, and empty to replace all rights.
    """

    mailbox: str
    identifier: str
    mode: str
    rights: str


@dataclass(frozen=True, slots=True)
class DeleteAclCommand:
    """The DELETEACL command (RFC 4314 section 3.2)."""

    mailbox: str
    identifier: str


@dataclass(frozen=True, slots=True)
class GetAclCommand:
    """The GETACL command (RFC 4314 section 3.3)."""

    mailbox: str


@dataclass(frozen=True, slots=True)
class ListRightsCommand:
    """The LISTRIGHTS command (RFC 4314 section 3.4)."""

    mailbox: str
    identifier: str


@dataclass(frozen=True, slots=True)
class MyRightsCommand:
    """The MYRIGHTS command (RFC 4314 section 3.5)."""

    mailbox: str


Command = (
    CapabilityCommand
    | NoopCommand
    | LogoutCommand
    | IdCommand
    | StartTlsCommand
    | AuthenticateCommand
    | LoginCommand
    | CompressCommand
    | EnableCommand
    | SelectCommand
    | CreateCommand
    | DeleteCommand
    | RenameCommand
    | SubscribeCommand
    | ListMailboxesCommand
    | NamespaceCommand
    | StatusCommand
    | AppendCommand
    | ReplaceCommand
    | IdleCommand
    | CloseCommand
    | ExpungeCommand
    | SearchCommand
    | CancelUpdateCommand
    | NotifyCommand
    | ThreadCommand
    | FetchCommand
    | StoreCommand
    | CopyCommand
    | GetQuotaCommand
    | SetAclCommand
    | DeleteAclCommand
    | GetAclCommand
    | ListRightsCommand
    | MyRightsCommand
)

"""Everything that a Sieve script can learn about the outside world, apart from the message.

Included scripts, mailboxes and duplicate keys come from synchronous functions. One that lacks its
data raises an exception, and the caller fetches the data and runs the scripts again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from typing import TYPE_CHECKING

from mailraft.sieve.limits import DEFAULT_LIMITS, Limits
from mailraft.sieve.settings import Settings

if TYPE_CHECKING:
    from mailraft.sieve.runtime import Script


@dataclass(frozen=True, slots=True)
class Envelope:
    """The SMTP envelope. Angle brackets are optional, and the null sender is the empty string."""

    sender: str = ""
    recipient: str = ""
    # The recipient before aliases were expanded (ORCPT). It defaults to `recipient`.
    original_recipient: str = ""
    # The account, which the envelope part "auth" returns.
    user: str = ""


@dataclass(frozen=True, slots=True)
class MailboxInfo:
    r"""A mailbox that can receive messages. `special_uses` are attributes such as "\Junk"."""

    path: str
    mailbox_id: str = ""
    special_uses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Context:
    """The circumstances of one delivery.

    The lookups are synchronous, and are called only if a script needs them. A lookup that lacks its
    data may raise any exception other than ScriptError. `run` passes it through and has no side
    effects, so the caller can fetch the data and run the scripts again.
    """

    envelope: Envelope = Envelope()
    # The time of the delivery in seconds since the epoch, and the zone of the `date` tests.
    time_s: float = 0.0
    time_zone: tzinfo = UTC
    # Items for the `environment` test (RFC 5183), such as "host", "domain" and "version".
    environment: Mapping[str, str] = field(default_factory=dict)
    # The mailbox in which `keep` and the implicit keep store the message.
    default_mailbox: str = "INBOX"
    # The flags that imap4flags starts with, which are those of a message that is already stored.
    initial_flags: tuple[str, ...] = field(default=(), kw_only=True)
    # The part of the CPU limit that the caller has already spent, for example on compiling.
    used_cpu_time_s: float = field(default=0.0, kw_only=True)
    settings: Settings = field(default_factory=Settings)
    limits: Limits = DEFAULT_LIMITS

    # Return the script for `include`, given its name and whether it is global, or None if it does
    # not exist. The ScriptError of a script that does not compile becomes the error of the run.
    load_script: Callable[[str, bool], Script | None] = lambda _name, _is_global: None
    list_mailboxes: Callable[[], Sequence[MailboxInfo]] = lambda: (MailboxInfo("INBOX"),)
    # Return whether a name or an id that is not listed is that of another owner's mailbox, into
    # which the user may file (RFC 5490 section 3.1).
    is_shared_mailbox: Callable[[str], bool] = field(default=lambda _name: False, kw_only=True)
    is_shared_mailbox_id: Callable[[str], bool] = field(default=lambda _id: False, kw_only=True)
    # Return whether an earlier delivery recorded the key of a MarkDuplicate that is still valid.
    is_duplicate: Callable[[str], bool] = lambda _key: False
    # Return the CPU time of this thread in seconds, as `time.thread_time` does.
    cpu_clock: Callable[[], float] = lambda: 0.0
    # This is called before an operation that may be slow and does not read the clock. A caller on
    # an event loop can raise an exception, and run the scripts again in a thread.
    before_slow_operation: Callable[[], None] = lambda: None

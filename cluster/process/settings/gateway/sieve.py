"""The gateway's settings for Sieve and the mail that it sends."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, Field

from mailraft.cluster.process.settings.fields import (
    MAIL_ADDRESS,
    MIB,
    MailAddress,
    Size,
    WholeDuration,
)
from mailraft.cluster.process.settings.process import ProcessSettings

_REDIRECT_SENDERS = ("sender", "recipient", "orig_recipient", "<>")


def _validate_redirect_sender(sender: str) -> str:
    if sender not in _REDIRECT_SENDERS and not MAIL_ADDRESS.fullmatch(sender):
        raise ValueError(f"must be {', '.join(_REDIRECT_SENDERS)} or one mail address")
    return sender


def _validate_time_zone(name: str) -> str:
    try:
        if name != "UTC":  # The default must work on a host without a time zone database.
            ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise ValueError("must be the name of a time zone, such as Europe/Berlin") from None
    return name


class FilteringSettings(ProcessSettings):
    """The settings for Sieve and the mail that it sends."""

    spam_to_junk: bool = False
    """File mail that rspamd or SpamAssassin has marked as spam into the Junk mailbox."""
    lda_mailbox_autocreate: bool = False
    """Let `fileinto` create a missing mailbox even without `:create`, instead of keeping the
    message in the INBOX. An address extension never creates a mailbox.
    """
    lda_mailbox_autosubscribe: bool = True
    """Subscribe the mailboxes that `lda_mailbox_autocreate` creates."""
    sieve_before: list[Path] = Field(default_factory=list)
    """Sieve scripts, or directories of `*.sieve` files, that run before the user's script.

    They are reloaded when they change.
    """
    sieve_after: list[Path] = Field(default_factory=list)
    """Sieve scripts, or directories of `*.sieve` files, that run after the user's script."""
    sieve_global_dir: Path | None = None
    """Directory with the `*.sieve` files that `include :global` refers to."""
    sieve_time_zone: Annotated[str, AfterValidator(_validate_time_zone)] = "UTC"
    """Time zone, such as `Europe/Berlin`, of the date tests of scripts that specify none."""
    sieve_cache_bytes: Size = Field(default=256 * MIB, ge=0)
    """Size of the cache for compiled Sieve scripts, in bytes. A script counts as 30 times the size
    of its source.
    """
    sieve_redirects_max: int = Field(default=4, ge=0, le=100)
    """Maximum number of addresses to which Sieve scripts may redirect one message."""
    sieve_notifications_max: int = Field(default=10, ge=0, le=16)
    """Maximum number of addresses that Sieve scripts may notify of one message."""
    sieve_spamtest_status_header: str = ""
    """The header field that `spamtest` reads, as `Name`, or as `Name: regex` with one group.

    If empty, the fields of rspamd, SpamAssassin and amavis are read.
    """
    sieve_spamtest_status_type: Literal["score", "strlen", "text"] = "score"
    """Whether that status is a number, a run of one character such as `****`, or a word."""
    sieve_spamtest_max_value: float = Field(default=0, ge=0)
    """The score, or the length of the run, at which a message is certainly spam."""
    sieve_spamtest_max_header: str = ""
    """The header field that states that score instead, as `Name` or `Name: regex`."""
    sieve_spamtest_text_values: list[str] = Field(default_factory=list, max_length=10)
    """The words for the results 1 to 10 of the status type `text`; `""` skips a result."""
    sieve_virustest_status_header: str = ""
    """The header field that `virustest` reads, as `Name`, or as `Name: regex` with one group.

    If empty, the fields of rspamd, clamav-milter and amavis are read.
    """
    sieve_virustest_text_values: list[str] = Field(default_factory=list, max_length=5)
    """The words in that field for the results 1 (clean) to 5 (infected); `""` skips a result."""
    sieve_editheader_forbid_add: list[str] = Field(default_factory=list)
    """Names of header fields that Sieve scripts cannot add."""
    sieve_editheader_forbid_delete: list[str] = Field(default_factory=list)
    """Names of header fields that Sieve scripts cannot delete, besides those that detect loops."""
    sieve_vacation_min_period_s: WholeDuration = Field(default=60, ge=1)
    """Shortest period between two vacation replies to one sender that a script can choose."""
    sieve_vacation_max_period_s: WholeDuration = Field(default=60 * 86_400, ge=1, le=366 * 86_400)
    """Longest period between two vacation replies to one sender that a script can choose."""
    postmaster_address: MailAddress = ""
    """The From address of rejections; postmaster in the domain of the recipient if empty."""
    sieve_redirect_envelope_from: Annotated[str, AfterValidator(_validate_redirect_sender)] = (
        "sender"
    )
    """The envelope sender of a redirect: `sender` (that of the message), `recipient` (the user's
    address), `orig_recipient` (the address that the message was sent to), `<>`, or an address.
    """
    sieve_vacation_send_from_recipient: bool = False
    """Use the user's address as the envelope sender of a vacation reply, instead of `<>`."""
    sieve_vacation_check_recipient: bool = True
    """Send a vacation reply only if the header names an address of the user as a recipient."""
    sieve_vacation_to_header_ignore_envelope: bool = False
    """Name the author of a message in the To field of a vacation reply, even if the envelope sender
    is another address, as it is after a rewrite by SRS.
    """

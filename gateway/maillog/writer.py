"""Writes one log line for each delivery to a recipient, each login attempt and each logout."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from mailraft.gateway.maillog.lines import FIELDS_ATTRIBUTE

if TYPE_CHECKING:
    from mailraft.gateway.auth.logins import LoginAttempt
    from mailraft.gateway.sessions.registry import ClientSession

log = logging.getLogger("mailraft.gateway.maillog")

VALUE_MAX_CHARS: Final = 320
CACHED_PSEUDONYMS_MAX: Final = 4_096
_MAIL_ADDRESS: Final = re.compile(r"[\w.+-]+@[\w-]+(?:\.[\w-]+)+")


class LoggedMessage(NamedTuple):
    """The fields that the lines of one LMTP transaction share. An unknown value is empty.

    `id` is the identifier that the LMTP replies contain, and `queue_id` that of the MTA.
    """

    id: str
    sender: str
    queue_id: str = ""
    message_id: str = ""
    size_bytes: int = 0


class MailLog:
    """The mail log of one gateway.

    If `pseudonymize` is given, it replaces account names, mail addresses and Message-IDs.
    """

    def __init__(self, pseudonymize: Callable[[str], str] | None = None) -> None:
        self._pseudonymize = pseudonymize and lru_cache(CACHED_PSEUDONYMS_MAX)(pseudonymize)

    def record_delivery(
        self,
        message: LoggedMessage,
        recipient: str,
        outcome: str,
        *,
        account: str = "",
        mailboxes: Sequence[str] = (),
        reply: str = "",
    ) -> None:
        """Log what became of a message for one recipient, or for one account of an alias.

        `reply` is the LMTP reply for a failure. Its text after a colon may name an address.
        """
        level = logging.WARNING if outcome == "deferred" else logging.INFO
        if not log.isEnabledFor(level):
            return
        fields = {
            "outcome": outcome,
            "id": message.id,
            "queue_id": message.queue_id,
            "message_id": self._format_name(message.message_id),
            "sender": self._format_name(message.sender) or "<>",
            "recipient": self._format_name(recipient),
            "account": self._format_name(account),
            "mailbox": ", ".join(mailboxes)[:VALUE_MAX_CHARS],
            "size_bytes": message.size_bytes or "",
            "reply": (reply.partition(":")[0] if self._pseudonymize else reply)[:VALUE_MAX_CHARS],
        }
        _write(level, "delivery", fields)

    def record_login(self, attempt: LoginAttempt) -> None:
        """Log a login attempt. A failure is a warning, so that fail2ban sees it at that level."""
        # An unknown name may be a password that the user has typed into the wrong field.
        name = attempt.name[:VALUE_MAX_CHARS]
        is_mistyped_address = not attempt.account and _MAIL_ADDRESS.fullmatch(name)
        fields: dict[str, object] = {
            # fail2ban.conf expects these two fields first.
            "outcome": attempt.outcome,
            "client": attempt.peer[:VALUE_MAX_CHARS],
            "protocol": attempt.listener,
            "account": self._format_name(attempt.account),
            "unknown_name": self._format_name(name) if is_mistyped_address else "",
            "master": self._format_name(attempt.master),
            "mechanism": attempt.mechanism[:VALUE_MAX_CHARS],
            "backend": attempt.backend,
            "service": attempt.service,
            "session": attempt.user.session_id if attempt.user else "",
        }
        _write(logging.INFO if attempt.outcome == "ok" else logging.WARNING, "login", fields)

    @contextmanager
    def observe_session(self, session: ClientSession) -> Iterator[None]:
        """Log the logout when a session ends. This is an observer for the session registry."""
        started_s = time.monotonic()
        try:
            yield
        finally:
            master = session.user.master
            fields = {
                "client": session.address,
                "protocol": session.protocol,
                "account": self._format_name(session.user.account_id),
                "master": self._format_name(master.account_id) if master else "",
                "session": session.id,
                "duration_s": round(time.monotonic() - started_s, 3),
                "reason": session.end_reason,
            }
            _write(logging.INFO, "logout", fields)

    def _format_name(self, name: str) -> str:
        name = name[:VALUE_MAX_CHARS]
        if self._pseudonymize is None or not name:
            return name
        # An address from LMTP may contain bytes that are not UTF-8.
        return self._pseudonymize(name.encode(errors="replace").decode())


def _write(level: int, event: str, fields: Mapping[str, object]) -> None:
    known = {name: value for name, value in fields.items() if value != ""}
    log.log(level, event, extra={FIELDS_ATTRIBUTE: known})

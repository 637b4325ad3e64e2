"""The state of one .svtest file: its message, its mailboxes and the mail that it has sent."""

from __future__ import annotations

import copy
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tests.compat.sieve.svtest.configuration import Configuration

from mailraft import sieve
from mailraft.gateway.mailboxes import names
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError, OutgoingMail
from mailraft.gateway.outgoing.notification import compose_notification
from mailraft.gateway.outgoing.redirect import compose_redirect
from mailraft.gateway.outgoing.rejection import compose_rejection
from mailraft.gateway.outgoing.vacation import compose_vacation
from mailraft.sieve.definitions import Extension
from mailraft.sieve.extensions import EXTENSIONS
from mailraft.sieve.flags import get_default_flags
from mailraft.sieve.runtime import SieveRuntime
from mailraft.sieve.text import to_octets

_DEFAULT_MESSAGE = (
    b"From: sender@example.com\nTo: recipient@example.org\nSubject: Frop!\n\nFriep!\n"
)
_ENVELOPE_FIELDS = {
    "envelope.from": ("sender",),
    "envelope.to": ("recipient", "original_recipient"),
    "envelope.orig_to": ("original_recipient",),
    "envelope.auth": ("user",),
}
_ENVIRONMENT = {"location": "MS", "version": "0", "host": "mail.example.org"}
# Dovecot's storage adds this keyword, and the cases that count stored flags include it.
_STORAGE_KEYWORD = "$HasNoAttachment"


class CaseFailedError(Exception):
    """A case has executed `test_fail`."""


class Session:
    """The interpreter and the composition of outgoing mail, with mailboxes in memory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.configuration = Configuration()
        self.extensions: Sequence[Extension] = EXTENSIONS
        self._mailboxes: dict[str, list[tuple[bytes, tuple[str, ...]]]] = {"INBOX": []}
        self._sent: list[OutgoingMail] = []
        self._scripts: dict[Path, sieve.Script] = {}
        self._compiled: sieve.Script | None = None
        self._result: sieve.Result | None = None
        self._executed: list[sieve.Action] = []
        self._raw = b""
        context = sieve.Context(
            time_s=time.time(),
            environment=_ENVIRONMENT,
            load_script=self._load_included,
            list_mailboxes=lambda: [sieve.MailboxInfo(name) for name in self._mailboxes],
        )
        self.runtime = SieveRuntime(sieve.Message.from_bytes(b""), context)
        self._select(_DEFAULT_MESSAGE)

    def add_extension(self, extension: Extension) -> None:
        """Make an extension available to all scripts of the session."""
        self.extensions = (*self.extensions, extension)

    def set_input(self, name: str, value: str) -> None:
        """Replace the message or a part of the envelope."""
        if name == "message":
            self._select(to_octets(value))
        else:
            address = re.sub(r"\A<(.*)>\Z", r"\1", value)
            self._change_envelope(**dict.fromkeys(_ENVELOPE_FIELDS[name], address))

    def reload(self) -> None:
        """Apply the configuration to the interpreter."""
        self._change_context(
            settings=self.configuration.build_settings(), limits=self.configuration.build_limits()
        )

    def create_mailbox(self, name: str) -> None:
        """Create a mailbox unless it exists."""
        self._mailboxes.setdefault(name, [])

    def reset_result(self) -> None:
        """Forget the actions and the mail that has been sent."""
        self.runtime.actions = SieveRuntime(self.runtime.message, self.runtime.context).actions
        self._result, self._executed, self._sent = None, [], []

    def compile_file(self, path: str) -> bool:
        """Compile a script for `run_compiled`, and return whether it is valid."""
        try:
            script = self._compile(self.directory / path)
            # Pigeonhole's compiler follows includes, which mailraft does at activation.
            sieve.check_includes(script, self._load_included, self.runtime.context.limits)
        except sieve.ScriptError:
            return False
        self._compiled = script
        return True

    def run_compiled(self) -> bool:
        """Run the script that was compiled last, and return whether it succeeded."""
        assert self._compiled is not None
        return self._run([self._compiled])

    def deliver_sequence(self, paths: Sequence[str]) -> bool:
        """Run scripts in sequence, and execute their actions."""
        scripts = [self._compile(self.directory / path) for path in paths]
        return self._run(scripts) and self.execute_result()

    def list_actions(self) -> Sequence[sieve.Action]:
        """Return the actions of the last script that ran, or else those of the case itself."""
        if self._result is not None:
            return self._result.actions
        actions = copy.deepcopy(self.runtime.actions)
        actions.commit_script(get_default_flags(self.runtime), self.runtime.snapshot_header())
        return actions.finish()

    def list_action_names(self, position: int) -> list[str]:
        """Return Pigeonhole's names for an action. A keep is also a store in the INBOX."""
        actions = self.list_actions()[position - 1 : position]
        kinds = [type(action).__name__.lower() for action in actions]
        return [*kinds, "keep"] if kinds == ["store"] and actions[0].mailbox == "INBOX" else kinds

    def execute_result(self) -> bool:
        """Execute the new actions, and return whether all of them were possible."""
        succeeded = True
        for action in self.list_actions():
            if action not in self._executed:
                self._executed.append(action)
                if isinstance(action, sieve.Store):
                    succeeded &= self._store(action)
                else:
                    self._send(action)
        return succeeded

    def select_stored(self, mailbox: str, index: int) -> bool:
        """Make a stored message the current one, and return whether it exists."""
        for raw, flags in self._mailboxes.get(mailbox, [])[index : index + 1]:
            self._select(raw)
            self.runtime.flags = flags
            return True
        return False

    def select_sent(self, index: int) -> bool:
        """Make a sent message the current one, and return whether it exists."""
        for mail in self._sent[index : index + 1]:
            self._select(mail.content)
            self.set_input("envelope.from", mail.sender)
            self.set_input("envelope.to", mail.recipient)
            return True
        return False

    def _compile(self, path: Path) -> sieve.Script:
        limits = self.runtime.context.limits
        script = sieve.compile_script(
            path.read_bytes(), path.stem, limits=limits, extensions=self.extensions
        )
        self._scripts[path] = script
        return script

    def _load_included(self, name: str, is_global: bool) -> sieve.Script | None:
        path = self.directory / ("included-global" if is_global else "included") / f"{name}.sieve"
        return self._scripts.get(path) or (self._compile(path) if path.exists() else None)

    def _run(self, scripts: list[sieve.Script]) -> bool:
        self.reset_result()
        context = replace(self.runtime.context, cpu_clock=time.thread_time)
        self._result = sieve.run(scripts, sieve.Message.from_bytes(self._raw), context)
        return self._result.error is None

    def _apply_header(self, header: bytes | None) -> bytes:
        size_bytes = len(self.runtime.message.original_header)
        return self._raw if header is None else header + self._raw[size_bytes:]

    def _store(self, action: sieve.Store) -> bool:
        mailbox = re.sub(r"(?i)^inbox\.", "INBOX.", action.mailbox)  # The suite's separator is ".".
        if action.create:
            with suppress(NoError):
                self.create_mailbox(names.validate(mailbox))
        if mailbox not in self._mailboxes:
            self._mailboxes["INBOX"].append((self._raw, (_STORAGE_KEYWORD,)))
            return False
        stored = self._apply_header(action.header), (*action.flags, _STORAGE_KEYWORD)
        self._mailboxes[mailbox].append(stored)
        return True

    def _send(self, action: sieve.Action) -> None:
        envelope, header = self.runtime.context.envelope, self.runtime.message.original_header
        incoming = IncomingMail(
            envelope.sender,
            envelope.original_recipient,
            bytes(header),
            delivery_id=b"delivery",
            time_s=time.time(),
            user_addresses=(*self.configuration.list_user_addresses(), envelope.recipient),
        )
        policy = self.configuration.build_policy()
        with suppress(NotSentError):
            if isinstance(action, sieve.Redirect):
                mail = compose_redirect(action, incoming, policy)
                self._sent.append(replace(mail, content=mail.content + self._raw[len(header) :]))
            elif isinstance(action, sieve.Vacation):
                self._sent.append(compose_vacation(action, incoming, policy))
            elif isinstance(action, sieve.Notify):
                self._sent.append(compose_notification(action, incoming, policy))
            elif isinstance(action, sieve.Reject):
                self._sent.append(compose_rejection(action, incoming, policy))

    def _select(self, raw: bytes) -> None:
        """Replace the message. Pigeonhole's runner derives the envelope from its header."""
        self._raw, message = raw, sieve.Message.from_bytes(raw)

        def find_address(*fields: str) -> str:
            addresses = (each for name in fields for each in message.header.get_addresses(name))
            return next((address.text for address in addresses if address.domain), "")

        self.runtime.replace_message(message)
        self.runtime.flags = ()
        sender = find_address("Return-Path", "Sender", "From") or "sender@example.com"
        self.set_input("envelope.from", sender)
        self.set_input("envelope.to", find_address("Envelope-To", "To") or "recipient@example.com")

    def _change_envelope(self, **changes: str) -> None:
        self._change_context(envelope=replace(self.runtime.context.envelope, **changes))

    def _change_context(self, **changes: object) -> None:
        self.runtime.context = replace(self.runtime.context, **changes)
        self.runtime.message_cache.clear()
        self.runtime.body_cache.clear()

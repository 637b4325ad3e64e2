"""A scripted IMAP server on loopback, with the subset of RFC 3501 that an import uses."""

from __future__ import annotations

import base64
import contextlib
import re
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

PASSWORD = "secret, ü"  # noqa: S105


@dataclass
class ScriptedMessage:
    """A message in a mailbox of the scripted IMAP server."""

    raw: bytes
    flags: str = ""
    date: str = "02-Mar-2010 10:11:12 +0000"
    extra_items: str = ""  # These are additional FETCH items, such as those of an extension.


@dataclass
class ScriptedMailbox:
    """A mailbox of the scripted IMAP server, with its messages by UID."""

    messages: dict[int, ScriptedMessage] = field(default_factory=dict)
    uid_validity: int = 7
    attributes: str = ""
    subscribed: bool = True
    highest_modseq: int = 1
    uid_next: int = 0  # By default, it follows the highest UID.
    unlisted: set[int] = field(default_factory=set)  # SEARCH never finds these UIDs.


@dataclass
class ScriptedImapServer:
    """A scripted IMAP server that serves fixed mailboxes and can inject faults.

    `mailboxes` is keyed by the name as the server sends it. A FETCH of the body fails for the UIDs
    in `refused`.
    """

    mailboxes: dict[str, ScriptedMailbox]
    capabilities: str = "IMAP4rev1 AUTH=PLAIN"
    namespaces: str = '(("" "/")) NIL NIL'
    separator: str = "/"
    refused: set[int] = field(default_factory=set)
    # If this is set, each connection is closed after this many commands. CAPABILITY is not counted,
    # because its number depends on the version of imaplib.
    disconnect_after: int | None = None
    context: ssl.SSLContext | None = None  # This context is used for implicit TLS or for STARTTLS.
    raw_list: bytes = b""  # If set, these bytes replace the LIST responses.
    unsolicited: str = ""  # If set, this response follows the responses of every FETCH.
    # These are tagged failure responses by command name. Each is sent once.
    failures: dict[str, list[str]] = field(default_factory=dict)
    # The connection is closed when a FETCH requests the given item of one of these UIDs.
    aborted: dict[int, str] = field(default_factory=dict)
    # SEARCH returns only this part of its result.
    searched: slice = field(default_factory=lambda: slice(None))
    # Without UIDONLY, a mailbox shows only this many of its newest messages, unless it is 0.
    visible_max: int = 0
    sent_bodies: list[bytes] = field(default_factory=list)
    port: int = 0
    commands: list[str] = field(default_factory=list)

    @contextmanager
    def run(self, *, tls: bool = False) -> Iterator[ScriptedImapServer]:
        """Accept connections in a thread until the block ends."""
        with socket.create_server(("127.0.0.1", 0)) as listening:
            self.port = listening.getsockname()[1]
            thread = threading.Thread(target=self._serve, args=(listening, tls))
            thread.start()
            try:
                yield self
            finally:
                listening.shutdown(socket.SHUT_RDWR)
                thread.join(10)

    def _serve(self, listening: socket.socket, tls: bool) -> None:
        while True:
            try:
                connection, _ = listening.accept()
            except OSError:
                return
            connection.settimeout(10)
            # Otherwise, each response of several lines waits for a delayed acknowledgment.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(OSError):
                if tls:
                    assert self.context
                    connection = self.context.wrap_socket(connection, server_side=True)
                with contextlib.closing(_ScriptedConnection(self, connection)) as served:
                    served.serve()
            connection.close()


class _ScriptedConnection:
    def __init__(self, server: ScriptedImapServer, connection: socket.socket) -> None:
        self._server, self._socket = server, connection
        self._file = connection.makefile("rb")
        self._mailbox, self._condstore = ScriptedMailbox(), False
        self._is_uid_only = False

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def serve(self) -> None:
        self._send("* OK ready")
        command_count = 0
        while line := self._file.readline():
            tag, _, command = line.decode(errors="surrogateescape").strip().partition(" ")
            self._server.commands.append(command)
            command_count += command != "CAPABILITY"
            limit = self._server.disconnect_after
            if limit is not None and command_count > limit:
                return
            verb, _, rest = command.removeprefix("UID ").partition(" ")
            failures = self._server.failures.get(verb)
            response = failures.pop(0) if failures else getattr(self, f"_{verb.lower()}")(rest)
            self._send(f"{tag} {response or 'OK done'}")
            if verb == "STARTTLS":
                assert self._server.context
                self._socket = self._server.context.wrap_socket(self._socket, server_side=True)
                self._file = self._socket.makefile("rb")
            if verb == "LOGOUT":
                return

    def _send(self, text: str, raw: bytes = b"", end: bytes = b"\r\n") -> None:
        self._socket.sendall(text.encode() + raw + end)

    def _capability(self, _: str) -> None:
        self._send(f"* CAPABILITY {self._server.capabilities}")

    def _starttls(self, _: str) -> None: ...

    def _noop(self, _: str) -> None: ...

    def _logout(self, _: str) -> None:
        self._send("* BYE")

    def _authenticate(self, _: str) -> str:
        self._send("+ ")
        _, user, password = base64.b64decode(self._file.readline()).decode().split("\0")
        return "OK done" if (user, password) == ("ann@example.org", PASSWORD) else "NO wrong"

    def _enable(self, extensions: str) -> None:
        self._condstore |= "CONDSTORE" in extensions
        self._is_uid_only |= "UIDONLY" in extensions
        self._send(f"* ENABLED {extensions}")

    def _namespace(self, _: str) -> None:
        self._send(f"* NAMESPACE {self._server.namespaces}")

    def _list(self, _: str) -> None:
        if self._server.raw_list:
            self._send("", self._server.raw_list)
            return
        for name, mailbox in self._server.mailboxes.items():
            self._send(f'* LIST ({mailbox.attributes}) "{self._server.separator}" "{name}"')

    def _lsub(self, _: str) -> None:
        for name, mailbox in self._server.mailboxes.items():
            if mailbox.subscribed:
                self._send(f'* LSUB () "{self._server.separator}" "{name}"')

    def _examine(self, name: str) -> str:
        if literal := re.fullmatch(r"\{(\d+)\}", name):
            self._send("+ ")
            name = self._file.read(int(literal[1]) + 2)[:-2].decode(errors="surrogateescape")
        elif name.isascii():
            name = re.sub(r"\\(.)", r"\1", name[1:-1])
        else:
            return "BAD 8-bit data in a quoted string"
        mailbox = self._server.mailboxes.get(name)
        if mailbox is None or "Closed" in name:
            return "NO [NOPERM] not yours"
        if self._server.visible_max and not self._is_uid_only:
            newest = list(mailbox.messages.items())[-self._server.visible_max :]
            mailbox = replace(mailbox, messages=dict(newest))
        self._mailbox = mailbox
        self._send(f"* {len(mailbox.messages)} EXISTS")
        self._send(f"* OK [UIDVALIDITY {mailbox.uid_validity}] ")
        uid_next = mailbox.uid_next or max(mailbox.messages, default=0) + 1
        self._send(f"* OK [UIDNEXT {uid_next}] ")
        if self._condstore:
            self._send(f"* OK [HIGHESTMODSEQ {mailbox.highest_modseq}] ")
        return "OK [READ-ONLY] done"

    def _search(self, rest: str) -> None:
        first, last = map(int, re.findall(r"\d+", rest))
        listed = sorted(self._mailbox.messages.keys() - self._mailbox.unlisted)
        matching_uids = [str(uid) for uid in listed if first <= uid <= last]
        self._send(" ".join(["* SEARCH", *matching_uids[self._server.searched]]))

    def _fetch(self, rest: str) -> str:
        uids, _, items = rest.partition(" ")
        for uid in map(int, uids.split(",")):
            mail = self._mailbox.messages.get(uid)
            if mail is None:
                continue
            if uid in self._server.aborted and self._server.aborted[uid] in items:
                raise ConnectionAbortedError
            start = f"* {uid} UIDFETCH (" if self._is_uid_only else f"* 1 FETCH (UID {uid} "
            if "BODY" not in items:
                size = f"RFC822.SIZE {len(mail.raw)}"
                date = f'INTERNALDATE "{mail.date}"'
                self._send(f"{start}FLAGS ({mail.flags}) {date} {size}{mail.extra_items})")
            elif uid in self._server.refused:
                return "NO [SERVERBUG] cannot read it"
            else:
                self._server.sent_bodies.append(mail.raw)
                self._send(f"{start}BODY[] {{{len(mail.raw)}}}", b"\r\n" + mail.raw, b")\r\n")
        if self._server.unsolicited:
            self._send(self._server.unsolicited)
        return "OK done"

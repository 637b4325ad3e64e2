"""The commands of the growth check, grouped by the quantity that grows.

A workload is a generator. It yields each step to measure and prepares the next one in between, so
that preparation is not measured.
"""

from __future__ import annotations

import base64
import random
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from bench.imap.client import DEADLINE_S, RawImapClient
from bench.logins import PASSWORD
from mailraft.cluster.control.topology.addresses import split_address

_APPEND_BATCH = 250


class WorkloadStep(NamedTuple):
    """One measured action. Its name begins with the command and is the same at every size."""

    name: str
    run: Callable[[], object]


@dataclass(frozen=True, slots=True)
class WorkloadSession:
    """A new account with a connection that is logged in."""

    account: str
    imap: RawImapClient
    imap_address: str
    lmtp_address: str
    tls: ssl.SSLContext

    def step(self, command: str, *literals: bytes, name: str = "") -> WorkloadStep:
        """Return a step for a command that has to succeed."""
        return WorkloadStep(name or command, partial(self.imap.run_command, command, *literals))

    def steps(self, *commands: str) -> Iterator[WorkloadStep]:
        return map(self.step, commands)

    def connect(self, *, log_in: bool = True) -> closing[RawImapClient]:
        return closing(RawImapClient(self.imap_address, self.account if log_in else ""))

    def deliver(self, raw: bytes, *, chunked: bool = False, recipients: int = 1) -> None:
        """Deliver a message over LMTP with DATA or BDAT. No line of it may begin with a dot."""
        with (
            socket.create_connection(split_address(self.lmtp_address), DEADLINE_S) as connection,
            connection.makefile("rb") as replies,
        ):

            def exchange(data: bytes) -> None:
                connection.sendall(data)
                while (reply := replies.readline())[3:4] == b"-":
                    pass
                if reply[:1] not in (b"2", b"3"):
                    raise ValueError(reply)

            for line in (b"", b"LHLO client\r\n", b"MAIL FROM:<sender@example.org>\r\n"):
                exchange(line)
            for number in range(recipients):
                exchange(f"RCPT TO:<{self.account}+{number}>\r\n".encode())
            if not chunked:
                exchange(b"DATA\r\n")
            exchange(b"BDAT %d LAST\r\n%b" % (len(raw), raw) if chunked else raw + b".\r\n")
            for _ in range(recipients - 1):
                exchange(b"")


def _small_message(number: int) -> bytes:
    """Half of the messages form one chain, and the others answer messages that are missing."""
    parent = f"m{number - 2}" if number % 2 else f"missing{number}"
    return (
        f"From: Sender {number * 7919 % 1009} <s{number % 97}@example.org>\r\n"
        f"To: user@example.org\r\nSubject: Re: topic {number * 7919 % 100_003}\r\n"
        f"Date: {number % 28 + 1} Mar 2025 10:00 +0100\r\nMessage-ID: <m{number}@example.org>\r\n"
        f"References: <{parent}@example.org>\r\n\r\nText {number}\r\n"
    ).encode()


def _fill_inbox(session: WorkloadSession, count: int) -> None:
    """Mark every other message as seen, so that the results of searches are not contiguous."""
    for first in range(0, count, _APPEND_BATCH):
        numbers = range(first, min(first + _APPEND_BATCH, count))
        messages = ((b"\\Seen" * (each % 2), _small_message(each)) for each in numbers)
        arguments = " ".join(
            f"({flag.decode()}) {{{len(raw)}+}}\r\n{raw.decode()}" for flag, raw in messages
        )
        session.imap.run_command(f"APPEND INBOX {arguments}")


def messages(session: WorkloadSession, count: int) -> Iterator[WorkloadStep]:
    """Run the commands in a mailbox of `count` messages."""
    imap = session.imap
    _fill_inbox(session, count)
    for mailbox in ("Copies", "Moved"):
        imap.run_command(f"CREATE {mailbox}")
    yield from session.steps(
        *("STATUS INBOX (MESSAGES UNSEEN SIZE DELETED)", "EXAMINE INBOX", "SELECT INBOX"),
        *("FETCH 1:* (FLAGS)", "UID FETCH 1:* (RFC822.SIZE INTERNALDATE ENVELOPE)"),
        *("FETCH 1:* (BODYSTRUCTURE)", "FETCH 1:* (BODY.PEEK[])", "GETQUOTAROOT INBOX"),
        *('GETQUOTA ""', "SEARCH UNSEEN", "UID SEARCH RETURN (ALL SAVE) OR SEEN SUBJECT 7"),
        *("SEARCH BODY absent", "SEARCH SENTON 9-Mar-2025", "SEARCH LARGER 220"),
        *("SORT (REVERSE SUBJECT FROM) UTF-8 ALL", "UID SORT RETURN (ALL SAVE) (SIZE) UTF-8 ALL"),
        *("UID THREAD REFERENCES UTF-8 ALL", "UID THREAD REFS UTF-8 ALL"),
        "THREAD ORDEREDSUBJECT UTF-8 ALL",
    )
    with session.connect() as other:
        other.run_command("ENABLE QRESYNC")
        validity = (
            other.run_command("SELECT INBOX").partition(b"[UIDVALIDITY ")[2].partition(b"]")[0]
        )
        yield session.step("STORE 1:* +FLAGS (\\Flagged)")
        yield WorkloadStep("NOOP after all flags changed", partial(other.run_command, "NOOP"))
        yield WorkloadStep(
            "SELECT (QRESYNC)",
            partial(other.run_command, f"SELECT INBOX (QRESYNC ({int(validity)} 1))"),
        )
        yield from session.steps("SEARCH MODSEQ 1", "UID FETCH 1:* (FLAGS) (CHANGEDSINCE 1)")
        yield from session.steps("COPY 1:* Copies", "SEARCH RETURN (SAVE UPDATE) SEEN")
        yield session.step("UID STORE $ (UNCHANGEDSINCE 99999999) +FLAGS.SILENT (\\Deleted)")
        yield session.step("EXPUNGE")
        yield WorkloadStep("IDLE after half were expunged", lambda: (other.idle(), other.done()))
    yield WorkloadStep("LMTP DATA", partial(session.deliver, _small_message(count)))
    yield session.step("APPEND INBOX", _small_message(count + 1))
    yield session.step("REPLACE 1 INBOX", _small_message(count + 2))
    yield from session.steps("CHECK", "UID COPY 1:* Moved", "UID MOVE 1:* Moved", "UNSELECT")
    imap.run_command("SELECT Moved")
    imap.run_command("STORE 1:* +FLAGS.SILENT (\\Deleted)")
    yield session.step(f"UID EXPUNGE 1:{count // 2}", name="UID EXPUNGE")
    yield from session.steps("CLOSE", "RENAME Copies Renamed", "DELETE Renamed")


def _repeat(unit: bytes, size_bytes: int) -> bytes:
    return unit * (size_bytes // len(unit))


def _attachment(size_bytes: int) -> bytes:
    encoded = base64.encodebytes(random.Random(size_bytes).randbytes(size_bytes * 57 // 78))
    return b"Content-Transfer-Encoding: base64\r\n\r\n" + encoded.replace(b"\n", b"\r\n")


_SHAPES: dict[str, Callable[[int], bytes]] = {
    "an attachment": _attachment,
    "short lines with LF": lambda size: b"Subject: x\n\n" + _repeat(b"x\n", size) + b"\r\n",
    "quoted-printable blanks": lambda size: (
        b"Content-Transfer-Encoding: quoted-printable\r\n\r\n" + b" " * size + b"x\r\n"
    ),
    "header fields": lambda size: _repeat(b"To: a@example.org\r\n", size) + b"\r\nx\r\n",
    "MIME parts": lambda size: (
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + _repeat(b"--b\r\n\r\nx\r\n", size)
    ),
}


def message_bytes(session: WorkloadSession, size_bytes: int) -> Iterator[WorkloadStep]:
    """Store and read messages of about `size_bytes`, in shapes that are hard to parse."""
    session.imap.run_command("SELECT INBOX")
    for shape, build in _SHAPES.items():
        raw = build(size_bytes)
        yield WorkloadStep(f"LMTP DATA of {shape}", partial(session.deliver, raw))
        yield session.step("APPEND INBOX", raw, name=f"APPEND of {shape}")
        for items in (
            "RFC822.SIZE ENVELOPE BODYSTRUCTURE",
            "BODY.PEEK[HEADER.FIELDS (To)]",
            "BODY.PEEK[]",
            "BODY.PEEK[TEXT]<100000.1000>",
            "BINARY.PEEK[1]",
        ):
            yield session.step(f"FETCH * ({items})", name=f"FETCH {items} of {shape}")
    raw = b"Subject: other\r\n" + _attachment(size_bytes)
    yield WorkloadStep("LMTP BDAT", partial(session.deliver, raw, chunked=True))
    yield session.step("UID REPLACE 1 INBOX", raw)
    yield session.step('APPEND INBOX CATENATE (URL "/INBOX/;UID=2")', name="APPEND CATENATE")
    yield from session.steps("SEARCH 1 TEXT absent", "COPY 1 INBOX")


def mailboxes(session: WorkloadSession, count: int) -> Iterator[WorkloadStep]:
    """Run the commands in an account of `count` mailboxes."""
    for number in range(count // 10):  # Each command also creates nine parents.
        session.imap.run_command(f"CREATE Tree/{number}/0/1/2/3/4/5/6/7/8")
    yield from session.steps(
        *("SETACL Tree anyone lr", "GETACL Tree", "LISTRIGHTS Tree anyone", "MYRIGHTS Tree"),
        "DELETEACL Tree anyone",
    )
    with session.connect(log_in=False) as other:
        yield WorkloadStep(
            "LOGIN", partial(other.run_command, f"LOGIN {session.account} {PASSWORD}")
        )
        yield WorkloadStep("COMPRESS DEFLATE", partial(other.run_command, "COMPRESS DEFLATE"))
    with session.connect(log_in=False) as other:
        response = base64.b64encode(f"\0{session.account}\0{PASSWORD}".encode()).decode()
        yield WorkloadStep(
            "AUTHENTICATE", partial(other.run_command, f"AUTHENTICATE PLAIN {response}")
        )
        yield WorkloadStep("LOGOUT", partial(other.run_command, "LOGOUT"))
    yield WorkloadStep(
        "STARTTLS", lambda: RawImapClient(session.imap_address, "", session.tls).close()
    )
    yield from session.steps(
        *("CAPABILITY", "NAMESPACE", "SUBSCRIBE Tree/0/0", 'LIST "" *', 'LIST "" %/%', 'LSUB "" *'),
        'LIST (SUBSCRIBED RECURSIVEMATCH) "" * RETURN (CHILDREN)',
        'LIST "" * RETURN (STATUS (MESSAGES UNSEEN SIZE))',
        *("UNSUBSCRIBE Tree/0/0", "CREATE New/Child", "STATUS New (MESSAGES)", "SELECT INBOX"),
        *("NOTIFY SET STATUS (personal (MessageNew MessageExpunge MailboxName))", "NOTIFY NONE"),
        *("RENAME Tree Other", "DELETE New/Child"),
    )
    yield WorkloadStep("LMTP DATA", partial(session.deliver, _small_message(0)))


def command_bytes(session: WorkloadSession, size_bytes: int) -> Iterator[WorkloadStep]:
    """Send commands of about `size_bytes`. Rejecting one with NO or BAD is acceptable."""

    def join(pattern: str, separator: str = " ", item_bytes: int = 0) -> str:
        count = size_bytes // (item_bytes or len(pattern.format(10_000) + separator))
        return separator.join(pattern.format(2 * each + 1) for each in range(count))

    _fill_inbox(session, 100)
    session.imap.run_command(f"CREATE {'a' * 200}")
    session.imap.run_command("SELECT INBOX")
    numbers, name, depth = join("{}", ","), "a" * size_bytes, size_bytes // 60
    commands = {
        "ID": "ID (" + join('"k{}" "v"') + ")",
        "ENABLE": f"ENABLE {join('X{}')}",
        "CREATE": f"CREATE {join('{}', '/')}",
        "RENAME": f"RENAME {name} {name}b",
        "SETQUOTA": f'SETQUOTA "" ({join("STORAGE {}")})',
        "STATUS": f"STATUS INBOX ({join('SIZE')})",
        "LIST with wildcards": f'LIST "" {join("*a%", "")}b',
        "LIST with patterns": f'LIST "" ({join("*{}%")})',
        "NOTIFY": f"NOTIFY SET (mailboxes ({join('m{}')}) (MessageNew MessageExpunge))",
        "NOTIFY NONE": "NOTIFY NONE",
        "CANCELUPDATE": "CANCELUPDATE " + join('"t{}"'),
        "UID FETCH with a set": f"UID FETCH {numbers} (FLAGS)",
        "FETCH with overlapping ranges": f"FETCH {join('1:*', ',')} (FLAGS)",
        "FETCH with items": f"FETCH 1:5 ({join('BODY.PEEK[]<{}.1>')})",
        "FETCH with fields": f"FETCH 1:* (BODY.PEEK[HEADER.FIELDS ({join('X-{}')})])",
        "STORE with keywords": f"STORE 1:* -FLAGS ({join('k{}')})",
        "UID STORE with a set": f"UID STORE {numbers} +FLAGS (\\Draft)",
        "UID SEARCH with a set": f"UID SEARCH UID {numbers}",
        "SEARCH with many keys": f"SEARCH {join('NOT {}', item_bytes=30)}",
        "SEARCH with too many keys": f"SEARCH {join('1')}",
        "SEARCH with nested OR": f"SEARCH {join('OR HEADER Message-ID m{}@', item_bytes=32)} 1",
        "SEARCH with alternating keys": f"SEARCH {'OR 1 (2:* ' * depth}SEEN{')' * depth}",
        "SEARCH with a long string": f"SEARCH SUBJECT {name}",
        "SORT": f"SORT ({join('SUBJECT')}) UTF-8 ALL",
        "THREAD": f"THREAD REFS UTF-8 UID {numbers}",
        "APPEND with flags": f"APPEND INBOX ({join('k{}')}) {{1+}}\r\nx",
        "UID COPY": f"UID COPY {numbers} INBOX",
        "UID EXPUNGE": f"UID EXPUNGE {numbers}",
        "MOVE": f"MOVE {join('1:50', ',')} {'a' * 200}",
        "SELECT": f"SELECT {name}",
    }
    for step_name, command in commands.items():
        yield WorkloadStep(step_name, partial(session.imap.run_unchecked, command))
        # Too many BAD responses in a row would end the connection.
        session.imap.run_command("NOOP")
    recipients = size_bytes // 100
    yield WorkloadStep(
        "LMTP RCPT", partial(session.deliver, _small_message(0), recipients=recipients)
    )

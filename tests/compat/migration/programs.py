"""Runs Dovecot on loopback and mutt, and reports the mail that each of them sees."""

import os
import re
import shlex
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.compare.daemon import Daemon, make_directory, wait_until_ready
from imapclient import IMAPClient
from tests.compat.migration.store import ComparedMessage, ComparedMessages

from dovecot_config import render_dovecot_config
from mailraft.cluster.local.ports import choose

PASSWORD = "moving day"  # noqa: S105
SETTINGS = """\
ssl_cert = <{folder}/cert.pem
ssl_key = <{folder}/key.pem
mail_location = maildir:{mail}/%n
"""
CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=127.0.0.1 "
    "-addext subjectAltName=IP:127.0.0.1"
)
END = "=-=end-of-a-message=-="


@dataclass
class MaildirDovecot:
    """A running Dovecot instance that serves Maildirs over IMAPS."""

    port: int
    certificate: Path

    def login(self, user: str) -> IMAPClient:
        """Return an IMAP connection that is logged in as the user."""
        context = ssl.create_default_context(cafile=self.certificate)
        client = IMAPClient("127.0.0.1", self.port, ssl_context=context, timeout=120)
        client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.login(user, PASSWORD)
        return client

    def fetch_messages(self, user: str) -> ComparedMessages:
        """Return all messages that Dovecot serves for a user."""
        messages: ComparedMessages = {}
        with self.login(user) as client:
            for marks, _, name in client.list_folders():
                if b"\\Noselect" in marks:
                    continue
                validity = client.select_folder(name, readonly=True)[b"UIDVALIDITY"]
                fetched = client.fetch(client.search(), ["FLAGS", "INTERNALDATE", "BODY.PEEK[]"])
                for uid, entry in fetched.items():
                    flags = frozenset(
                        each.decode().lower().replace("\\", "$") for each in entry[b"FLAGS"]
                    )
                    when_s = int(entry[b"INTERNALDATE"].timestamp())
                    messages[name, validity, uid] = ComparedMessage(
                        entry[b"BODY[]"], when_s, flags - {"$recent"}
                    )
        return messages


def convert_as_served(messages: ComparedMessages) -> ComparedMessages:
    """Return messages as an IMAP server sends them, with CRLF line endings and without NUL
    bytes.
    """
    return {
        key: each._replace(raw=re.sub(rb"\r?\n", b"\r\n", each.raw).replace(b"\0", b"\x80"))
        for key, each in messages.items()
    }


def run(*command: object, directory: Path) -> None:
    """Run a command with the given working and home directory, and assert that it succeeds."""
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "TERM": "vt100", "LANG": "C.UTF-8"}
    result = subprocess.run(
        list(map(str, command)),
        cwd=directory,
        env=env,
        capture_output=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stderr + result.stdout[-500:]


@asynccontextmanager
async def dovecot(mail: Path) -> AsyncIterator[MaildirDovecot]:
    """Run Dovecot on the directory `mail`, which contains one Maildir per user."""
    directory = make_directory(mail.with_suffix(".dovecot"))
    run("chown", "-R", "mail:mail", mail, directory=directory)
    run(*CERTIFICATE.split(), directory=directory)
    [port] = choose(1)
    settings = SETTINGS.format(folder=directory, mail=mail)
    (directory / "conf").write_text(render_dovecot_config(directory, settings, imaps_port=port))
    daemon = Daemon(["dovecot", "-F", "-c", str(directory / "conf")], directory / "log")
    daemon.start()

    async def is_listening() -> bool:
        socket.create_connection(("127.0.0.1", port)).close()
        return True

    try:
        await wait_until_ready([daemon], is_listening)
        yield MaildirDovecot(port, directory / "cert.pem")
    finally:
        await daemon.stop()


def search_with_mutt(mailbox: Path, patterns: list[str], directory: Path) -> list[list[bytes]]:
    """Return, for each mutt pattern, the messages in a mailbox that match it."""
    keys = "".join(
        f"<untag-pattern>~A<enter><tag-pattern>{pattern}<enter>"
        f"<tag-prefix-cond><pipe-message>cat >piped{number}<enter><end-cond>"
        for number, pattern in enumerate(patterns)
    )
    settings = f"nowait_key nopipe_decode sleep_time=0 folder=. pipe_sep='{END}'"
    (directory / "muttrc").write_text(f"set {settings}\npush '{keys}<exit>'\n")
    files = [directory / f"piped{number}" for number in range(len(patterns))]
    for each in files:
        each.write_bytes(b"")
    command = shlex.join(["mutt", "-n", "-R", "-F", "muttrc", "-f", str(mailbox)])
    run("script", "--quiet", "--return", "--command", command, "screen", directory=directory)
    return [each.read_bytes().split(END.encode())[:-1] for each in files]

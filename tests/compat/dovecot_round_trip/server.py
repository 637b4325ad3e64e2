"""Runs the Dovecot of a Debian release on loopback, with the settings that the manual gives."""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from imapclient import IMAPClient

from debian_hosts import wait_until
from derived_roots import run_in
from mailraft.cluster.local.ports import choose

MANUAL = Path(__file__).parents[3] / "docs/dovecot.md"
PASSWORD = "geheim"  # noqa: S105
_VERSION_SETTINGS = {
    "2.3": "",
    "2.4": "dovecot_config_version = 2.4.0\ndovecot_storage_version = 2.4.0\n",
}
_LISTENERS = """\
protocols = imap pop3
listen = 127.0.0.1
ssl = no
log_path = /var/log/dovecot.log
auth_failure_delay = 0
service imap-login {{
  inet_listener imap {{
    port = {}
  }}
}}
service pop3-login {{
  inet_listener pop3 {{
    port = {}
  }}
}}
service anvil {{
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
"""


def read_settings(version: str) -> str:
    """Return all blocks of the manual that begin with a comment that names this version."""
    blocks = re.findall(rf"```text\n(# Dovecot {version}.*?)```", MANUAL.read_text(), re.DOTALL)
    assert blocks
    return "".join(blocks)


class ChrootDovecot:
    """A Dovecot in a root file system of its own."""

    def __init__(self, root: Path, version: str) -> None:
        self.root = root
        self.version = version
        self.imap_port, self.pop3_port = choose(2)

    @contextmanager
    def serve(self, settings: str = "") -> Iterator[None]:
        """Run Dovecot with the manual's settings, followed by the given ones."""
        listeners = _LISTENERS.format(self.imap_port, self.pop3_port)
        text = _VERSION_SETTINGS[self.version] + listeners + read_settings(self.version) + settings
        (self.root / "etc/dovecot/dovecot.conf").write_text(text)
        (self.root / "var/vmail").mkdir(exist_ok=True)
        self.run("chown", "-R", "vmail:vmail", "/var/vmail")
        self.run("chown", "dovecot", "/etc/dovecot/users")
        self.run("doveconf", "-n")
        with subprocess.Popen(["chroot", self.root, "/usr/sbin/dovecot", "-F"]) as process:

            def is_listening() -> bool:
                assert process.poll() is None
                with socket.socket() as probe:
                    return probe.connect_ex(("127.0.0.1", self.imap_port)) == 0

            try:
                wait_until(is_listening, "Dovecot")
                yield
            finally:
                process.terminate()
                log = (self.root / "var/log/dovecot.log").read_text()
                print(*re.findall(r".*(?:Error|Fatal|Panic):.*", log)[-10:], sep="\n")

    def run(self, *command: str, stdin: bytes = b"") -> str:
        """Run a command in Dovecot's root file system, and return its output."""
        return run_in(self.root, *command, stdin=stdin)


def log_in(port: int, user: str) -> IMAPClient:
    """Return an IMAP connection to a server on loopback."""
    client = IMAPClient("127.0.0.1", port, ssl=False, timeout=120)
    try:
        client.login(user, PASSWORD)
    except BaseException:
        client.shutdown()
        raise
    return client

"""The Dovecot peer: one unreplicated node with mdbox, written by LMTP and read by IMAP.

Dovecot does not flush flag changes, and has no full-text index here.
"""

from __future__ import annotations

import asyncio
import csv
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench.compare import message_source
from bench.compare.daemon import (
    Daemon,
    change_owner,
    make_directory,
    run_to_completion,
    wait_until_ready,
)
from bench.compare.interface import (
    LARGE,
    MAILBOXES,
    Address,
    Fill,
    PeerServer,
    account_name,
    require_count,
)
from bench.compare.mail_protocols import ImapConnection, ProtocolClient
from bench.harness import list_descendants
from mailraft.cluster.local.ports import choose as choose_ports

MAIL_USER = "mail"
DOVEADM_DEADLINE_S = 300.0
CONFIG = """\
base_dir = {folder}/run
state_dir = {folder}/state
log_path = /dev/stderr
instance_name = compare
listen = 127.0.0.1
protocols = imap lmtp
ssl = no
disable_plaintext_auth = no
mail_location = mdbox:{folder}/mail/%n
mail_fsync = optimized
mail_cache_min_mail_count = 0
first_valid_uid = 1
first_valid_gid = 1
mail_max_userip_connections = 100
auth_username_format = %n
postmaster_address = postmaster@example.org
passdb {{
  driver = static
  args = nopassword=y
}}
userdb {{
  driver = static
  args = uid={user} gid={user} home={folder}/mail/%n
}}
service lmtp {{
  process_min_avail = 2
  process_limit = 128
  service_count = 0
  inet_listener lmtp {{
    address = 127.0.0.1
    port = {lmtp}
  }}
}}
service imap-login {{
  service_count = 0
  chroot =
  inet_listener imap {{
    port = {imap}
  }}
  inet_listener imaps {{
    port = 0
  }}
}}
service imap {{
  process_limit = 256
}}
service anvil {{
  chroot =
}}
"""
POP3_CONFIG = """\
protocols = $protocols pop3
service pop3-login {{
  service_count = 0
  chroot =
  inet_listener pop3 {{
    port = {pop3}
  }}
  inet_listener pop3s {{
    port = 0
  }}
}}
"""


class DovecotServer(PeerServer):
    """Runs Debian's Dovecot on loopback. `more_config` is appended to its configuration."""

    name, title = "dovecot", "Dovecot, LMTP and IMAP, mdbox, 1 node"
    version_command: Sequence[str] = ("dovecot", "--version")
    starts_processes = True

    def __init__(self, more_config: str = "", *, pop3: bool = False) -> None:
        self.more_config = more_config
        self.hostname = "compare"
        self._has_pop3 = pop3
        self._directory = Path()
        self._server: Daemon | None = None
        self._lmtp = self._imap = self._pop3 = 0

    def missing(self) -> str:
        if not (shutil.which("dovecot") and Path("/usr/lib/dovecot/lmtp").exists()):
            return "dovecot-imapd dovecot-lmtpd"
        if self._has_pop3 and not Path("/usr/lib/dovecot/pop3").exists():
            return "dovecot-pop3d"
        return "" if os.geteuid() == 0 else "root privileges, which Dovecot needs to switch users"

    async def start(self, directory: Path) -> None:
        change_owner(make_directory(directory / "mail"), MAIL_USER)
        self._directory = directory
        self._lmtp, self._imap, self._pop3 = choose_ports(3)
        path = directory / "dovecot.conf"
        text = CONFIG.format(folder=directory, user=MAIL_USER, lmtp=self._lmtp, imap=self._imap)
        if self._has_pop3:
            text += POP3_CONFIG.format(pop3=self._pop3)
        path.write_text(text + self.more_config, "utf-8")
        names = (f"DOVECOT_HOSTNAME={self.hostname}", f"DOVECOT_HOSTDOMAIN={self.hostname}")
        command = ["env", *names, "dovecot", "-F", "-c", str(path)]
        self._server = Daemon(command, directory / "dovecot.log")
        self._server.start()
        await wait_until_ready([self._server], self._is_serving)

    async def _is_serving(self) -> bool:
        for port in (self._lmtp, self._imap):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
        return True

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop()

    async def verify(self, accounts: int, messages: int) -> None:
        inboxes = await self.read_inboxes(accounts)
        require_count(self.title, sum(int(each["messages"]) for each in inboxes), messages)

    async def read_inboxes(self, accounts: int) -> list[dict[str, str]]:
        """Return the number of messages and their total size for the INBOX of each account."""
        status = ("mailbox", "status", "-F", self._write_user_list(accounts))
        table = await self.run_doveadm("-f", "tab", *status, "messages vsize", "INBOX")
        return list(csv.DictReader(table.splitlines(), delimiter="\t"))

    def _write_user_list(self, accounts: int) -> str:
        """Write the names of the accounts to a file for `doveadm -F`, and return its path."""
        path = self._directory / "users"
        path.write_text("".join(f"{account_name(each)}\n" for each in range(accounts)), "ascii")
        return str(path)

    async def run_doveadm(self, *arguments: str) -> str:
        """Run doveadm on this server and return its output, or raise RuntimeError."""
        command = ["doveadm", "-c", str(self._directory / "dovecot.conf"), *arguments]
        process = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=DOVEADM_DEADLINE_S
        )
        if process.returncode:
            raise RuntimeError(f"doveadm {' '.join(arguments)} failed: {process.stderr[-500:]}")
        return str(process.stdout)

    async def save_indexes(self, user: str) -> None:
        """Save the index files of a user's mailboxes, which include Dovecot's persistent cache."""
        await self._copy_indexes(f"mail/{user}/mailboxes", f"saved-{user}")

    async def restore_indexes(self, user: str) -> None:
        """Discard what Dovecot has cached since `save_indexes`. The mail must be unchanged."""
        await self._copy_indexes(f"saved-{user}", f"mail/{user}/mailboxes")

    async def _copy_indexes(self, source: str, target: str) -> None:
        assert self._server is not None
        await wait_until_ready([self._server], self._has_no_sessions)
        shutil.rmtree(self._directory / target, ignore_errors=True)
        await run_to_completion(["cp", "-aT", source, target], self._directory / "copy.log")

    async def _has_no_sessions(self) -> bool:
        """Return whether all session processes have exited, which write to the indexes last."""
        pids = list_descendants(self.pids())
        names = {Path(f"/proc/{pid}/comm").read_text("ascii").strip() for pid in pids}  # noqa: ASYNC240
        return names.isdisjoint({"imap", "pop3"})

    @property
    def address(self) -> Address:
        return {
            "lmtp": self._lmtp,
            "imap": f"127.0.0.1:{self._imap}",
            "pop3": f"127.0.0.1:{self._pop3}",
        }

    def node_pids(self) -> Sequence[int]:
        return [] if self._server is None else [self._server.pid]


class DovecotClient(ProtocolClient):
    """The client of the mail protocols, which first stores the mail with APPEND."""

    async def open(self, address: Address, fill: Fill) -> None:
        if fill.corpus:
            # One APPEND per mailbox needs far fewer flushes than one delivery per message.
            source = message_source.MessageSource(message_source.load(), MAILBOXES)
            messages = [source.next()[2] for _ in range(max(source.count, MAILBOXES))]
            for mailbox in range(MAILBOXES):
                writer = await ImapConnection.open(address["imap"], account_name(mailbox))
                await writer.run_command("APPEND INBOX", *messages[mailbox::MAILBOXES])
                writer.close()
        if fill.large_mailbox:
            writer = await ImapConnection.open(address["imap"], LARGE)
            for batch in message_source.batch_large_mailbox(fill.large_mailbox):
                await writer.run_command("APPEND INBOX", *batch)
            writer.close()
        await super().open(address, fill)

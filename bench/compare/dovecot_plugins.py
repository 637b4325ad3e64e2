"""Dovecot with a dsync replica, and Dovecot with a full-text index.

The settings follow the page "Replication with dsync" of Dovecot 2.3, and the README of fts-xapian.
Replication is asynchronous, which is the default. The index omits the decoder for attachments,
because mailraft does not index their formats either.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from bench.compare.daemon import make_directory
from bench.compare.dovecot import MAIL_USER, DovecotServer
from bench.compare.interface import account_name, read_output, require_count
from bench.harness import list_descendants
from mailraft.cluster.local.ports import choose as choose_ports

REPLICATION_CONFIG = """\
mail_plugins = $mail_plugins notify replication
doveadm_password = {password}
# The replicator needs a user database that can be listed, which the static one cannot.
userdb {{
  driver = passwd-file
  args = {users}
}}
service replicator {{
  process_min_avail = 1
  unix_listener replicator-doveadm {{
    mode = 0600
    user = {user}
  }}
}}
service aggregator {{
  chroot =
  fifo_listener replication-notify-fifo {{
    user = {user}
  }}
  unix_listener replication-notify {{
    user = {user}
  }}
}}
service doveadm {{
  inet_listener {{
    address = 127.0.0.1
    port = {port}
  }}
}}
plugin {{
  mail_replica = tcp:127.0.0.1:{other_port}
}}
"""
INDEX_CONFIG = """\
mail_plugins = $mail_plugins fts fts_xapian
# The indexer reports the length of its queue only in its process title.
verbose_proctitle = yes
plugin {
  fts = xapian
  fts_xapian = partial=3 full=20
  fts_autoindex = yes
  fts_enforced = yes
}
service indexer-worker {
  vsz_limit = 2G
}
"""
XAPIAN_PLUGIN = Path("/usr/lib/dovecot/modules/lib21_fts_xapian_plugin.so")


class ReplicatedDovecot(DovecotServer):
    """Runs two servers that replicate to each other. The clients use only the first one."""

    name = "dovecot-dsync"
    title = "Dovecot with asynchronous dsync replication, 2 nodes"

    def __init__(self, accounts: int) -> None:
        super().__init__()
        self._accounts = accounts
        self._replica = DovecotServer()
        self._replica.hostname = "replica"  # The locks of dsync need different host names.

    async def start(self, directory: Path) -> None:
        users = directory / "passwd"
        lines = (f"{account_name(n)}::{MAIL_USER}:{MAIL_USER}::\n" for n in range(self._accounts))
        users.write_text("".join(lines), "ascii")
        users.chmod(0o644)
        first, second = choose_ports(2)
        shared = {"password": secrets.token_hex(), "users": users, "user": MAIL_USER}
        self.more_config = REPLICATION_CONFIG.format(port=first, other_port=second, **shared)
        self._replica.more_config = REPLICATION_CONFIG.format(
            port=second, other_port=first, **shared
        )
        await self._replica.start(make_directory(directory / "replica"))
        await super().start(directory)
        # The replica's first attempts found no server, and would be retried only after 5 minutes.
        await self._replica.run_doveadm("replicator", "replicate", "*")

    async def stop(self) -> None:
        await super().stop()
        await self._replica.stop()

    async def has_backlog(self) -> bool:
        for server in (self, self._replica):
            queues = await server.run_doveadm("replicator", "status")
            connections = await server.run_doveadm("replicator", "dsync-status")
            if re.search(r"requests\s+[1-9]", queues) or "Waiting" in connections:
                return True
        return False

    async def verify(self, accounts: int, messages: int) -> None:
        await super().verify(accounts, messages)
        if await self._replica.read_inboxes(accounts) != await self.read_inboxes(accounts):
            raise RuntimeError("the mailboxes of Dovecot's replica differ from the originals")

    def node_pids(self) -> Sequence[int]:
        return [*super().node_pids(), *self._replica.node_pids()]


class IndexedDovecot(DovecotServer):
    """Runs one server that adds each delivered message to a Xapian index."""

    name = "dovecot-fts"
    title = "Dovecot with fts-xapian, 1 node"

    def __init__(self) -> None:
        super().__init__(INDEX_CONFIG)

    def missing(self) -> str:
        if not (XAPIAN_PLUGIN.exists() and shutil.which("xapian-delve")):
            return "dovecot-fts-xapian xapian-tools"
        return super().missing()

    async def has_backlog(self) -> bool:
        titles = map(_read_process_title, list_descendants(self.pids()))
        return any(re.match(r"dovecot\S*/indexer .* [1-9]\d* requests", each) for each in titles)

    async def verify(self, accounts: int, messages: int) -> None:
        await super().verify(accounts, messages)
        # A search would prove nothing, because Dovecot completes the index before it searches.
        indexed = await asyncio.to_thread(_count_indexed_messages, self._directory)
        require_count("the full-text index of Dovecot", indexed, messages)


def _count_indexed_messages(directory: Path) -> int:
    """Return the number of documents in the Xapian databases of all accounts."""
    total = 0
    for database in directory.glob("mail/*/xapian-indexes/db_*"):
        summary = "\n".join(read_output("xapian-delve", str(database)))
        if found := re.search(r"number of documents = (\d+)", summary):
            total += int(found[1])
    return total


def _read_process_title(pid: int) -> str:
    with suppress(OSError):  # The process may have exited.
        return Path(f"/proc/{pid}/cmdline").read_text("utf-8", "replace")
    return ""

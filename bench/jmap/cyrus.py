"""Runs Debian's Cyrus on loopback, with IMAP and JMAP."""

from __future__ import annotations

import asyncio
import os
import re
import tempfile
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

from bench.compare.daemon import Daemon, change_owner, make_directory, wait_until_ready
from bench.imap.client import RawImapClient
from bench.jmap.inbox import MeasuredServer
from mailraft.cluster.local.ports import choose as choose_ports

_PROGRAMS = "usr/lib/cyrus/bin"
_USER = "mail"
_DIRECTORIES = ("config", "config/db", "config/socket", "mail", "search", "sieve")
_SETTINGS = """\
configdirectory: {directory}/config
defaultpartition: default
partition-default: {directory}/mail
sievedir: {directory}/sieve
cyrus_user: {user}
cyrus_group: {user}
servername: localhost
admins: admin
allowplaintext: yes
sasl_mech_list: PLAIN
sasl_pwcheck_method: alwaystrue
httpmodules: jmap
conversations: yes
conversations_counted_flags: \\Draft \\Flagged $HasAttachment
jmap_querycache_max_age: 10m
search_engine: xapian
defaultsearchtier: default
defaultsearchpartition-default: {directory}/search
"""
_SERVICES = """\
START {{
  recover cmd="/{programs}/ctl_cyrusdb -C {settings} -r"
}}
SERVICES {{
  imap cmd="/{programs}/imapd -C {settings}" listen="127.0.0.1:{imap}" proto="tcp4"
  http cmd="/{programs}/httpd -C {settings}" listen="127.0.0.1:{http}" proto="tcp4"
}}
"""


def get_root() -> Path:
    """Return the root file system that has Cyrus, which may be a chroot of another release."""
    return Path(os.environ.get("CYRUS_ROOT") or "/").resolve()


def find_missing_requirement(root: Path) -> str:
    """Return why the Cyrus of a root file system cannot run, or "" if it can."""
    if not all((root / _PROGRAMS / each).exists() for each in ("imapd", "httpd")):
        return f"cyrus-imapd and cyrus-caldav of Debian 13 are not in {root} (set CYRUS_ROOT)"
    return "" if os.geteuid() == 0 else "Cyrus must be started by root"


@asynccontextmanager
async def run_cyrus(root: Path, accounts: Iterable[str]) -> AsyncIterator[MeasuredServer]:
    """Run the Cyrus of a root file system with empty accounts, which accept any password."""
    imap_port, http_port = choose_ports(2)
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-", dir=root / "tmp") as name:
        master = _configure(root, Path(name), imap_port, http_port)
        master.start()
        try:
            await wait_until_ready([master], partial(_is_listening, imap_port))
            imap_address = f"127.0.0.1:{imap_port}"
            with closing(RawImapClient(imap_address, "admin")) as imap:
                for account in accounts:
                    imap.run_command(f"CREATE user/{account}")
                [version] = re.findall(r'"version" "([\d.]+)', imap.run_command("ID NIL").decode())
            yield MeasuredServer(
                f"Cyrus {version}",
                imap_address,
                f"http://127.0.0.1:{http_port}/jmap/",
                [master.pid],
            )
        finally:
            await master.stop()


def _configure(root: Path, directory: Path, imap_port: int, http_port: int) -> Daemon:
    change_owner(directory, _USER)
    for name in _DIRECTORIES:
        change_owner(make_directory(directory / name), _USER)
    inside = "/" / directory.relative_to(root)
    settings = f"{inside}/imapd.conf"
    services = _SERVICES.format(
        programs=_PROGRAMS, settings=settings, imap=imap_port, http=http_port
    )
    (directory / "imapd.conf").write_text(_SETTINGS.format(directory=inside, user=_USER), "utf-8")
    (directory / "cyrus.conf").write_text(services, "utf-8")
    command = ["chroot", str(root), f"/{_PROGRAMS}/master", "-C", settings]
    command += ["-M", f"{inside}/cyrus.conf", "-p", f"{inside}/master.pid"]
    return Daemon(command, directory / "master.log")


async def _is_listening(port: int) -> bool:
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.close()
    return True

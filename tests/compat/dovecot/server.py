"""A private Dovecot instance on loopback that serves as the reference."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.compare.daemon import Daemon, change_owner, make_directory, wait_until_ready

from dovecot_config import render_dovecot_config
from mailraft.cluster.local.ports import choose

# With LAYOUT=index, mailbox names are independent of the file system, as they are in mailraft.
_SETTINGS = """\
# With its cache, Dovecot 2.3 sometimes loses the Date field of a message in ENVELOPE and SORT.
mail_never_cache_fields = *
ssl = no
disable_plaintext_auth = no
mail_location = sdbox:{home}:LAYOUT=index
import_environment = TZ=UTC
"""


def find_unavailable_reason() -> str:
    """Return why Dovecot cannot run on this machine, or an empty string if it can."""
    if not (shutil.which("dovecot") and Path("/usr/lib/dovecot/imap").exists()):
        return "Debian's package dovecot-imapd is not installed"
    return "" if os.geteuid() == 0 else "Dovecot must be started as root"


class Dovecot:
    """A running Dovecot instance that accepts any user name and password."""

    def __init__(self, directory: Path, port: int) -> None:
        self._directory, self.port = directory, port

    async def has_crashed(self, user: str) -> bool:
        """Return whether a Dovecot process of this user has crashed, waiting briefly for the
        log.
        """
        panic = re.compile(rf"imap\({user}\)\S* Panic: ")
        for _ in range(50):
            if panic.search((self._directory / "log").read_text(errors="replace")):
                return True
            await asyncio.sleep(0.1)
        return False

    def remove_acl_lists(self) -> None:
        """Delete the caches of the mailboxes that others may list, which Dovecot then rebuilds."""
        for path in (self._directory / "mail").rglob("dovecot-acl-list"):
            path.unlink()

    def remove_user(self, name: str) -> None:
        """Delete the mail of a user, so that a long run does not fill the disk."""
        shutil.rmtree(self._directory / "mail" / name, ignore_errors=True)


@asynccontextmanager
async def run_dovecot(settings: str = "") -> AsyncIterator[Dovecot]:
    """Run Dovecot in a temporary directory that its unprivileged processes can enter.

    `settings` holds further lines of dovecot.conf.
    """
    with tempfile.TemporaryDirectory(prefix="dovecot-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        await asyncio.to_thread(directory.chmod, 0o711)
        change_owner(make_directory(directory / "mail"), "mail")
        [port] = choose(1)
        config = directory / "dovecot.conf"
        home = f"{directory}/mail/%n"
        text = render_dovecot_config(
            directory, _SETTINGS.format(home=home) + settings, imap_port=port, home=home
        )
        config.write_text(text, "utf-8")
        daemon = Daemon(["dovecot", "-F", "-c", str(config)], directory / "log")
        daemon.start()

        async def is_listening() -> bool:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return True

        try:
            await wait_until_ready([daemon], is_listening)
            yield Dovecot(directory, port)
        finally:
            await daemon.stop()

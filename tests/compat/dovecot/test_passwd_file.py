"""Tests that Dovecot logs users in from the passwd-file that `account export` writes."""

from __future__ import annotations

import asyncio
import imaplib
import os
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from bench.compare.daemon import Daemon, wait_until_ready

from dovecot_config import render_dovecot_config
from imap_gateway import run_single_node
from mailraft.accounts.logins.exporting import export_accounts
from mailraft.client import AsyncClient
from mailraft.cluster.local.ports import choose
from mailraft.common.progress import show_progress
from mailraft.passwords import hashes as passwords

HASHES = Path(__file__).parents[2] / "data" / "password_hashes.txt"
SETTINGS = """\
ssl = no
mail_location = maildir:{directory}/mail/%u
mail_plugins = quota imap_quota
auth_failure_delay = 0
plugin {{
  quota = count:User
  quota_vsizes = yes
  quota_rule = *:storage=1M
}}
service imap-login {{
  service_count = 0
}}
service anvil {{
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
"""

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/usr/lib/dovecot/imap").exists(),
    reason="Dovecot must be installed, and started by root",
)


@asynccontextmanager
async def run_dovecot(lines: list[str]) -> AsyncIterator[int]:
    """Run Dovecot with a passwd-file as docs/export.md describes it, and yield its IMAP port."""
    with tempfile.TemporaryDirectory(prefix="mailraft-dovecot-") as name:
        directory, [port] = Path(name), choose(1)
        directory.chmod(0o755)  # noqa: ASYNC240
        (directory / "mail").mkdir()
        shutil.chown(directory / "mail", "mail", "mail")
        users = directory / "users"
        users.write_text("".join(f"{line}\n" for line in lines))
        users.chmod(0o600)
        shutil.chown(users, "dovecot")
        settings = SETTINGS.format(directory=directory)
        text = render_dovecot_config(directory, settings, imap_port=port, passwd_file=users)
        (directory / "conf").write_text(text)
        daemon = Daemon(["dovecot", "-F", "-c", str(directory / "conf")], directory / "log")

        async def is_listening() -> bool:
            socket.create_connection(("127.0.0.1", port)).close()
            return True

        daemon.start()
        try:
            await wait_until_ready([daemon], is_listening)
            yield port
        finally:
            await daemon.stop()
            print((directory / "log").read_text())


def read_quota(port: int, user: str, password: str) -> str | None:
    """Log in and return the quota limits, or None if the login is rejected."""
    with imaplib.IMAP4("127.0.0.1", port, timeout=60) as client:
        try:
            client.login(user, password)
        except imaplib.IMAP4.error:
            return None
        _, (_, quotas) = client.getquotaroot("INBOX")
        return (quotas[0] or b"").decode()


async def test_dovecot_accepts_an_export(tmp_path: Path) -> None:
    """Every password scheme works, quotas apply, and users without access get none."""
    fields = [line for line in HASHES.read_text().splitlines() if not line.startswith("#")]
    # Only one of the plaintext schemes is kept, because each becomes a costly Argon2id hash.
    fields = [each for each in fields if not each.startswith(("{CLEAR", "{PLAIN.", "{PLAIN-TRUNC"))]
    users = {f"user{number}": each for number, each in enumerate(fields)}
    users = {
        "bob@example.org" if "DIGEST-MD5" in each else name: each for name, each in users.items()
    }
    async with run_single_node(tmp_path) as address, AsyncClient(address, insecure=True) as store:
        for name, field in (users | dict.fromkeys(("limited", "disabled"), fields[0])).items():
            await store.create_account(name)
            await store.set_password(name, passwords.from_dovecot(field, name))
        await store.update_account("limited", max_bytes=5 << 30, max_messages=1_000)
        await store.disable_account("disabled")
        await store.create_account("passwordless")
        with show_progress("exported", 0) as bar:
            table = await export_accounts(
                store, [each async for each in store.list_accounts()], bar
            )
    assert not table.omitted
    async with run_dovecot(table.lines) as port:

        async def log_in(user: str, password: str = "geheim") -> str | None:  # noqa: S107
            return await asyncio.to_thread(read_quota, port, user, password)

        assert {field: await log_in(name) for name, field in users.items()} == dict.fromkeys(
            users.values(), ""
        )
        assert await log_in("limited") == "User (STORAGE 0 5242880 MESSAGE 0 1000)"
        refused = [("limited", "wrong"), ("disabled", "geheim"), ("passwordless", "geheim")]
        results = await asyncio.gather(
            *(log_in(*each) for each in [*refused, ("passwordless", "")])
        )
        assert results == [None] * 4

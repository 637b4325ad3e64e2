"""Dovecot uses the Sieve scripts of a Maildir export."""

import subprocess
from pathlib import Path

from bench.compare.daemon import make_directory
from tests.compat.migration.programs import dovecot

from imap_gateway import run_single_node
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient
from mailraft.migrate.exports.exporter import Exporter, open_target
from mailraft.migrate.files import ExportFormat

SETTINGS = """\
base_dir = {directory}/run
state_dir = {directory}/state
log_path = /dev/stderr
stats_writer_socket_path =
ssl = no
first_valid_uid = 1
mail_uid = mail
mail_gid = mail
mail_location = maildir:~
plugin {{
  sieve = file:~/sieve;active=~/dovecot.sieve
}}
"""


async def test_exported_scripts(directory: Path) -> None:
    """Dovecot lists the scripts and the active one, and takes none of their files for a mailbox."""
    mail = make_directory(directory / "mail")
    async with (
        run_single_node(directory / "node") as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await client.create_account("alice")
        scripts = AccountScripts(client, "alice")
        await scripts.put("Grüße 1.0", b"keep;", activate=True)
        await scripts.put("other", b"stop;")
        await Exporter(client, "alice", open_target(mail / "alice", ExportFormat.MAILDIR)).run()
    async with dovecot(mail) as server:
        with server.login("alice") as imap:
            assert [name for _, _, name in imap.list_folders()] == ["INBOX"]
    assert list_scripts(directory, mail / "alice") == {"Grüße 1.0 ACTIVE", "other"}


def list_scripts(directory: Path, home: Path) -> set[str]:
    """Return the lines of `doveadm sieve list` for a home directory."""
    (directory / "sieve.conf").write_text(SETTINGS.format(directory=directory))
    command = ["/usr/bin/doveadm", "-c", str(directory / "sieve.conf"), "sieve", "list"]
    output = subprocess.check_output(command, env={"USER": "alice", "HOME": str(home)}, timeout=60)
    return {each.strip() for each in output.decode().splitlines()}

"""Moves a POP3 user from Dovecot to mailraft and back, with getmail and fetchmail as clients."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.compat.dovecot.pop3_servers import create_site, needs_dovecot

from managesieve_client import PASSWORD
from pop3_client import connect_pop3, read_maildrop

pytestmark = [needs_dovecot, pytest.mark.slow]

GETMAILRC = """\
[retriever]
type = SimplePOP3Retriever
server = 127.0.0.1
port = {port}
username = alice
password = {password}

[destination]
type = MDA_external
path = /bin/sh
arguments = ("-c", "cat >> {home}/getmail.out")
allow_root_commands = true

[options]
read_all = false
delete = {delete}
"""
FETCHMAILRC = """\
poll 127.0.0.1 service {port} protocol pop3 uidl no dns
    user alice password {password} sslproto "" keep mda "cat >> {home}/fetchmail.out"
"""


def build_message(number: int) -> bytes:
    """Return a message whose subject has this number."""
    return b"From: a@example.org\nSubject: mail %d\n\n.\ntext\n" % number


def poll(home: Path, port: int, *, delete: bool = False) -> dict[str, list[int]]:
    """Run both clients, and return the numbers of all messages that each has ever retrieved.

    Both leave the mail on the server, unless `delete` makes getmail remove it.
    """
    values = {"port": port, "password": PASSWORD, "home": home, "delete": delete}
    (home / "getmailrc").write_text(GETMAILRC.format(**values))
    (home / ".fetchmailrc").touch(0o600)
    (home / ".fetchmailrc").write_text(FETCHMAILRC.format(**values))
    commands = {
        "fetchmail": ["--nosyslog", "--pidfile", str(home / "pid")],
        "getmail": ["--getmaildir", str(home)],
    }
    retrieved = {}
    for name, arguments in commands.items():
        process = subprocess.run(
            [shutil.which(name) or name, *arguments],
            env={"HOME": str(home), "PATH": os.defpath},
            capture_output=True,
            timeout=50,
            check=False,
        )
        assert process.returncode == 0, (name, process.stdout, process.stderr)
        output = (home / f"{name}.out").read_bytes()
        retrieved[name] = sorted(map(int, re.findall(rb"Subject: mail (\d+)", output)))
    return retrieved


@pytest.mark.skipif(
    not (shutil.which("getmail") and shutil.which("fetchmail")),
    reason="this test needs getmail and fetchmail",
)
@pytest.mark.timeout(180)
@pytest.mark.parametrize("uidl_format", ["", "%f"])
async def test_clients_retrieve_each_mail_once(tmp_path, uidl_format):
    """No mail is retrieved twice and none is missed, before and after each change of the server."""
    settings = f"pop3_uidl_format = {uidl_format}\n" if uidl_format else ""
    async with create_site() as site:

        async def check_clients(count, **options):
            expected = {name: list(range(count)) for name in ("fetchmail", "getmail")}
            assert await asyncio.to_thread(poll, tmp_path, site.port, **options) == expected

        for number in range(4):
            site.deliver_to_maildir(build_message(number))
        async with site.serve_with_dovecot(settings):
            await check_clients(4)
            async with connect_pop3(site.port) as client:  # This leaves a gap in the UIDs.
                await client("DELE 2")
                await client("QUIT")
            await site.import_mail(*(["--pop3-uidl-format", uidl_format] if uidl_format else []))
            site.deliver_to_maildir(build_message(4))
            await check_clients(5)
            # Dovecot lists the first of these, but the clients retrieve both from mailraft.
            site.deliver_to_maildir(build_message(5))
            await read_maildrop(site.port)
            site.deliver_to_maildir(build_message(6))
        await site.import_mail()
        await site.store.deliver(build_message(7), ["alice"])
        async with site.serve_with_mailraft():
            await check_clients(8)
        await site.store.deliver(build_message(8), ["alice"])
        site.maildir = site.directory / "export"
        await site.run_command("mail", "export", "alice", str(site.maildir), "--format", "maildir")
        # The mail that mailraft has received has UIDLs in the default format.
        async with site.serve_with_dovecot():
            await check_clients(9)
        await site.store.deliver(build_message(9), ["alice"])
        async with site.serve_with_mailraft():
            await check_clients(10, delete=True)
            assert await read_maildrop(site.port) == []


async def test_saved_uidls_and_positions():
    """The maildrop is the same as Dovecot's with saved UIDLs, positions and X-UIDL fields."""
    async with create_site() as site:
        for number, uidl_format in enumerate(("%f", "%08XUv:%u")):
            site.deliver_to_maildir(build_message(number))
            async with (
                site.serve_with_dovecot(
                    f"pop3_save_uidl = yes\npop3_uidl_format = {uidl_format}\n"
                ),
                connect_pop3(site.port) as client,
            ):
                await client("UIDL")
                await client("QUIT")
        uid_list = site.maildir / "dovecot-uidlist"
        uid_list.write_text(uid_list.read_text().replace("\n2 ", "\n2 O1 "))
        site.deliver_to_maildir(b"X-UIDL: from-the-header\n" + build_message(2))
        site.deliver_to_maildir(build_message(3))
        async with site.serve_with_dovecot("pop3_reuse_xuidl = yes\npop3_uidl_format = %Mf\n"):
            expected = await read_maildrop(site.port)
        shapes = r"[0-9A-F]{8}:2 1600000001\S+ from-the-header [0-9a-f]{32}"
        assert re.fullmatch(shapes, " ".join(uidl for uidl, _ in expected))
        await site.import_mail("--pop3-reuse-xuidl", "--pop3-uidl-format", "%Mf")
        async with site.serve_with_mailraft():
            assert await read_maildrop(site.port) == expected


async def test_guids_over_imap():
    """An import over IMAP keeps UIDLs that are GUIDs, and says which UIDLs it cannot see."""
    async with create_site() as site:
        site.deliver_to_maildir(build_message(0))
        async with site.serve_with_dovecot("pop3_uidl_format = %g\n") as dovecot:
            source = f"imap://alice@127.0.0.1:{dovecot.port}"
            output = await site.import_mail("--pop3-uidl-format", "%g", source=source)
            assert "IMAP does not reveal POP3 UIDLs that the server has saved" in output
            site.deliver_to_maildir(build_message(1))
            await site.import_mail(source=source)
            expected = await read_maildrop(site.port)
        async with site.serve_with_mailraft():
            assert (await read_maildrop(site.port), len(expected)) == (expected, 2)

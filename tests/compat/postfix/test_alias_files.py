"""Compares the import and export of aliases with Postfix's own handling of the same files."""

from __future__ import annotations

import itertools
import os
import smtplib
import subprocess
from asyncio import to_thread
from pathlib import Path

import pytest

import postfix_instance
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.aliases import alias_file
from mailraft.accounts.aliases import exporting as alias_export
from mailraft.accounts.aliases.importing import AliasImport
from mailraft.client import AsyncClient
from mailraft.common.progress import show_progress
from postfix_instance import SBIN, Postfix

SAMPLES = Path(__file__).parents[2] / "data" / "aliases"
DOMAINS = ("example.org", "example.net")
RECIPIENTS = (
    *("info@example.org", "SALES@example.org", "sales@example.net", '"a b"@example.org'),
    *("alice@example.org", "bob@example.org", "john.doe@example.org", "other@example.org"),
)

pytestmark = pytest.mark.skipif(not (SBIN / "postmap").exists(), reason="Postfix is not installed")


def run_tool(program: str, directory: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run postalias or postmap with the default settings."""
    (directory / "main.cf").write_text("compatibility_level = 3.6\n")
    os.utime(directory / "main.cf", (0, 0))  # Postfix waits while the file is new.
    command = [str(each) for each in (SBIN / program, "-c", directory, *arguments)]
    return subprocess.run(command, capture_output=True, encoding="utf-8", check=True)


@pytest.mark.parametrize(("name", "program"), [("aliases", "postalias"), ("virtual", "postmap")])
def test_lines_are_read_as_postfix_reads_them(name: str, program: str, tmp_path: Path) -> None:
    """Postfix finds the same names, and each has the same value as the first line for it."""
    table = tmp_path / name
    table.write_bytes((SAMPLES / name).read_bytes())
    run_tool(program, tmp_path, table)
    ours: dict[str, list[str]] = {}
    for entry in alias_file.parse(table.read_bytes()):
        ours.setdefault(entry.name.lower(), entry.targets)
    listed = run_tool(program, tmp_path, "-s", table).stdout.splitlines()
    keys = {line.partition("\t")[0].removesuffix(":") for line in listed}
    theirs = {}
    for key in keys - {"@", "YP_LAST_MODIFIED", "YP_MASTER_NAME"}:
        value = run_tool(program, tmp_path, "-q", key, table).stdout
        [entry] = alias_file.parse(f"name: {value}".encode())
        theirs[key.replace('"', "")] = [] if value == "anything\n" else entry.targets
    assert ours == theirs


async def send(postfix: Postfix, recipient: str) -> set[str]:
    """Send a message, and return the recipients to which Postfix has expanded the address."""

    def submit() -> None:
        with smtplib.SMTP("127.0.0.1", postfix.smtp_port, "client", 30) as smtp:
            smtp.ehlo()
            smtp.mail("sender@example.com")
            assert smtp.docmd("RCPT", f"TO:<{recipient}>")[0] == 250
            smtp.data(b"Subject: test\r\n\r\n")

    postfix.relayed.clear()
    await to_thread(submit)
    await postfix.wait_for_empty_queue()
    return {address for address, _ in postfix.relayed}


async def expand(addresses: AddressResolver, recipient: str) -> set[str]:
    """Expand an address recursively through the gateway's `aliases` table."""
    targets = await addresses.expand_alias(recipient)
    nested = [await expand(addresses, each) for each in targets if each != recipient]
    return set(itertools.chain(*nested, [recipient] if recipient in targets or not targets else []))


@pytest.mark.asyncio(loop_scope="module")
async def test_postfix_routes_mail_by_an_export_as_a_gateway_does(
    store: AsyncClient, tmp_path: Path
) -> None:
    """An export causes no warning of postmap, and a catch-all does not take a user's mail."""
    for name in ("alice", "bob", "carol"):
        await store.create_account(name)
    text = (SAMPLES / "virtual").read_bytes() + b"bob bob, bob@example.com\n"
    with show_progress("imported", 0) as bar:
        report = await AliasImport(AdminContext.for_operator(store)).run(
            alias_file.parse(text), bar
        )
    assert not report.refused
    exported = await alias_export.export_aliases(store, DOMAINS[:1])
    table = tmp_path / "virtual"
    table.write_text("\n".join(exported.lines) + "\n", "utf-8")
    assert run_tool("postmap", tmp_path, table).stderr == ""
    settings = {
        "myhostname": "mail.example.com",
        "virtual_alias_maps": f"hash:{table}",
        "relay_domains": " ".join(DOMAINS),
        "relay_transport": "smtp",
        "recipient_delimiter": "+",
    }
    addresses = AddressResolver(store, DOMAINS[:1])
    async with postfix_instance.run_postfix(settings, {}) as postfix:
        for recipient in RECIPIENTS:
            assert await send(postfix, recipient) == await expand(addresses, recipient), recipient
        assert await send(postfix, "alice@example.org") == {"alice@example.org"}

"""Tests of reading access control lists from an IMAP server."""

from __future__ import annotations

import asyncio
from contextlib import closing

from imap_gateway import PASSWORD, run_gateway, run_single_node
from mailraft.client import AsyncClient
from mailraft.migrate.acl_files import parse_imap_acl
from mailraft.migrate.sources.imap import open_server
from mailraft.migrate.sources.source import SourceFolder
from sharing_steps import create_accounts, create_group, share


def test_the_identifiers_and_virtual_rights_of_other_servers():
    """The rights c and d count only if the server has none of the rights that replace them."""
    pairs = [("bob", "lrcd"), ("group:a", "lrtd"), ("-#$b", "r"), ("!$c", "l"), ("#owner", "l")]
    assert "".join(each.to_line() for each in parse_imap_acl(pairs)) == (
        "user=bob lrkte\ngroup=a lrt\n-group=b r\ngroup-override=c l\n"
    )


async def test_the_source_reads_the_list_of_each_folder(tmp_path):
    """Atoms, quoted strings and literals are understood, and the owner is left out."""
    async with (
        run_single_node(tmp_path) as node,
        AsyncClient(node, insecure=True) as client,
        run_gateway(node) as port,
    ):
        await create_accounts(client, "alice", "jörg", "zoe")
        await create_group(client, "sales team")
        await client.create_mailbox("alice", 'Bü "ro"')
        for each in ("$sales team", "jörg", "zoe"):
            await share(client, "alice", each, "lrt", 'Bü "ro"')

        def read():
            with closing(
                open_server(f"imap://alice@127.0.0.1:{port}", password=PASSWORD)
            ) as source:
                source.reads_rights = True
                return [e.to_line() for f in source if isinstance(f, SourceFolder) for e in f.acl]

        lines = await asyncio.to_thread(read)
    assert lines == ['"group=sales team" lrt\n', "user=jörg lrt\n", "user=zoe lrt\n"]

"""The client that the commands use."""

from pathlib import Path

import imap_gateway
from mailraft.cluster.cli.connect import ClusterConnection
from mailraft.v1 import common_pb2


async def test_a_command_sees_what_the_last_one_wrote(tmp_path: Path) -> None:
    """Each command has a new session, so its first read must not be left to a lagging follower."""
    async with imap_gateway.run_single_node(tmp_path) as node:
        connection = ClusterConnection(node, None, "admin")
        async with connection.client() as first:
            await first.create_account("carol")
        async with connection.client() as second:
            page = await second.list_messages("carol", "INBOX")
    assert page.served.consistency_met == common_pb2.CONSISTENCY_LEASE

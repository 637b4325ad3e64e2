"""Times SELECT and a FETCH of the newest messages in a mailbox of a million, on one node."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Sequence
from itertools import pairwise

from bench import figures
from bench.harness import local_cluster, restart_gateway
from bench.imap import measure
from bench.imap.client import RawImapClient
from bench.logins import PASSWORD
from mailraft.client import NewMessage
from mailraft.passwords import hashes as passwords
from mailraft.v1 import common_pb2

MESSAGES = 1_000_000
APPENDED, COPIED = 250, 1_000  # messages per call
ACCOUNT = "alice"


async def _table(messages: int) -> list[str]:
    rows = []
    async with (
        local_cluster(1, 1, gateway=True) as cluster,
        cluster.client(deadline_s=60) as mail,
    ):
        await mail.create_account(ACCOUNT)
        await mail.set_password(ACCOUNT, passwords.hash_password(PASSWORD))
        start_s = time.monotonic()
        inbox = await mail.get_mailbox(ACCOUNT, "INBOX")

        def uid_set(ranges: list[int]) -> common_pb2.UidSet:
            return common_pb2.UidSet(
                mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=ranges
            )

        for first in range(0, COPIED, APPENDED):
            new = [b"Subject: %d\r\n\r\nx\r\n" % each for each in range(first, first + APPENDED)]
            await mail.append(ACCOUNT, [NewMessage(each, ["$seen"]) for each in new])
        for stored in range(COPIED, messages, COPIED):
            await mail.copy_messages(ACCOUNT, uid_set([1, COPIED]), inbox.id, duplicate=True)
            if not stored % (messages // 10):
                print(f"{stored:,} messages, {time.monotonic() - start_s:.0f} s", file=sys.stderr)
        chosen = random.Random(1).sample(range(1, messages), messages // 10)
        for before, gaps in pairwise((0, 0, messages // 500, messages // 50, len(chosen))):
            expunged_uids = sorted(chosen[before:gaps])
            for at in range(0, len(expunged_uids), 1_000):
                await mail.expunge_messages(
                    ACCOUNT, uid_set(sorted(expunged_uids[at : at + 1_000] * 2))
                )
            await restart_gateway(cluster)
            program = RawImapClient(cluster.imap_address, ACCOUNT)
            took_ms = [program.time_command_ms("SELECT INBOX")]
            program.run_command("APPEND INBOX", b"Subject: new\r\n\r\nx\r\n")
            took_ms.append(program.time_command_ms("SELECT INBOX"))
            took_ms.append(
                program.time_command_ms(f"FETCH {messages - gaps - 49}:* (FLAGS ENVELOPE)")
            )
            program.close()
            rows.append((f"{gaps:,}", *(f"{each:,.0f}" for each in took_ms)))
    heads = ["expunged at random", "first SELECT, ms", "after an APPEND, ms", "newest 50, ms"]
    return figures.table(heads, rows)


def main(arguments: Sequence[str]) -> int:
    return measure.run("imap-million", _table, MESSAGES, arguments)

"""Runs examples/notifications.py against a real cluster and a private Postfix instance.

The environment variable NOTIFICATIONS sets the number of mails. With `-s`, the test prints the rate
and the CPU time per mail, which include the example's restart and the delivery of the bounces.
"""

import asyncio
import os
import re
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from bench.harness import cpu_s
from tests.compat.examples.test_helpdesk import TcpProxy

from listeners import run_listener
from mailraft.accounts.submissions.limits import set_limits
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.wire.server.access import Role
from postfix_instance import Postfix, find_missing_requirement, run_postfix
from three_nodes import wait_until

EXAMPLE = Path(__file__).parents[3] / "examples/notifications.py"
MAILS = int(os.environ.get("NOTIFICATIONS", "100"))
DEADLINE_S = 120 + MAILS  # This only ends a test that hangs.
ACCOUNT = "shop@example.org"
FAILED = "CHANGE_CAUSE_SUBMISSION_FAILED"
# Postfix refuses the first domain at RCPT, and accepts the second one only to bounce it.
REFUSED = "refused.example.net"
BOUNCED = "bounced.example.net"
POSTFIX_SETTINGS = {
    "myhostname": "mail.example.org",
    "mydestination": "",
    "virtual_mailbox_domains": "example.org",
    "smtpd_reject_unlisted_recipient": "no",
    "smtpd_recipient_restrictions": (
        f"check_recipient_access inline:{{ {{{REFUSED} = 550 5.1.1 No such user}} }}"
    ),
    "transport_maps": f"inline:{{ {{{BOUNCED} = error:5.1.1 No such user}} }}",
    "lmtp_lhlo_timeout": "1h",
}


@dataclass
class NotificationSite:
    """A cluster, its relay and the example's database. Bounces wait until `bounces` is set."""

    cluster: LocalCluster
    postfix: Postfix
    bounces: asyncio.Event
    path: Path
    db: sqlite3.Connection

    @contextmanager
    def run_example(self) -> Iterator[None]:
        """Run the example, and kill it at the end of the block."""
        options = [f"--server={self.cluster.router_address}", "--name=notifier"]
        options.append(f"--certs={self.cluster.certs_folder}")
        with subprocess.Popen([sys.executable, EXAMPLE, ACCOUNT, self.path, *options]) as child:
            try:
                yield
            finally:
                child.kill()

    def enqueue(self, addresses: Iterable[str]) -> None:
        """Add one notification for each address."""
        insert = "INSERT INTO outbox (email, subject, text) VALUES (?, 'Shipped', 'It has left.')"
        with self.db:
            self.db.executemany(insert, ([each] for each in addresses))

    def count(self, rows: str) -> int:
        """Return the number of rows that the end of a query selects."""
        return self.db.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608

    async def wait_for_rows(self, rows: str, count: int) -> None:
        """Wait until there are at least `count` such rows."""
        async with asyncio.timeout(DEADLINE_S):
            while self.count(rows) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def wait_for_queues(self) -> None:
        """Wait until neither the gateway nor Postfix has mail to send."""
        async with self.cluster.client() as mail, asyncio.timeout(DEADLINE_S):
            while await anext(mail.list_documents(ACCOUNT, "queue/", page_size=1), None):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            while self.postfix.count_queued():  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    def read_cpu_s(self) -> float:
        """Return the CPU time that the nodes, the router and the gateway have used."""
        pids = [each.pid for each in (*self.cluster.routers, *self.cluster.gateways)]
        return cpu_s([*pids, *map(self.cluster.pid_of, self.cluster.nodes)])


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[NotificationSite]:
    """Yield a site in which the example has not run yet."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    bounces = asyncio.Event()
    proxy = TcpProxy()

    async def forward_bounces(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await bounces.wait()
        await proxy.serve(reader, writer)

    async with AsyncExitStack() as stack:
        lmtp_port = await stack.enter_async_context(run_listener(forward_bounces))
        stack.callback(bounces.set)
        settings = POSTFIX_SETTINGS | {"virtual_transport": f"lmtp:inet:127.0.0.1:{lmtp_port}"}
        postfix = await stack.enter_async_context(
            run_postfix(settings, {"mynetworks": "127.0.0.1"})
        )
        relay = f"127.0.0.1:{postfix.submission_port}"
        options = LocalOptions(nodes=1, shards=1, lmtp_port=0, smtp_relay=relay, grpc=True)
        cluster = await stack.enter_async_context(LocalCluster(tmp_path / "cluster", options))
        await cluster.wait_ready()
        proxy.target = cluster.lmtp_address
        permissions = ["send", "read"]
        authority.issue(
            cluster.certs_folder,
            "notifier",
            Role.SERVICE,
            permissions=permissions,
            accounts=[ACCOUNT],
        )
        async with AsyncClient(
            cluster.router_address, certs=cluster.certs_folder, name="admin"
        ) as mail:
            await mail.create_account(ACCOUNT)
            await set_limits(mail, ACCOUNT, {"per_hour": 2 * MAILS, "per_day": 2 * MAILS})
        path = tmp_path / "notifications.db"
        db = stack.enter_context(closing(sqlite3.connect(path, timeout=DEADLINE_S)))
        yield NotificationSite(cluster, postfix, bounces, path, db)


def choose_address(number: int) -> str:
    """Return a recipient. One in twenty is refused, and another one bounces."""
    domain = {3: REFUSED, 7: BOUNCED}.get(number % 20, "example.net")
    return f"customer{number}@{domain}"


@pytest.mark.timeout(4 * DEADLINE_S)
async def test_every_failure_is_recorded_once(site: NotificationSite) -> None:
    """This includes the failures while the example is down, and no failed address is used again."""
    addresses = [choose_address(number) for number in range(MAILS)]
    failing = [each for each in addresses if each.endswith((REFUSED, BOUNCED))]
    accepted = "outbox WHERE reply = 'OK'"
    with site.run_example():
        await site.wait_for_rows("sqlite_schema WHERE name = 'feed'", 1)
        start_s = time.monotonic()
        start_cpu_s = site.read_cpu_s()
        site.enqueue(addresses)
        # The example usually dies within a batch, and must then repeat requests that were accepted.
        await wait_until(lambda: len(site.postfix.relayed) >= MAILS // 4, DEADLINE_S)
    assert not site.count("failures, outbox ON outbox_id = id WHERE email LIKE '%@bounced.%'")
    site.bounces.set()
    await site.wait_for_queues()
    with site.run_example():
        await site.wait_for_rows("outbox WHERE reply IS NOT NULL", MAILS)
        await site.wait_for_queues()
        await site.wait_for_rows("failures", len(failing))
        rate = MAILS / (time.monotonic() - start_s)
        cpu_ms = 1000 * (site.read_cpu_s() - start_cpu_s) / MAILS
        assert site.count(accepted) == MAILS
        site.enqueue([*failing, "last@example.net"])
        await site.wait_for_rows("outbox WHERE reply IS NOT NULL", MAILS + len(failing) + 1)
        await site.wait_for_queues()

    recorded = site.db.execute(
        "SELECT email, cause, status_code FROM failures LEFT JOIN outbox ON outbox_id = id"
    )
    assert Counter(recorded) == Counter((each, FAILED, "5.1.1") for each in failing)
    suppressed = site.db.execute("SELECT email FROM outbox WHERE reply = 'RECIPIENT_SUPPRESSED'")
    assert [email for [email] in suppressed] == failing
    relayed = Counter(recipient for recipient, _ in site.postfix.relayed)
    assert relayed == Counter([*addresses, "last@example.net"]) - Counter(failing)
    attempted = re.findall(r" to=<(\w+@(?:refused|bounced)\.[^>]+)>", site.postfix.read_log())
    assert Counter(attempted) == Counter(failing)
    print(
        f"\n{MAILS} mails with {len(failing)} failures: {rate:.1f} mails/s, and {cpu_ms:.1f} ms "
        "of CPU time per mail in the node, the router and the gateway"
    )

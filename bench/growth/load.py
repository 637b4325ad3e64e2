"""Steady LMTP, IMAP and gRPC traffic that records its stalls, and checks all mail afterwards."""

from __future__ import annotations

import asyncio
import base64
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager

from tests.system.ledger.attempts import Attempt, Ledger, Outcome
from tests.system.ledger.final_state import read_final_state
from tests.system.ledger.traffic import expect_receipt, record_outcome
from tests.system.ledger.validation import check_ledger

from bench.compare.mail_protocols import ImapConnection, LmtpConnection
from bench.logins import create_login
from mailraft.client import AsyncClient, MailraftError
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire.errors import NotFoundError

DEADLINE_S, PAUSE_S = 60.0, 0.25
READERS = tuple(f"reader{number}" for number in range(4))
# This is the size of a message with a typical attachment. Such messages hold most bytes of a store.
ATTACHMENT_BYTES = 512 * 1024
FAULTS = "lost", "duplicated", "bounced", "stale reads", "other violations"


def get_account_name(number: int) -> str:
    return f"user{number}"


async def run_tasks(
    count: int, items: Iterable[str], work: Callable[[str], Awaitable[object]]
) -> None:
    """Call `work` for each item, with `count` calls at a time."""
    remaining = iter(items)

    async def run() -> None:
        for item in remaining:
            await work(item)

    await asyncio.gather(*(run() for _ in range(count)))


class SteadyLoad:
    """The traffic of one run. Stalls are recorded under the current value of `phase`."""

    def __init__(self, cluster: LocalCluster, mail: AsyncClient, operator: AdminClient) -> None:
        self._cluster, self._mail, self._operator = cluster, mail, operator
        self.phase, self.accounts, self.stored_bytes = "", 0, 0
        self.write_s: dict[str, float] = defaultdict(float)
        self.loop_lag_ms: dict[str, int] = defaultdict(int)
        self.disk_bytes: dict[str, int] = defaultdict(int)  # The peak of the fullest node.
        self.counts: Counter[str] = Counter(dict.fromkeys(("acknowledged", *FAULTS), 0))
        self._ledger = Ledger()
        encoded = base64.encodebytes(random.randbytes(ATTACHMENT_BYTES * 3 // 4))
        self._attachment = encoded.replace(b"\n", b"\r\n")

    async def add_accounts(self, total: int) -> None:
        names = map(get_account_name, range(self.accounts, total))
        await run_tasks(12, names, self._mail.create_account)
        self.accounts = max(total, self.accounts)

    async def add_mail(self, total_bytes: int, tasks: int = 2) -> None:
        """Deliver messages with attachments to random accounts until this much mail is stored."""
        count = (total_bytes - self.stored_bytes) // len(self._attachment) + 1
        accounts = (self._choose_account() for _ in range(count))
        await run_tasks(tasks, accounts, lambda each: self._deliver(each, self._attachment))

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Keep the traffic running during the block. At least one account must exist."""
        for each in READERS:
            await create_login(self._mail, each)
        async with asyncio.TaskGroup() as group:
            works = self._use_grpc, self._use_lmtp, self._use_imap, self._watch_nodes
            tasks = [group.create_task(self._repeat(each)) for each in works]
            yield
            for task in tasks:
                task.cancel()

    async def check(self) -> None:
        """Read the mail of every account, and count the violations of the ledger."""
        accounts = [*map(get_account_name, range(self.accounts)), *READERS]
        final = await read_final_state(self._mail, accounts)
        for violation in check_ledger(self._ledger, final):
            print(f"  {violation}", flush=True)
            kind = violation.kind.value
            self.counts[kind if kind in FAULTS else "other violations"] += 1

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await work()
            except (MailraftError, OSError, ValueError) as error:
                print(f"  {work.__name__}: {error!r}", flush=True)
                is_missing = isinstance(error, NotFoundError)
                self.counts["other violations" if is_missing else "failed calls"] += 1
            await asyncio.sleep(PAUSE_S)

    def _choose_account(self) -> str:
        return get_account_name(random.randrange(self.accounts))

    @contextmanager
    def _record(
        self, account: str, body: bytes = b"", *, is_relayed: bool = False
    ) -> Iterator[tuple[Attempt, bytes]]:
        """Yield a new attempt and its message, and acknowledge it if the block succeeds."""
        start_s = time.monotonic()
        number = len(self._ledger.attempts)
        raw = b"Subject: %d\r\nContent-Type: image/png\r\n\r\n%b" % (number, body)
        attempt = self._ledger.begin(account, raw, is_relayed=is_relayed)
        with record_outcome(attempt):
            yield attempt, raw
        self.counts["acknowledged"] += 1
        self.stored_bytes += len(raw)
        self.write_s[self.phase] = max(self.write_s[self.phase], time.monotonic() - start_s)

    async def _deliver(self, account: str, body: bytes = b"") -> None:
        with self._record(account, body) as (attempt, raw):
            expect_receipt(attempt, await self._mail.deliver(raw, to=[account]))

    async def _use_grpc(self) -> None:
        await self._deliver(self._choose_account())

    async def _use_lmtp(self) -> None:
        port, account = int(self._cluster.lmtp_address.rpartition(":")[2]), self._choose_account()
        with closing(await LmtpConnection.open(port)) as lmtp:
            await self._send_by_lmtp(lmtp, account)

    async def _send_by_lmtp(self, lmtp: LmtpConnection, account: str) -> None:
        with self._record(account, is_relayed=True) as (attempt, raw):
            try:
                await lmtp.send(raw, [account.upper()])
            except ValueError as error:
                # After a temporary failure, the gateway may have stored the message.
                if "LMTP: b'5" in str(error):
                    attempt.outcome = Outcome.BOUNCED
                raise

    async def _use_imap(self) -> None:
        account = random.choice(READERS)
        with closing(await ImapConnection.open(self._cluster.imap_address, account)) as imap:
            for _ in range(50):
                with self._record(account) as (_, raw):
                    await imap.run_command("APPEND INBOX", raw)
                _, bodies = await imap.run_command("UID FETCH * (BODY.PEEK[])")
                self.counts["stale reads"] += bodies != [raw]
                await asyncio.sleep(2 * PAUSE_S)

    async def _watch_nodes(self) -> None:
        status = await self._operator.status()
        for node in status.nodes:
            self.loop_lag_ms[self.phase] = max(self.loop_lag_ms[self.phase], node.loop_lag_ms)
            self.disk_bytes[self.phase] = max(self.disk_bytes[self.phase], node.disk_used_bytes)
        await asyncio.sleep(2.0)

    def describe_counts(self) -> str:
        return ", ".join(f"{count:,} {name}" for name, count in self.counts.items())

    @property
    def has_failed(self) -> bool:
        return any(self.counts[each] for each in FAULTS)

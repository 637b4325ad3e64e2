"""Sends filtered mail through Postfix and two gateways, while nodes and gateways are killed.

The run fails unless every mail is filed once, every redirect arrives, and every sender gets one
vacation reply. It reports the mails that were submitted twice, which SMTP cannot prevent, and fails
if there are more of them than attempts that a gateway has logged as having an unknown outcome.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import shutil
import signal
import smtplib
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from tests.system.outgoing import workload
from tests.system.outgoing.workload import ACCOUNTS, DOMAIN, Mail

import postfix_instance
from listeners import run_listener
from mailraft.accounts.queue import admin
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient, Consistency, MailraftError
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process import settings

MAILS_PER_S = 20.0
SENDING_MIN_S = 70.0  # A short run still lasts long enough for each kind of fault.
STALL_MAX_S = 300.0  # The run ends if nothing leaves a queue for this long.
UP_S, DOWN_S = (1.0, 4.0), (0.2, 3.0)
FAULTS = (
    *("gateway during SMTP", "node", "gateway", "relay outage"),
    *("gateway during SMTP", "node", "both gateways", "all nodes"),
)
POSTFIX_SETTINGS = {
    "myhostname": f"mail.{DOMAIN}",
    "mydestination": "",
    "virtual_mailbox_domains": DOMAIN,
    "virtual_mailbox_maps": "static:all",
    "smtpd_relay_restrictions": "reject_unauth_destination",
    "lmtp_connection_cache_on_demand": "no",
    "lmtp_destination_concurrency_limit": "8",
    "minimal_backoff_time": "2s",
    "maximal_backoff_time": "4s",
    "queue_run_delay": "2s",
}
# The gateways submit to the second port of the instance, which relays for loopback clients.
RELAY_SETTINGS = {"mynetworks": "127.0.0.1", "smtpd_relay_restrictions": "permit_mynetworks,reject"}
UNKNOWN_OUTCOMES = ("whose outcome is unknown", "may be sent more than once")

Observer = Callable[[bytes], None]


class Forwarder:
    """A TCP proxy that passes each connection to the next loopback port that accepts it."""

    def __init__(self, targets: Sequence[int], on_reply: Observer | None = None) -> None:
        self._on_reply = on_reply
        self.is_down = False
        self.is_used = asyncio.Event()
        self._targets, self._turns = targets, itertools.cycle(targets)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection, or close it while the proxy is down."""
        for port in [] if self.is_down else [next(self._turns), *self._targets]:
            try:
                far_reader, far_writer = await asyncio.open_connection(ports.LOOPBACK, port)
            except OSError:
                continue
            await asyncio.gather(
                _copy(reader, far_writer, self._observe_request),
                _copy(far_reader, writer, self._on_reply),
            )
            return

    def _observe_request(self, _data: bytes) -> None:
        if self.is_down:
            raise ConnectionResetError  # An outage also ends the connections that are reused.
        self.is_used.set()


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, observe: Observer | None = None
) -> None:
    try:
        with suppress(OSError):
            while data := await reader.read(65_536):
                if observe is not None:
                    observe(data)
                writer.write(data)
                await writer.drain()
    finally:
        writer.close()


class Site:
    """Three nodes, two gateways behind a balancer, and Postfix."""

    queue_kind = "smtp"

    def __init__(self, directory: Path, rng: random.Random) -> None:
        self.faults: Counter[str] = Counter()
        self.cluster = LocalCluster(directory, LocalOptions(shards=4, insecure=True))
        self.acceptance_times_s: asyncio.Queue[float] = asyncio.Queue()
        self._random = rng
        self._gateways: list[ChildProcess] = []
        self._relays: list[Forwarder] = []

    async def start(self, stack: AsyncExitStack) -> None:
        """Start all processes, which `stack` stops, and create the accounts."""
        await stack.enter_async_context(self.cluster)
        await self.cluster.wait_ready(120)
        self.client: AsyncClient = await stack.enter_async_context(
            self.cluster.client(deadline_s=60)
        )
        await self.create_accounts()
        self._lmtp_ports = ports.choose(2)
        balancer = await stack.enter_async_context(run_listener(Forwarder(self._lmtp_ports).serve))
        main = POSTFIX_SETTINGS | {"virtual_transport": f"lmtp:inet:{ports.LOOPBACK}:{balancer}"}
        self.postfix = await stack.enter_async_context(
            postfix_instance.run_postfix(main, RELAY_SETTINGS)
        )
        for lmtp_port in self._lmtp_ports:
            self._relays.append(Forwarder([self.postfix.submission_port], self._observe_relay))
            relay_port = await stack.enter_async_context(run_listener(self._relays[-1].serve))
            gateway = self._create_gateway(lmtp_port, relay_port)
            stack.push_async_callback(gateway.wait_stopped, 10)
            stack.callback(gateway.terminate)
            self._gateways.append(gateway)
        await self._restart()

    async def create_accounts(self) -> None:
        """Create the accounts with their scripts."""
        for account in ACCOUNTS:
            await self.client.create_account(account)
            await AccountScripts(self.client, account).put("main", workload.SCRIPT, activate=True)

    def choose_gateway_settings(self) -> dict[str, str]:
        """Return the further settings of a new gateway."""
        return {}

    def _observe_relay(self, reply: bytes) -> None:
        if b"queued as" in reply:
            self.acceptance_times_s.put_nowait(time.monotonic())

    def _create_gateway(self, lmtp_port: int, relay_port: int) -> ChildProcess:
        name = f"gateway-{len(self._gateways) + 1}"
        path = self.cluster.folder / f"{name}.toml"
        values = {
            "server": ",".join(map(self.cluster.address_of, self.cluster.nodes)),
            "insecure": True,
            "name": f"{name}.{DOMAIN}",
            "lmtp_address": f"{ports.LOOPBACK}:{lmtp_port}",
            "smtp_relay": f"{ports.LOOPBACK}:{relay_port}",
            "log_format": "json",
        }
        settings.dump(path, values | self.choose_gateway_settings())
        log_path = self.cluster.logs_folder / f"{name}.log"
        return ChildProcess(name, ("gateway", "--config", str(path)), log_path)

    async def _restart(self) -> None:
        """Start the processes that are down, and wait until they serve."""
        for child in self.cluster.ended():
            self.cluster.start_again(child)
        for gateway in self._gateways:
            if not gateway.running:
                gateway.start()
        for relay in self._relays:
            relay.is_down = False
        await self.cluster.wait_ready(120)
        async with asyncio.timeout(120):
            for gateway, port in zip(self._gateways, self._lmtp_ports, strict=True):
                while not ports.accepts(port):
                    gateway.check_running()
                    await asyncio.sleep(0.1)

    async def inject_faults(self, sending: asyncio.Task[None]) -> None:
        """Cause one fault after another, until all mail has been handed to Postfix."""
        for fault in itertools.cycle(FAULTS):
            await asyncio.sleep(self._random.uniform(*UP_S))
            for child in (*self.cluster.children(), *self._gateways):
                child.check_running()
            if sending.done():
                return
            await self._cause(fault)
            self.faults[fault] += 1
            await asyncio.sleep(self._random.uniform(*DOWN_S))
            await self._restart()

    async def _cause(self, fault: str) -> None:
        index = self._random.randrange(2)
        if fault == "gateway during SMTP":
            self._relays[index].is_used.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._relays[index].is_used.wait(), 5)
            await asyncio.sleep(self._random.uniform(0, 0.02))
        if fault == "node":
            self.cluster.kill(self._random.choice(self.cluster.nodes))
        elif fault == "all nodes":
            self.cluster.kill_all_nodes()
        elif fault == "relay outage":
            for relay in self._relays:
                relay.is_down = True
        else:
            for gateway in self._gateways if fault == "both gateways" else [self._gateways[index]]:
                gateway.kill()

    async def send(self, mails: Sequence[Mail]) -> None:
        """Hand the mails to Postfix at a steady rate."""

        def send_one(mail: Mail) -> None:
            with smtplib.SMTP(
                ports.LOOPBACK, self.postfix.smtp_port, "sender.example", 120
            ) as smtp:
                smtp.sendmail(mail.sender, [f"{mail.account}@{DOMAIN}"], mail.build())

        start_s, interval_s = time.monotonic(), max(1 / MAILS_PER_S, SENDING_MIN_S / len(mails))
        for mail in mails:
            await asyncio.sleep(start_s + mail.number * interval_s - time.monotonic())
            await asyncio.to_thread(send_one, mail)

    async def drain(self) -> int:
        """Wait until the queues of Postfix and of the store are empty, and return what is left."""
        last, changed_s, empty_rounds = -1, time.monotonic(), 0
        # A mail that moves from one queue to the other can be overlooked in a single round.
        while empty_rounds < 3 and time.monotonic() - changed_s < STALL_MAX_S:
            await asyncio.sleep(1)
            with suppress(MailraftError):
                queued = len(
                    [each async for each in admin.list_entries(self.client, [self.queue_kind])]
                )
                queued += await asyncio.to_thread(self.postfix.count_queued)
                empty_rounds = 0 if queued else empty_rounds + 1
                if queued != last:
                    last, changed_s = queued, time.monotonic()
        return last

    async def read_stored(self, accounts: Sequence[str]) -> AsyncIterator[tuple[str, str, bytes]]:
        """Yield the account, the mailbox and the content of every stored message."""
        level = Consistency.LINEARIZABLE
        for account in accounts:
            for mailbox in await self.client.list_mailboxes(account, consistency=level):
                async for message in self.client.iter_messages(account, mailbox.id):
                    yield account, mailbox.name, await self.client.fetch_body(account, message.id)

    def count_log_lines(self, *texts: str) -> int:
        """Return how often the texts occur in the logs of the gateways."""
        logs = [path.read_text() for path in self.cluster.logs_folder.glob("gateway-*")]
        return sum(log.count(text) for log in logs for text in texts)


async def run(directory: Path, count: int, seed: int) -> bool:
    """Perform one run, print its report, and return whether it has passed."""
    # Postfix is a daemon, which would outlive a run that SIGTERM ends without cleaning up.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    rng = random.Random(seed)
    mails, site = workload.generate_mails(count, rng), Site(directory, rng)
    async with AsyncExitStack() as stack:
        await site.start(stack)
        async with asyncio.TaskGroup() as tasks:
            await site.inject_faults(tasks.create_task(site.send(mails)))
        print("all mails have been sent; waiting for the queues to drain", flush=True)
        left = await site.drain()
        stored = [each async for each in site.read_stored(ACCOUNTS)]
        postfix_log = site.postfix.read_log()
    (directory / "logs" / "postfix.log").write_text(postfix_log)
    verdict = workload.check(mails, stored, site.postfix.relayed)
    unknown = site.count_log_lines(*UNKNOWN_OUTCOMES)
    if errors := site.count_log_lines('"level": "error"'):
        verdict.violations.append(f"the gateways have logged {errors} errors")
    if left:
        verdict.violations.append(f"{left} mails are still queued")
    if len(verdict.duplicates) > unknown:
        verdict.violations.append("there are more duplicates than attempts with an unknown outcome")
    print(f"faults: {_format_counts(site.faults)}")
    print(f"mails: {count} sent, {_format_counts(verdict.counts)}")
    print(f"deliveries that Postfix had to retry: {postfix_log.count('status=deferred')}")
    print(f"submissions that a gateway had to retry: {site.count_log_lines('status=deferred')}")
    print(f"submissions with an unknown outcome: {unknown}")
    for title, lines in (
        ("duplicates sent", verdict.duplicates),
        ("violations", verdict.violations),
    ):
        print(f"{title}: {len(lines)}", *lines[:50], sep="\n  ")
    return not verdict.violations


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items())


def main(trial: Callable[[Path, int, int], Awaitable[bool]], description: str) -> None:
    """Run from the command line, and keep the directory of a run that fails."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--mails", type=int, default=5_000)
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    arguments = parser.parse_args()
    if arguments.mails < 1:
        parser.error("--mails must be at least 1")
    if reason := postfix_instance.find_missing_requirement():
        sys.exit(reason)
    directory = Path(tempfile.mkdtemp(prefix="mailraft-outgoing-"))
    print(f"seed {arguments.seed}, directory {directory}", flush=True)
    if not asyncio.run(trial(directory, arguments.mails, arguments.seed)):
        sys.exit(f"failed; the logs are in {directory / 'logs'}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main(run, __doc__)

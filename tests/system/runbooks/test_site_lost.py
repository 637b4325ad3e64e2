"""Rehearses docs/runbooks/site-lost.md on emulated links, while both sites receive mail.

    SEED=3 CUT_S=300 BACKUP_HOST=mail1 pytest -s tests/system/runbooks/test_site_lost.py

SEED chooses the mail and the moments of the cut and of the link's return. CUT_S is the least
duration of the cut. BACKUP_HOST runs the backup service at first, and `none` leaves it out. Each
test has its own namespaces, so several can run at once. The lines with RESULT have the figures.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest
from tests.system.backup.test_backup import wait_until_archived
from tests.system.ledger.attempts import Ledger, Outcome, compute_digest
from tests.system.ledger.final_state import FinalState, read_final_state
from tests.system.ledger.validation import assert_no_violations, check_ledger
from tests.system.runbooks.bundle_host import STORE
from tests.system.runbooks.linked_site import MAIN_SITE, LinkedSite, start_linked_site
from tests.system.runbooks.site_senders import (
    LMTP,
    PAUSE_S,
    DeliveryPath,
    DeliveryRecord,
    run_senders,
)

from mailraft.cluster.ops import recovery
from mailraft.cluster.ops.sites import summarize_zones
from mailraft.cluster.ops.status import ClusterStatus
from private_network import in_private_network
from recorded_account import now_ms
from runbook import RunbookStep
from setup_runs import DOMAIN

SEED = int(os.environ.get("SEED") or Random().randrange(1_000_000))
CUT_S = float(os.environ.get("CUT_S") or 0)
BACKUP_HOST = os.environ.get("BACKUP_HOST", "mail1").replace("none", "")
ACCOUNTS = [f"user{number}" for number in range(12)]
DEADLINE_S = 180.0
CONFIRMATION = "give up mail1-1 mail2-1"
RESTORE = "mailraft restore account --all --before-recovery"

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1500 + CUT_S)]


def report(text: str) -> None:
    """Print a line of the results."""
    print(f"\nRESULT {text}", flush=True)


class SiteDrill:
    """The deliveries to both sites, and the events by which they are judged."""

    def __init__(self, site: LinkedSite) -> None:
        self.site = site
        self.records: list[DeliveryRecord] = []
        self._random = Random(SEED)
        self._main_paths = {
            "gateway of mail1": DeliveryPath(f"127.0.0.1:{site.hosts['mail1'].lmtp_port}", LMTP),
            "node of mail1": DeliveryPath(site.get_node_address(1), "QUORUM"),
            "node of mail2": DeliveryPath(site.get_node_address(2), "ACCEPTED"),
            "router of mail2": DeliveryPath(site.get_router_address(), "QUORUM"),
        }
        self._second_paths = {
            "gateway of mail3": DeliveryPath(f"127.0.0.1:{site.hosts['mail3'].lmtp_port}", LMTP),
            "node of mail3": DeliveryPath(site.get_node_address(3), "QUORUM"),
        }
        self._cut_s = 0.0
        self._recovery_point_s = 0.0  # The survivor claims to have every write before this time.
        self.returned_s = 0.0
        self._survivors = FinalState()

    @asynccontextmanager
    async def deliver(self) -> AsyncIterator[None]:
        """Create the accounts, and deliver on all paths during the block."""
        async with self.site.client() as client:
            for account in ACCOUNTS:
                await client.create_account(account)
        hosts = self.site.hosts
        certs = str(self.site.setup_directory / "certs")
        settings = {"seed": SEED, "accounts": ACCOUNTS, "domain": DOMAIN, "certs": certs}
        async with (
            run_senders(hosts["mail1"].launcher, self._main_paths, self.records, **settings),
            run_senders(hosts["mail3"].launcher, self._second_paths, self.records, **settings),
        ):
            await self.wait_for_deliveries()
            yield

    async def wait_for_deliveries(self) -> None:
        """Wait until three more messages are acknowledged on each path."""
        start_s = time.monotonic()
        async with asyncio.timeout(DEADLINE_S):
            for path in (*self._main_paths, *self._second_paths):
                while sum(each.path == path for each in self._list_acknowledged(start_s)) < 3:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)

    async def wait_for_status(self, is_reached: Callable[[ClusterStatus], object]) -> ClusterStatus:
        async with self.site.open_operator() as operator, asyncio.timeout(DEADLINE_S):
            while not is_reached(status := ClusterStatus(await operator.status())):  # noqa: ASYNC110
                await asyncio.sleep(0.3)
        return status

    async def cut(self) -> None:
        """Cut the link, and wait until the second site has lost all its leaders."""
        await self.wait_for_status(leads_in_main_site)
        await asyncio.sleep(self._random.uniform(2, 5))
        status = await self.wait_for_status(lambda each: get_second_lag_s(each) is not None)
        self.site.cut()
        self._cut_s = time.monotonic()
        report(f"lag of zone b in the status before the cut: {get_second_lag_s(status):.2f} s")
        async with (
            self.site.open_operator() as operator,
            recovery.open_recovery(operator, self.site.get_credentials()) as recoverer,
            asyncio.timeout(DEADLINE_S),
        ):
            while len((plan := await recoverer.make_plan()).lost) <= len(plan.map.shards):
                pass  # Each survey waits for the unreachable nodes.
            age_s = max(each.data_age_ms for each in plan.lost) / 1000
            self._recovery_point_s = time.monotonic() - age_s

    async def restore_link(self) -> None:
        """Let the link return, while the main site still acknowledges mail on every path."""
        await self.wait_for_deliveries()
        await asyncio.sleep(max(0.0, self._cut_s + CUT_S - time.monotonic()))
        await asyncio.sleep(self._random.uniform(0, 3))
        self.site.network.heal()
        self.returned_s = time.monotonic()
        report(f"duration of the cut: {self.returned_s - self._cut_s:.0f} s")

    async def measure_rebuild(self) -> None:
        """Wait until the cluster has given the main site new replicas."""
        await self.wait_for_status(has_all_replicas)
        report(
            f"from the link's return to three replicas: {time.monotonic() - self.returned_s:.1f} s"
        )

    async def measure_loss(self) -> None:
        """Find the messages that only the old replicas have. Those must have stopped by now."""
        await asyncio.sleep(3 * PAUSE_S)  # The senders print a record after their pause.
        acknowledged = self._list_acknowledged()
        async with self.site.client() as client:
            self._survivors = await read_final_state(client, ACCOUNTS)
        assert not self._survivors.errors
        stored = self._list_surviving_digests()
        lost = [each for each in acknowledged if compute_digest(each.text.encode()) not in stored]
        assert {each.path for each in lost} >= set(self._main_paths)
        first_s = min(each.end_s for each in lost)
        before_cut = sum(each.end_s < self._cut_s for each in lost)
        report(
            f"reported loss: the writes from {self._recovery_point_s - self._cut_s:+.2f} s on, "
            f"counted from the cut; real loss: those from {first_s - self._cut_s:+.2f} s on, "
            f"{before_cut} messages before the cut and {len(lost) - before_cut} after it"
        )
        last = max(lost, key=lambda each: each.end_s)
        report(
            "from the link's return to the old site's last acknowledgement: "
            f"{last.end_s - self.returned_s:.2f} s ({last.path})"
        )
        assert first_s >= self._recovery_point_s, "the preview has understated the loss"

    async def verify(self) -> None:
        """Assert that each acknowledged message exists once, and each survivor has its UID."""
        surviving = self._list_surviving_digests()
        ledger = Ledger()
        for record in self.records:
            attempt = ledger.begin(record.account, record.text.encode(), is_relayed=True)
            if record.is_bounced:
                attempt.outcome = Outcome.BOUNCED
            elif record.is_acknowledged:
                attempt.acknowledge()
            if record.uid and attempt.digest in surviving:
                attempt.expected.update(uid=record.uid, message_id=record.message_id)
        async with self.site.client() as client:
            final = await read_final_state(client, ACCOUNTS)
        assert_no_violations(check_ledger(ledger, final))
        for account, messages in self._survivors.messages.items():
            assert set(messages) <= set(final.messages[account])
        report(f"each of {ledger.count(Outcome.ACKNOWLEDGED)} acknowledged messages exists once")

    def _list_acknowledged(self, since_s: float = 0.0) -> list[DeliveryRecord]:
        return [each for each in self.records if each.is_acknowledged and each.end_s > since_s]

    def _list_surviving_digests(self) -> set[bytes]:
        accounts = self._survivors.messages.values()
        return {each.digest_without_trace for messages in accounts for each in messages}


def leads_in_main_site(status: ClusterStatus) -> bool:
    """Return whether the main site leads all shards and the meta group."""
    return all(each.shard.leader.node_id in MAIN_SITE for each in status.reply.shards)


def keeps_old_copies(status: ClusterStatus) -> bool:
    """Return whether both nodes of the main site have learned of the recovery."""
    alarms = {each.id for each in status.reply.alarms}
    return alarms >= {f"copies-kept/{node}" for node in MAIN_SITE}


def has_all_replicas(status: ClusterStatus) -> bool:
    """Return whether all shards and the meta group have three healthy voters."""
    return not any(each.under_replicated for each in status.reply.shards)


def get_second_lag_s(status: ClusterStatus) -> float | None:
    """Return the lag of the second site."""
    return summarize_zones(status)[1].lag_s


async def run_runbook(drill: SiteDrill) -> None:
    """Run every command, with a split and the link's return between the third and fourth step."""
    site = drill.site
    restore_s = 0.0
    failback_start_s = 0.0
    expect = {"mailraft alarm list": 1}
    async for step in site.run("site-lost", expect=expect, skip="" if BACKUP_HOST else "--backup"):
        if step.command.endswith("recover --dry-run"):
            assert "The survivors have every write that is older than" in step.output
        elif step.command.endswith("unsafe recover"):
            report(f"failover: {step.duration_s:.1f} s")
        elif step.command.endswith("sh mail3.bundle"):
            await site.execute("mailraft shard split s1 --wait")
            await drill.restore_link()
            await drill.wait_for_status(keeps_old_copies)
            await asyncio.gather(drill.measure_loss(), drill.measure_rebuild())
        elif "--from-copy" in step.command:
            restore_s += step.duration_s
        elif step.command.startswith("rm "):
            report(f"restore from both hosts: {restore_s:.1f} s")
            failback_start_s = time.monotonic()
        elif step.command.endswith("leader_zones=a"):
            await drill.wait_for_status(leads_in_main_site)
            report(f"failback of the leaders: {time.monotonic() - failback_start_s:.1f} s")


@in_private_network("cc", "nsenter", "postconf")
async def test_runbook(tmp_path: Path) -> None:
    """No acknowledged message is lost or doubled by a failover, a split and a failback.

    The main site is not fenced, so it acknowledges mail throughout the cut.
    """
    report(f"seed: {SEED}, backup host: {BACKUP_HOST or 'none'}")
    async with start_linked_site(tmp_path, BACKUP_HOST) as site:
        drill = SiteDrill(site)
        async with drill.deliver():
            await drill.cut()
            await run_runbook(drill)
            await drill.wait_for_deliveries()
        await drill.verify()
        status = await drill.wait_for_status(lambda each: get_second_lag_s(each) == 0)
        assert [len(each.shard.replicas) for each in status.reply.shards] == [3] * 4
        if BACKUP_HOST:
            await wait_until_archived(site.hosts["mail3"].locate(STORE), now_ms())
            await site.execute(f"mailraft backup verify --store {STORE}", "mail3")


@in_private_network("cc", "nsenter", "postconf")
async def test_removed_nodes_stop_when_the_link_returns(tmp_path: Path) -> None:
    """No node calls a removed one, which must therefore learn of the recovery by itself.

    Its mail is then restored from its data directory.
    """
    report(f"seed: {SEED}, with removed nodes")
    async with start_linked_site(tmp_path, "") as site:
        drill = SiteDrill(site)
        async with drill.deliver():
            await drill.cut()
            await site.run_step(RunbookStep("", "mailraft unsafe recover", [CONFIRMATION]))
            for node in MAIN_SITE:
                await site.execute(f"mailraft node remove mail{node}-1 --force --yes")
            await drill.restore_link()
            for node in MAIN_SITE:
                process = site.hosts[f"mail{node}"].processes[f"mailraft-node@{node}.service"]
                assert await asyncio.to_thread(process.wait, DEADLINE_S) == 0
        await drill.measure_loss()
        for node in MAIN_SITE:
            directory = site.hosts[f"mail{node}"].locate(f"/var/lib/mailraft/node-{node}")
            await site.execute(f"{RESTORE} --from-copy {directory}")
        await drill.verify()

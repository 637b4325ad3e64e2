"""Calls every level while the leader's zone is first healthy, then cut off, and then destroyed.

Nothing leaves the zone after the cut. The missing writes that were acknowledged before the cut are
therefore those that a sudden destruction would have lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

from bench.levels import ACCEPTED, QUORUM, READS, WRITES, ConsistencyChoice
from bench.links.callers import run_everywhere, start_caller
from bench.links.cluster import start_cluster
from bench.links.etcd import ETCD_LEVELS, ETCD_PUT, start_etcd
from bench.links.history import CallRecord
from bench.links.probes import Probe
from bench.links.topology import SiteTopology

NEAR = 1
FAR = 3
ETCD_ACCOUNT = "etcd"
DEADLINE_S = 2.0
CALLS_PER_S = 2  # At higher rates, calls wait for the cores that all hosts share.
# The staleness of reads is measured against the writes at these levels.
REFERENCE_LEVELS = (QUORUM, ETCD_PUT)
REFERENCE_WRITES_PER_S = 5
# At the normal rate, hardly any write would be in flight at the moment of the cut.
BURST_LEVELS = (ACCEPTED, QUORUM, ETCD_PUT)
BURST_S = 0.5
BURST_WRITES = 25


@dataclass(frozen=True, slots=True)
class FailureSchedule:
    """The seconds for which the zone is healthy, and then cut off."""

    healthy_s: float = 30.0
    cut_s: float = 10.0


QUICK = FailureSchedule(healthy_s=4.0, cut_s=8.0)


@dataclass(frozen=True, slots=True)
class ZoneFailureResult:
    """All calls, the period of the cut, and the digests of the messages that have survived."""

    topology: SiteTopology
    levels: Sequence[ConsistencyChoice]
    calls: Sequence[CallRecord]
    cut_at_s: float
    end_s: float
    stored: set[bytes]


def _plan_probes(accounts: dict[ConsistencyChoice, str], seconds: float) -> Iterator[Probe]:
    for level, account in accounts.items():
        per_s = REFERENCE_WRITES_PER_S if level in REFERENCE_LEVELS else CALLS_PER_S
        yield Probe(level, account, round(per_s * seconds), seconds, deadline_s=DEADLINE_S)


def _plan_burst(accounts: dict[ConsistencyChoice, str], delay_s: float) -> Iterator[Probe]:
    for level, account in accounts.items():
        if level in BURST_LEVELS:
            yield Probe(level, account, BURST_WRITES, BURST_S, delay_s, DEADLINE_S)


async def measure(
    topology: SiteTopology, schedule: FailureSchedule, *, has_etcd: bool
) -> ZoneFailureResult:
    """Measure mailraft and etcd at the same time, so that the same cut hits both."""
    zone = topology.get_zone(NEAR)
    async with start_cluster(topology, shards=1) as cluster, AsyncExitStack() as stack:
        near = stack.enter_context(start_caller(cluster, NEAR))
        far = stack.enter_context(start_caller(cluster, FAR))
        read_account, other_account = await cluster.create_accounts(per_shard=2)
        accounts = dict.fromkeys(WRITES, other_account)
        accounts |= dict.fromkeys((QUORUM, *READS), read_account)
        if has_etcd:
            etcd = await stack.enter_async_context(start_etcd(cluster))
            accounts |= dict.fromkeys(ETCD_LEVELS, ETCD_ACCOUNT)
        # The clients first open their connections and learn how far away each node is.
        warm_up = [Probe(level, account, 8, 2.0) for level, account in accounts.items()]
        await run_everywhere([near, far], warm_up)
        await cluster.wait_for_placement()

        seconds = schedule.healthy_s + BURST_S + schedule.cut_s
        probes = list(_plan_probes(accounts, seconds))
        burst = list(_plan_burst(accounts, schedule.healthy_s))
        start_s = time.monotonic()
        running = asyncio.gather(near.run(probes + burst, start_s), far.run(probes, start_s))
        await asyncio.sleep(schedule.healthy_s + BURST_S)
        topology.cut_off(cluster.network, zone)
        cut_at_s = time.monotonic()
        near_calls, far_calls = await running

        await cluster.destroy(topology.list_nodes(zone))
        stored = set(await cluster.read_digests([read_account, other_account]))
        if has_etcd:
            etcd.destroy(topology.list_nodes(zone))
            stored |= await etcd.read_digests(ETCD_ACCOUNT)
        cluster.kill_all_nodes()  # A graceful stop would wait for the destroyed nodes.
    calls = near_calls + far_calls
    return ZoneFailureResult(topology, list(accounts), calls, cut_at_s, start_s + seconds, stored)

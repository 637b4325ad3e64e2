"""Compares the delivery rate while the search index is being filled with the rate without it."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import median

from bench import figures
from bench.compare import search_index
from bench.compare.mailraft_server import MailraftServer
from bench.compare.results import ComparisonScale
from bench.compare.rotation import CHARGED_SLICE_FACTOR, Rotation, start_rotation
from bench.harness import cpu_s
from bench.pairing import divide, format_ratio, order_for_round

WORKLOAD = "deliver128"
# Untimed deliveries precede each slice, so that the index has a backlog from its start.
LEAD_IN_S = 1.0
TITLES = ("messages/s", "messages/s, including deferred work", "server CPU per 1,000, ms")


@dataclass(frozen=True, slots=True)
class DeliverySample:
    """The figures of one slice, in the order of TITLES. The last two include the lead-in."""

    per_s: float
    completed_per_s: float
    cpu_ms_per_1000: float


async def _measure_slice(rotation: Rotation, peer: str, seconds: float) -> DeliverySample:
    server, worker = rotation.servers[peer], rotation.workers[peer]
    start_cpu_s = cpu_s(server.pids())
    lead_in = await worker.run(WORKLOAD, LEAD_IN_S)
    done = await worker.run(WORKLOAD, seconds)
    used_s = cpu_s(server.pids()) - start_cpu_s
    deferred = await rotation.wait_for_deferred_work(peer)
    if not deferred.finished:
        raise TimeoutError(f"the deferred work of the cluster {peer} did not finish in time")
    units = lead_in.units + done.units
    print(f"  {peer:9} {done.per_s:6,.0f}/s, deferred {deferred.took_s:.1f} s", flush=True)
    all_s = lead_in.took_s + done.took_s + deferred.took_s
    return DeliverySample(done.per_s, units / all_s, 1e6 * (used_s + deferred.cpu_s) / units)


async def measure(directory: Path, scale: ComparisonScale) -> list[str]:
    """Measure a cluster with the index and a cluster without it alternately; return the table."""
    servers = [MailraftServer(), MailraftServer("no-index", settings=search_index.DISABLED)]
    samples: dict[str, list[tuple[float, ...]]] = {server.name: [] for server in servers}
    slice_s = CHARGED_SLICE_FACTOR * scale.slice_s
    async with start_rotation(servers, [WORKLOAD], directory, scale) as rotation:
        await rotation.calibrate()
        for number in range(scale.rounds):
            for peer in order_for_round(samples, number):
                samples[peer].append(astuple(await _measure_slice(rotation, peer, slice_s)))
    enabled, disabled = (zip(*each, strict=True) for each in samples.values())
    rows = (
        (title, f"{median(ours):,.0f}", f"{median(base):,.0f}", format_ratio(divide(ours, base)))
        for title, ours, base in zip(TITLES, enabled, disabled, strict=True)
    )
    heads = ["deliver, 128 tasks, 3 nodes", "index being filled", "index disabled", "ratio"]
    return figures.table(heads, rows)

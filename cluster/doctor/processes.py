"""Asks each running process whether it is ready, and whether it uses the current settings."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.ops import metrics
from mailraft.cluster.process.settings import ProcessSettings

START_TIME_MARGIN_S = 5.0  # The kernel reports the start time of a process imprecisely.


def check_processes(host: DiagnosedHost) -> Iterator[Finding]:
    for process in host.processes:
        name, file = process.name, process.file
        if not (address := get_probe_address(process.settings)):
            advice = f"set metrics_address to a loopback address in {file.path}"
            yield Finding.skipped(name, "the process does not serve /readyz on loopback", advice)
            continue
        page = asyncio.run(metrics.fetch_page(address, "/readyz?verbose"))
        *checks, verdict = (page or "").splitlines() or [""]
        if verdict == "ready":
            yield Finding.ok(name, "the process is ready")
        elif verdict == "not ready":
            reasons = "; ".join(each for each in checks if not each.endswith(": ok"))
            advice = f"see the findings about the cluster, and {file.log_advice}"
            yield Finding.failed(name, f"the process is not ready: {reasons}", advice)
        else:
            yield Finding.failed(name, f"{address} does not respond", file.start_advice)
            continue
        scrape = asyncio.run(metrics.scrape(address))
        started_s = scrape.total("process_start_time_seconds")
        if started_s and file.path.stat().st_mtime > started_s + START_TIME_MARGIN_S:
            message = f"{file.path} has changed since the process started"
            yield Finding.warning(name, message, file.restart_advice)
        if scrape.total("mailraft_gateway_sieve_reload_failed"):
            message = (
                "the changed global Sieve scripts are invalid, so the previous ones are in use"
            )
            yield Finding.warning(name, message, f"run `mailraft config check {file.path}`")


def get_probe_address(settings: ProcessSettings) -> str:
    """Return the address at which a process serves /readyz and /metrics without TLS, or ""."""
    address = settings.metrics_address
    return address if address and is_loopback(address) else ""

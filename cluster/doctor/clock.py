"""Checks that the host's clock is synchronized and agrees with the clocks of the other nodes."""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import Iterator

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.processes import get_probe_address
from mailraft.cluster.ops import metrics
from mailraft.cluster.process.settings import NodeSettings

SKEW_METRIC = "mailraft_clock_skew_seconds"
SKEW_WARNING_S, SKEW_FAILURE_S = 5.0, 60.0
_ADVICE = "install systemd-timesyncd or chrony, and run `timedatectl set-ntp true`"
_TIME_ERROR = 5  # adjtimex(2) returns this state while no NTP client disciplines the clock.
_TIMEX_BYTES_MAX = 512


def check_clock(host: DiagnosedHost) -> Iterator[Finding]:
    if host.is_local_cluster:
        yield Finding.skipped("clock", "the processes of a local cluster share one clock")
        return
    match read_synchronization():
        case None:
            yield Finding.skipped("NTP", "the kernel does not report the state of the clock")
        case True:
            yield Finding.ok("NTP", "the clock is synchronized")
        case False:
            yield Finding.warning("NTP", "the clock is not synchronized", _ADVICE)
    for node in host.select(NodeSettings):
        address = get_probe_address(node.settings)
        if address and SKEW_METRIC in (scrape := asyncio.run(metrics.scrape(address))).samples:
            yield _check_skew(node.name, scrape.total(SKEW_METRIC))
            return  # The other nodes of this host have the same clock.


def read_synchronization() -> bool | None:
    """Return whether the kernel considers its clock synchronized, or None if that is unknown."""
    adjtimex = getattr(ctypes.CDLL(None), "adjtimex", None)
    # A structure of zeros only reads the state.
    state = adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES_MAX)) if adjtimex else -1
    return None if state < 0 else state != _TIME_ERROR


def _check_skew(name: str, skew_s: float) -> Finding:
    if abs(skew_s) < SKEW_WARNING_S:
        return Finding.ok(name, f"the clock is within {SKEW_WARNING_S:g} s of the cluster's")
    message = (
        f"the clock is {abs(skew_s):.0f} s {'ahead of' if skew_s > 0 else 'behind'} the others"
    )
    report = Finding.failed if abs(skew_s) > SKEW_FAILURE_S else Finding.warning
    return report(name, message, _ADVICE)

"""The metrics about the readiness, the load, the memory and the certificates of a process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.cluster.control.certificate_alarms import compute_warning_ms
from mailraft.cluster.process.certificate_monitor import (
    read_cluster_certificates,
    summarize_mail_certificate,
)
from mailraft.common.saturation import WINDOW_S, SaturationMeter, process_saturation
from mailraft.wire.credentials import AnyCredentials, Credentials
from mailraft.wire.fairness.usage import CALLERS_MAX, OTHER_CALLERS, UsageLedger, process_usage
from mailraft.wire.memory import MemoryBudget, process_budget

if TYPE_CHECKING:
    from mailraft.gateway.common.tls import ServerCertificate


class ProcessCollector(Collector):
    """Reports the readiness checks, the memory and the cluster certificates of this process.

    Of several certificates, it reports the one that expires first.
    """

    def __init__(
        self,
        checks: Callable[[], Mapping[str, str]],
        credentials: AnyCredentials,
        *others: AnyCredentials,
    ) -> None:
        self._checks = checks
        self._credentials = [
            each for each in (credentials, *others) if isinstance(each, Credentials)
        ]
        self._file_version: object = ()
        self._expiry_times_s: dict[str, float] = {}

    def collect(self) -> Iterator[Metric]:
        yield from collect_memory(process_budget)
        yield from collect_callers(process_usage)
        yield collect_saturation(process_saturation)
        yield GaugeMetricFamily(
            "mailraft_ready",
            "1 while the process passes all checks of /readyz.",
            value=not any(self._checks().values()),
        )
        expiry = GaugeMetricFamily(
            "mailraft_certificate_expiry_timestamp_seconds",
            "Unix time at which the cluster certificate of this process (kind process) or the CA "
            "that signed it (kind authority) expires.",
            labels=["kind"],
        )
        self._reload_if_changed()
        for kind, time_s in self._expiry_times_s.items():
            expiry.add_metric([kind], time_s)
        yield expiry

    def _reload_if_changed(self) -> None:
        version = [each.file_version() for each in self._credentials]
        if self._credentials and version != self._file_version:
            try:
                times_s = [read_expiry_times_s(each) for each in self._credentials]
            except OSError, ValueError:
                return  # The files are being replaced, and the previous ones are still in use.
            self._expiry_times_s = {
                kind: min(each[kind] for each in times_s) for kind in times_s[0]
            }
            self._file_version = version


class MailCertificateCollector(Collector):
    """Reports the certificates that a gateway presents to mail clients.

    It reads the loaded certificates and not their files, so that a renewal that the gateway could
    not load does not silence the alert.
    """

    def __init__(self, list_certificates: Callable[[], Sequence[ServerCertificate]]) -> None:
        self._list_certificates = list_certificates

    def collect(self) -> Iterator[GaugeMetricFamily]:
        expiry = GaugeMetricFamily(
            "mailraft_gateway_certificate_expiry_timestamp_seconds",
            "Unix time at which a certificate for mail clients expires, as it was last loaded.",
            labels=["file"],
        )
        warning = GaugeMetricFamily(
            "mailraft_gateway_certificate_warning_seconds",
            "How long before its expiry a certificate for mail clients raises an alarm.",
            labels=["file"],
        )
        certificates = {str(each.path): each for each in self._list_certificates()}
        for file, each in certificates.items():
            expiry.add_metric([file], each.expiry_time_s)
            warning.add_metric([file], compute_warning_ms(summarize_mail_certificate(each)) / 1000)
        yield expiry
        yield warning


def collect_saturation(meter: SaturationMeter) -> Metric:
    """Report how much of its capacity the process uses."""
    family = GaugeMetricFamily(
        "mailraft_saturation_ratio",
        f"Backlog of the event loop in the last {WINDOW_S:g} seconds, from 0 in an idle process to "
        "nearly 1 at its capacity. Unlike CPU usage, it shows how much capacity is left.",
    )
    if meter.ratio is not None:
        family.add_metric([], meter.ratio)
    return family


def collect_callers(usage: UsageLedger) -> Iterator[Metric]:
    """Report who uses the process, and who is refused."""
    families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {
        "calls": CounterMetricFamily(
            "mailraft_caller_calls_total",
            "Calls, commands and parts of streams that have had a seat in the fair queue. The "
            "caller is the role and name of a certificate, or a protocol of the gateway. Beyond "
            f"{CALLERS_MAX} callers, it is `{OTHER_CALLERS}`. A new caller displaces those that "
            "have been idle for a day.",
            labels=["caller"],
        ),
        "refusals": CounterMetricFamily(
            "mailraft_caller_refusals_total",
            "Calls and commands that were refused because of overload or a limit of their caller.",
            labels=["caller"],
        ),
        "wait_s": CounterMetricFamily(
            "mailraft_caller_wait_seconds_total",
            "Time that calls and commands have waited for a seat.",
            labels=["caller"],
        ),
        "service_s": CounterMetricFamily(
            "mailraft_caller_service_seconds_total",
            "Time for which calls and commands have held a seat.",
            labels=["caller"],
        ),
        "running": GaugeMetricFamily(
            "mailraft_caller_calls_running",
            "Calls and commands that hold a seat.",
            labels=["caller"],
        ),
        "waiting": GaugeMetricFamily(
            "mailraft_caller_calls_waiting",
            "Calls and commands that wait for a seat.",
            labels=["caller"],
        ),
    }
    for field, family in families.items():
        for totals in usage.list_totals():
            family.add_metric([totals.name], getattr(totals, field))
        yield family


def collect_memory(budget: MemoryBudget) -> Iterator[Metric]:
    """Yield the metrics of a memory budget and of everything that has registered with it."""
    yield GaugeMetricFamily(
        "mailraft_memory_budget_bytes",
        "Memory budget of the process, or 0 if it has none.",
        value=budget.limit_bytes or 0,
    )
    used = GaugeMetricFamily(
        "mailraft_memory_used_bytes",
        "Approximate memory that a cache or a buffer holds, or that work in progress has reserved.",
        labels=["kind"],
    )
    for kind, size_bytes in budget.measure_usage().items():
        used.add_metric([kind], size_bytes)
    yield used
    capacities = GaugeMetricFamily(
        "mailraft_memory_capacity_bytes", "Maximum size of a cache or a buffer.", labels=["kind"]
    )
    for kind, size_bytes in budget.sum_capacities().items():
        capacities.add_metric([kind], size_bytes)
    yield capacities
    rejections = CounterMetricFamily(
        "mailraft_memory_rejections",
        "Calls, commands and connections that were refused for lack of memory.",
        labels=["kind"],
    )
    for kind, pool in budget.pools.items():
        rejections.add_metric([kind], pool.rejections)
    yield rejections


def read_expiry_times_s(credentials: Credentials) -> dict[str, float]:
    """Return when the certificate (`process`) and its CA (`authority`) expire, as Unix times.

    Raises OSError, or ValueError if a file is damaged or the CA did not sign the certificate.
    """
    process, authority = read_cluster_certificates(credentials)
    return {"process": process.expire_time_ms / 1000, "authority": authority.expire_time_ms / 1000}

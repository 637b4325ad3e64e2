"""The Prometheus metrics of a gateway."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

_SECONDS = (0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0)


class GatewayMetrics:
    """The Prometheus metrics of one gateway. If `registry` is None, they are not exported."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        def counter(name: str, meaning: str, *labels: str) -> Counter:
            return Counter(f"mailraft_gateway_{name}", meaning, labels, registry=registry)

        self.connections = Gauge(
            "mailraft_gateway_connections",
            "Open connections, by listener.",
            ["door"],
            registry=registry,
        )
        self.refused = counter(
            "connections_refused",
            "Connections that were rejected because the limit was reached.",
            "door",
        )
        self.logins = counter(
            "logins",
            "Login attempts by outcome: ok, wrong, or limited (throttled after too many failures).",
            "door",
            "outcome",
        )
        self.recipients = counter(
            "lmtp_recipients",
            "LMTP recipients by outcome: delivered, deferred or refused.",
            "outcome",
        )
        self.answers = counter(
            "imap_answers", "IMAP commands by result: OK, NO, BAD or UNAVAILABLE.", "outcome"
        )
        self.commands = Histogram(
            "mailraft_gateway_imap_command_seconds",
            "Duration of IMAP commands other than IDLE.",
            ["command"],
            buckets=_SECONDS,
            registry=registry,
        )

"""What a gateway counts, for Prometheus."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

_SECONDS = (0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0)


class GatewayMetrics:
    """registry: None where nobody asks for them."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        def counter(name: str, meaning: str, *labels: str) -> Counter:
            return Counter(f"mailraft_gateway_{name}", meaning, labels, registry=registry)

        self.connections = Gauge(
            "mailraft_gateway_connections", "Open connections.", ["door"], registry=registry
        )
        self.refused = counter(
            "connections_refused", "Connections closed at once: there are too many.", "door"
        )
        self.logins = counter(
            "logins", "Logins: ok, wrong, or limited (too many were wrong).", "door", "outcome"
        )
        self.recipients = counter(
            "lmtp_recipients", "Recipients of mail: delivered, deferred or refused.", "outcome"
        )
        self.answers = counter(
            "imap_answers", "Commands by their answer: OK, NO, BAD or UNAVAILABLE.", "outcome"
        )
        self.commands = Histogram(
            "mailraft_gateway_imap_command_seconds",
            "How long commands took, all but IDLE.",
            ["command"],
            buckets=_SECONDS,
            registry=registry,
        )

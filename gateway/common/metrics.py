"""The Prometheus metrics of a gateway."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

_DURATION_BUCKETS_S = (0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0)
_QUEUE_DELAY_BUCKETS_S = (0.1, 1.0, 10.0, 60.0, 600.0, 3_600.0, 86_400.0)


class GatewayMetrics:
    """The Prometheus metrics of one gateway. If `registry` is None, they are not exported."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        def create_counter(name: str, description: str, *labels: str) -> Counter:
            return Counter(f"mailraft_gateway_{name}", description, labels, registry=registry)

        self.connections = Gauge(
            "mailraft_gateway_connections",
            "Open connections, by listener.",
            ["door"],
            registry=registry,
        )
        self.refused = create_counter(
            "connections_refused",
            "Connections that were rejected because the limit was reached.",
            "door",
        )
        self.proxy_refusals = create_counter(
            "proxy_refusals",
            "Connections that were closed because of their PROXY header, by reason: untrusted "
            "(the address may not send one) or invalid (it is missing or malformed).",
            "door",
            "reason",
        )
        self.logins = create_counter(
            "logins",
            "Login attempts by outcome: ok, wrong, limited (throttled after too many failures), "
            "denied (valid credentials that do not permit the login), disabled (valid credentials "
            "of a disabled account) or unavailable.",
            "door",
            "outcome",
        )
        self.group_update_failures = create_counter(
            "group_update_failures",
            "Updates of a user's external groups that have failed in a back end or in the store.",
        )
        self.login_backend_requests = create_counter(
            "login_backend_requests",
            "Requests to login back ends by operation (login, recipient or groups) and outcome: "
            "accepted, rejected, unknown_user or unavailable.",
            "backend",
            "operation",
            "outcome",
        )
        self.login_backend_seconds = Histogram(
            "mailraft_gateway_login_backend_seconds",
            "Duration of requests to login back ends.",
            ["backend", "operation"],
            buckets=_DURATION_BUCKETS_S,
            registry=registry,
        )
        self.cached_recipients = create_counter(
            "lmtp_cached_recipients",
            "LMTP recipients that were accepted from the cache, by outcome: confirmed (the "
            "delivery needed no lookup) or resolved (the address was looked up after the data).",
            "outcome",
        )
        self.recipients = create_counter(
            "lmtp_recipients",
            "LMTP recipients by outcome: delivered, deferred or refused.",
            "outcome",
        )
        self.sieve_actions = create_counter(
            "sieve_actions",
            "Executed Sieve actions: keep, fileinto, discard, redirect, reject, ereject, vacation "
            "or notify. The suffix _suppressed marks mail that a rule has kept from being sent.",
            "action",
        )
        self.sieve_errors = create_counter(
            "sieve_errors", "Sieve scripts and actions that failed during a delivery."
        )
        self.sieve_reload_failed = Gauge(
            "mailraft_gateway_sieve_reload_failed",
            "1 while the files of the global Sieve scripts are not valid, so that the previous "
            "scripts stay in use.",
            registry=registry,
        )
        self.quota_checks = create_counter(
            "quota_checks",
            "Policy requests by outcome: ok, full, suspended, or unknown (the store failed).",
            "outcome",
        )
        self.sending_limit_checks = create_counter(
            "sending_limit_checks",
            "SMTP submissions by outcome: ok, refused (above the limit), or deferred (the store "
            "failed).",
            "outcome",
        )
        self.quota_warnings = create_counter(
            "quota_warnings", "Quota warnings by outcome: stored or failed.", "outcome"
        )
        self.responses = create_counter(
            "imap_answers", "IMAP commands by result: OK, NO, BAD or UNAVAILABLE.", "outcome"
        )
        self.managesieve_commands = create_counter(
            "managesieve_commands",
            "ManageSieve commands by name and result: OK, NO or TRYLATER.",
            "command",
            "outcome",
        )
        self.jmap_pushes = create_counter(
            "jmap_pushes",
            "Requests to each entry of `jmap_push_services`, by result: accepted, gone, refused "
            "or unreachable.",
            "service",
            "outcome",
        )
        self.jmap_subscriptions = Gauge(
            "mailraft_gateway_jmap_subscriptions",
            "Push subscriptions that this gateway serves.",
            registry=registry,
        )
        self.jmap_calls = create_counter(
            "jmap_calls",
            "JMAP method calls by name and result: ok, or the type of the error.",
            "method",
            "outcome",
        )
        self.pop3_commands = create_counter(
            "pop3_commands",
            "POP3 commands by name and result: OK, ERR or UNAVAILABLE.",
            "command",
            "outcome",
        )
        self.pop3_messages = create_counter(
            "pop3_messages", "Messages that POP3 clients have retrieved or deleted.", "action"
        )
        self.commands = Histogram(
            "mailraft_gateway_imap_command_seconds",
            "Duration of IMAP commands other than IDLE.",
            ["command"],
            buckets=_DURATION_BUCKETS_S,
            registry=registry,
        )
        self.queue_attempts = create_counter(
            "queue_attempts",
            "Attempts to process a queue entry, by kind and outcome: done, continued, deferred, "
            "failed, expired or interrupted.",
            "kind",
            "outcome",
        )
        self.lessons = create_counter(
            "spam_lessons",
            "Spam lessons by verdict (spam or ham) and outcome: queued or not_queued, and later "
            "learned, already_learned, declined, too_large, unreadable or expired.",
            "verdict",
            "outcome",
        )
        self.queue_takeovers = create_counter(
            "queue_takeovers",
            "Attempts that were repeated because their claim had expired. Each may be a duplicate.",
            "kind",
        )
        self.queue_access_failures = create_counter(
            "queue_access_failures",
            "Attempts that were deferred because TLS with the SMTP relay or the login had failed, "
            "or the relay had blocked the account.",
            "kind",
        )
        self.submission_recipients = create_counter(
            "submission_recipients",
            "Changes to the status of a recipient of a submission, by outcome: relayed, "
            "delivered, deferred, delayed, failed, expired or complained.",
            "outcome",
        )
        self.queue_active = Gauge(
            "mailraft_gateway_queue_active",
            "Queue entries that this gateway is processing.",
            ["kind"],
            registry=registry,
        )
        self.queue_poll_failed = Gauge(
            "mailraft_gateway_queue_poll_failed",
            "1 while this gateway cannot list the due queue entries of every shard, and therefore "
            "does not retry all of them.",
            ["kind"],
            registry=registry,
        )
        self.queue_delay = Histogram(
            "mailraft_gateway_queue_delay_seconds",
            "Age of a queue entry at the end of each attempt.",
            ["kind"],
            buckets=_QUEUE_DELAY_BUCKETS_S,
            registry=registry,
        )

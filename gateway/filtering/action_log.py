"""Reports the executed Sieve actions in the log and in the metrics."""

from __future__ import annotations

import logging
from collections.abc import Callable

from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.filtering.plan import DeliveryPlan, ReceivedMessage

log = logging.getLogger(__name__)


class ActionLog:
    """Writes one log line for each action and each failure of a committed delivery."""

    def __init__(self, metrics: GatewayMetrics, log_name: Callable[[str], str]) -> None:
        self._metrics, self._log_name = metrics, log_name

    def record(
        self, account_id: str, message: ReceivedMessage, plan: DeliveryPlan, has_script: bool
    ) -> None:
        """Report a delivery. `has_script` is true if the account has an active script."""
        for each in plan.actions:
            self._metrics.sieve_actions.labels(each.action).inc()
        # A global script must not add a line for every message that it leaves alone.
        is_plain = not has_script and [each.action for each in plan.actions] == ["keep"]
        if not plan.failures and (is_plain or not log.isEnabledFor(logging.INFO)):
            return
        ids = {
            "account": self._log_name(account_id),
            "request_id": message.request_id.hex(),
            "queue_id": message.queue_id,
        }
        for failure in plan.failures:
            self._metrics.sieve_errors.inc()
            position = {"script": failure.script, "line": failure.line, "column": failure.column}
            log.warning("sieve error: %s", failure.message, extra=ids | position)
        for action, detail in plan.actions:
            log.info("sieve action", extra=ids | {"action": action, "detail": detail})

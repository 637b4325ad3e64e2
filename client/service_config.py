"""Derives the gRPC service configuration for plain stubs from the options of the API's methods."""

from __future__ import annotations

from typing import Any, NamedTuple

from mailraft.router.core.methods import METHODS, ApiMethod, Duration
from mailraft.wire import limits

# RESOURCE_EXHAUSTED is not retried: gRPC sees only the code, which OVERLOADED shares with permanent
# errors such as OVER_QUOTA. Mutations are safe to retry, because gRPC resends their request_id.
_RETRY_POLICY = {
    "maxAttempts": 5,  # gRPC allows no more.
    "initialBackoff": "0.5s",
    "maxBackoff": "4s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


class StubPolicy(NamedTuple):
    """How a gRPC channel treats the calls of one method. A timeout of 0 means none."""

    timeout_s: int
    is_retried: bool


def choose_policy(method: ApiMethod) -> StubPolicy:
    """Return the timeout and the retry rule of a method."""
    if method.client_streaming or method.server_streaming:
        # Only the caller knows from where an upload or a set of subscriptions must resume.
        return StubPolicy(0, is_retried=not method.client_streaming)
    is_short = method.duration is Duration.SHORT and not method.mutation
    timeout_ms = limits.DEADLINE_DEFAULT_MS if is_short else limits.DEADLINE_MAX_MS
    return StubPolicy(timeout_ms // 1000, is_retried=True)


def build_service_config() -> dict[str, Any]:
    """Return the service configuration, which gRPC expects as JSON in `grpc.service_config`."""
    configs: dict[StubPolicy, dict[str, Any]] = {}
    for method in METHODS.values():
        policy = choose_policy(method)
        config = configs.setdefault(policy, {})
        if policy.timeout_s:
            config["timeout"] = f"{policy.timeout_s}s"
        if policy.is_retried:
            config["retryPolicy"] = dict(_RETRY_POLICY)
        config.setdefault("name", []).append({"service": method.service, "method": method.name})
    return {
        "loadBalancingConfig": [{"round_robin": {}}],
        # Retries stop while more than about a tenth of the calls fail.
        "retryThrottling": {"maxTokens": 1000, "tokenRatio": 0.1},
        "methodConfig": list(configs.values()),
    }

"""The definition of a default read, on which nodes and routers must agree."""

from __future__ import annotations

from mailraft.v1 import cluster_pb2, common_pb2, error_pb2
from mailraft.wire import errors

_SESSION_DEFAULTS = (common_pb2.CONSISTENCY_UNSPECIFIED, common_pb2.CONSISTENCY_SESSION)


def is_default_read(options: common_pb2.ReadOptions, policy: cluster_pb2.LevelPolicy) -> bool:
    """Return whether a read gets SESSION from the cluster, and names no state and no replica."""
    return (
        not (options.consistency or options.min_state or options.require_replica)
        and policy.default_consistency in _SESSION_DEFAULTS
    )


def choose_fallback_error(
    absence: errors.NotFoundError, cause: errors.MailraftError
) -> errors.MailraftError:
    """Return the error of a default read that fell back after `cause`, and then found nothing.

    An error cannot be marked as stale, and callers take NOT_FOUND as final. A shard that is only
    slow still acknowledges writes that a follower lacks, so the caller gets the temporary error.
    """
    is_confirmed = isinstance(absence, errors.AccountNotFoundError)
    # A router that merely cannot connect sets `needed`, unlike a replica that reports an outage.
    is_unreachable = isinstance(cause.detail, error_pb2.QuorumUnavailable) and cause.detail.needed
    is_outage = isinstance(cause, errors.QuorumUnavailableError) and not is_unreachable
    return absence if is_confirmed or is_outage else cause

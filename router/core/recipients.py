"""The splitting of a delivery by shard, and the collection of the result of each recipient."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.v1 import delivery_pb2, error_pb2
from mailraft.wire import errors, limits

# A recipient result with one of these reasons is retried. Any other result is final.
RETRYABLE_REASONS = frozenset(
    {
        error_pb2.ERROR_REASON_NOT_LEADER,
        error_pb2.ERROR_REASON_NO_LEADER,
        error_pb2.ERROR_REASON_STALE_ROUTE,
        error_pb2.ERROR_REASON_SHUTTING_DOWN,
        error_pb2.ERROR_REASON_QUORUM_UNAVAILABLE,
        error_pb2.ERROR_REASON_DEADLINE_EXCEEDED,
        error_pb2.ERROR_REASON_COMMIT_UNKNOWN,
    }
)


class ShardDelivery:
    """The part of a delivery that goes to one shard.

    `pending` holds the indexes, within the delivery, of the recipients that have no final result
    yet.
    """

    def __init__(
        self,
        delivery: delivery_pb2.Delivery,
        shard: int,
        pending: list[int],
        results: list[delivery_pb2.RecipientResult],
    ) -> None:
        self.shard, self.pending = shard, pending
        self.idempotent = bool(delivery.request_id)
        self._delivery, self._results = delivery, results

    def get_next_account(self) -> str:
        """Return the first pending recipient, whose shard the next attempt goes to.

        After a split, a node serves the recipients whose shards it leads, and the rest are retried.
        """
        return self._delivery.recipients[self.pending[0]].account_id

    def build_request(self) -> delivery_pb2.Delivery:
        """Return the Delivery message for the recipients that are still pending."""
        recipients = self._delivery.recipients
        if len(self.pending) == len(recipients):
            return self._delivery
        request = delivery_pb2.Delivery()
        request.CopyFrom(self._delivery)
        del request.recipients[:]
        request.recipients.extend(recipients[index] for index in self.pending)
        return request

    def record_results(self, results: Sequence[delivery_pb2.RecipientResult]) -> None:
        """Store the final results of an attempt, and raise an error if any recipient must be
        retried.
        """
        if len(results) != len(self.pending):
            raise errors.InternalError(
                f"the server returned {len(results)} results for {len(self.pending)} recipients"
            )
        pending: list[int] = []
        worst: delivery_pb2.RecipientResult | None = None
        for index, result in zip(self.pending, results, strict=True):
            if result.reason not in RETRYABLE_REASONS:
                self._results[index] = result
                continue
            pending.append(index)
            # COMMIT_UNKNOWN takes precedence, because it determines the final error of the call.
            if worst is None or result.reason == error_pb2.ERROR_REASON_COMMIT_UNKNOWN:
                worst = result
        self.pending = pending
        if worst is not None:
            raise errors.by_reason(
                worst.reason,
                worst.message,
                code=worst.code,
                retry_after_ms=worst.retry_after_ms or None,
            )

    def record_failure(self, error: errors.MailraftError) -> None:
        """Set the result of every pending recipient to `error`."""
        for index in self.pending:
            self._results[index] = to_recipient_result(error)


def split_by_shard(
    delivery: delivery_pb2.Delivery, find_shard: Callable[[str], int]
) -> tuple[list[ShardDelivery], list[delivery_pb2.RecipientResult]]:
    """Split a delivery by shard, and return the parts and the result list that they fill in.

    The list has one result per recipient, in order. If the whole delivery is invalid, there are no
    parts and every result holds the error.
    """
    recipients = delivery.recipients
    results = [_NO_RESULT] * len(recipients)
    if len(recipients) == 1:  # This is the common case.
        return [
            ShardDelivery(delivery, find_shard(recipients[0].account_id), [0], results)
        ], results
    rejection = validate_recipients(delivery)
    if rejection is not None:
        return [], [to_recipient_result(rejection)] * len(recipients)
    by_shard: dict[int, list[int]] = {}
    for index, recipient in enumerate(recipients):
        by_shard.setdefault(find_shard(recipient.account_id), []).append(index)
    return [ShardDelivery(delivery, *each, results) for each in by_shard.items()], results


_NO_RESULT = delivery_pb2.RecipientResult()


def is_final_result(result: delivery_pb2.DeliveryResult) -> bool:
    """Return True if the result of a delivery to one recipient is final and needs no retry."""
    recipients = result.recipients
    return len(recipients) == 1 and recipients[0].reason not in RETRYABLE_REASONS


def to_recipient_result(error: errors.MailraftError) -> delivery_pb2.RecipientResult:
    """Convert an error to a RecipientResult."""
    return delivery_pb2.RecipientResult(
        code=error.code.value[0],
        reason=error.reason,
        message=error.format_message(),
        retry_after_ms=error.retry_after_ms or 0,
    )


def check_delivery_counts(request: delivery_pb2.DeliverMessagesRequest) -> None:
    """Raise BadFieldError if a request has no deliveries, or too many deliveries or recipients."""
    count = len(request.deliveries)
    if not 1 <= count <= limits.DELIVERIES_PER_CALL_MAX:
        problem = f"must have 1 to {limits.DELIVERIES_PER_CALL_MAX} entries, not {count}"
    elif (
        sum([len(each.recipients) for each in request.deliveries]) > limits.RECIPIENTS_PER_CALL_MAX
    ):
        problem = f"must have at most {limits.RECIPIENTS_PER_CALL_MAX} recipients in total"
    else:
        return
    raise errors.BadFieldError(fields={"deliveries": problem})


def validate_recipients(delivery: delivery_pb2.Delivery) -> errors.MailraftError | None:
    """Return an error if a delivery has too many recipients or a duplicate one, otherwise None.

    A node rejects such a delivery entirely, so splitting it by shard must not let parts of it
    succeed.
    """
    names = [each.account_id for each in delivery.recipients]
    if len(names) > limits.RECIPIENTS_PER_DELIVERY_MAX:
        problem = f"must have 1 to {limits.RECIPIENTS_PER_DELIVERY_MAX} entries"
    elif len(set(names)) != len(names):
        problem = "must not contain duplicates"
    else:
        return None
    return errors.BadFieldError(f"recipients: {problem}", fields={"recipients": problem})

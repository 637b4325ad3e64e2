"""A delivery on its way: its recipients by shard, and what became of each."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.v1 import delivery_pb2, error_pb2
from mailraft.wire import errors, limits

# What a recipient's result may say that is worth another try; the rest is its answer.
RETRIED = frozenset(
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


class Part:
    """The recipients of a delivery that live in one shard. `waiting`: those without an answer yet,
    by their place in the delivery.
    """

    def __init__(
        self,
        delivery: delivery_pb2.Delivery,
        shard: int,
        waiting: list[int],
        results: list[delivery_pb2.RecipientResult],
    ) -> None:
        self.shard, self.waiting = shard, waiting
        self.repeatable = bool(delivery.request_id)
        self._delivery, self._results = delivery, results

    def message(self) -> delivery_pb2.Delivery:
        """What is sent for those who wait."""
        recipients = self._delivery.recipients
        if len(self.waiting) == len(recipients):
            return self._delivery
        message = delivery_pb2.Delivery()
        message.CopyFrom(self._delivery)
        del message.recipients[:]
        message.recipients.extend(recipients[index] for index in self.waiting)
        return message

    def answered(self, results: Sequence[delivery_pb2.RecipientResult]) -> None:
        """Take the answers to `message`. Raises the error that matters most of those that are worth
        another try.
        """
        if len(results) != len(self.waiting):
            raise errors.InternalError(f"{len(results)} results for {len(self.waiting)} recipients")
        waiting: list[int] = []
        worst: delivery_pb2.RecipientResult | None = None
        for index, result in zip(self.waiting, results, strict=True):
            if result.reason not in RETRIED:
                self._results[index] = result
                continue
            waiting.append(index)
            # A fate that is not known decides what may be said in the end.
            if worst is None or result.reason == error_pb2.ERROR_REASON_COMMIT_UNKNOWN:
                worst = result
        self.waiting = waiting
        if worst is not None:
            raise errors.by_reason(
                worst.reason,
                worst.message,
                code=worst.code,
                retry_after_ms=worst.retry_after_ms or None,
            )

    def failed(self, error: errors.MailraftError) -> None:
        """Answer those who still wait with an error."""
        for index in self.waiting:
            self._results[index] = result_of(error)


def split(
    delivery: delivery_pb2.Delivery, shard_of: Callable[[str], int]
) -> tuple[list[Part], list[delivery_pb2.RecipientResult]]:
    """The parts of a delivery, none if it is refused as a whole; and the results that they fill in,
    one for each recipient in order.
    """
    recipients = delivery.recipients
    results = [_NO_RESULT] * len(recipients)
    if len(recipients) == 1:  # nearly all of them
        return [Part(delivery, shard_of(recipients[0].account_id), [0], results)], results
    refused = _refused(delivery)
    if refused is not None:
        return [], [result_of(refused)] * len(recipients)
    by_shard: dict[int, list[int]] = {}
    for index, recipient in enumerate(recipients):
        by_shard.setdefault(shard_of(recipient.account_id), []).append(index)
    return [Part(delivery, *each, results) for each in by_shard.items()], results


_NO_RESULT = delivery_pb2.RecipientResult()


def settles_one(result: delivery_pb2.DeliveryResult) -> bool:
    """Whether it is the last word on a delivery to one recipient."""
    recipients = result.recipients
    return len(recipients) == 1 and recipients[0].reason not in RETRIED


def result_of(error: errors.MailraftError) -> delivery_pb2.RecipientResult:
    """An error, as a recipient's result says it."""
    return delivery_pb2.RecipientResult(
        code=error.code.value[0],
        reason=error.reason,
        message=error.message,
        retry_after_ms=error.retry_after_ms or 0,
    )


def _refused(delivery: delivery_pb2.Delivery) -> errors.MailraftError | None:
    """Why no node may get its part: too many recipients, or one of them twice.

    Either refuses the whole delivery, as at a node; one that is split must not do more.
    """
    names = [each.account_id for each in delivery.recipients]
    if len(names) > limits.RECIPIENTS_PER_DELIVERY_MAX:
        what = f"1 to {limits.RECIPIENTS_PER_DELIVERY_MAX}"
    elif len(set(names)) != len(names):
        what = "without repetition"
    else:
        return None
    return errors.BadFieldError(f"recipients: {what}", fields={"recipients": what})

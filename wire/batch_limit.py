"""The rule by which nodes and routers keep a BatchService response within the RPC size limit."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.v1 import batch_pb2, error_pb2
from mailraft.wire import errors, limits

# An upper bound for the tag and the length that precede each result in the response.
_FRAMING_BYTES = 8
_REPLY_FULL = batch_pb2.BatchResult(error=errors.ReplyFullError().to_status())


def choose_replacements(
    sizes_bytes: Sequence[int], get_mutation_id: Callable[[int], bytes | None]
) -> dict[int, batch_pb2.BatchResult]:
    """Return the errors that must replace results, by index, so that a batch response fits.

    Results are replaced from the last to the first, starting with reads, which get REPLY_FULL. A
    mutation has already been applied, so it gets COMMIT_UNKNOWN, which makes the caller retry with
    the same request_id. `get_mutation_id` returns the request_id at an index, or None for a read.
    """
    replacements: dict[int, batch_pb2.BatchResult] = {}
    excess = sum(sizes_bytes) + _FRAMING_BYTES * len(sizes_bytes) - limits.RPC_MAX_BYTES
    for replace_reads in (True, False):
        for index in reversed(range(len(sizes_bytes))):
            if excess <= 0:
                return replacements
            request_id = get_mutation_id(index)
            if (request_id is None) is not replace_reads:
                continue
            replacement = _REPLY_FULL
            if request_id is not None:
                detail = error_pb2.CommitUnknown(request_id=request_id)
                error = errors.CommitUnknownError(limits.BATCH_FULL_MESSAGE, detail=detail)
                replacement = batch_pb2.BatchResult(error=error.to_status())
            if (saved := sizes_bytes[index] - replacement.ByteSize()) > 0:
                excess -= saved
                replacements[index] = replacement
    return replacements

"""The labels of submissions and the causes of their events, on which gateways and nodes agree."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from mailraft.v1 import change_pb2
from mailraft.wire import errors

# Each event repeats the labels, and the events of 1,000 recipients must fit into one response.
LABELS_MAX: Final = 16
LABELS_MAX_BYTES: Final = 1_024
CAUSES: Final = frozenset(
    number
    for name, number in change_pb2.ChangeCause.items()
    if name.startswith("CHANGE_CAUSE_SUBMISSION_")
)
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def check_labels(labels: Mapping[str, str], field: str) -> None:
    """Raise BadFieldError unless a submission may have these labels."""
    if len(labels) > LABELS_MAX:
        raise errors.BadFieldError(fields={field: f"must have at most {LABELS_MAX} entries"})
    text = "".join(key + value for key, value in labels.items())
    if len(text.encode()) > LABELS_MAX_BYTES:
        problem = f"must have at most {LABELS_MAX_BYTES} bytes in all keys and values together"
        raise errors.BadFieldError(fields={field: problem})
    if "" in labels:
        raise errors.BadFieldError(fields={field: "must not have an empty key"})
    if _CONTROL.search(text):
        raise errors.BadFieldError(fields={field: "must not contain control characters"})

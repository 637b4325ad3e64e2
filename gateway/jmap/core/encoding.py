"""Encodes the response to a method call in time slices."""

from __future__ import annotations

from typing import Any, Final

from mailraft.common.pacing import Pacer
from mailraft.gateway.jmap.core.request import Invocation
from mailraft.gateway.jmap.core.values import encode_json

_STEP_BYTES: Final = 16 * 1024  # Encoding this much takes less than a time slice.
_STEP_ITEMS_MAX: Final = 500
_SMALL_ITEMS_MAX: Final = 100


async def encode_response(response: Invocation, counted_bytes: int, pacer: Pacer) -> bytes:
    """Return the same JSON as `encode_json`, with pauses between the items of its arrays.

    `counted_bytes` is the size of those parts of the response that its method has measured.
    """
    arrays = [each for each in response.arguments.values() if isinstance(each, list)]
    if counted_bytes <= _STEP_BYTES and sum(map(len, arrays)) <= _SMALL_ITEMS_MAX:
        return encode_json(response)
    members = []
    for name, value in response.arguments.items():
        if isinstance(value, list):
            members.append(b"%b:[%b]" % (encode_json(name), await _encode_items(value, pacer)))
        else:
            members.append(b"%b:%b" % (encode_json(name), encode_json(value)))
    parts = (encode_json(response.name), b",".join(members), encode_json(response.call_id))
    return b"[%b,{%b},%b]" % parts


async def _encode_items(items: list[Any], pacer: Pacer) -> bytes:
    pieces = []
    start = 0
    count = 1  # An item can be an ID or a whole message, so each step is sized by the last one.
    while start < len(items):
        await pacer.checkpoint()
        piece = encode_json(items[start : start + count])[1:-1]
        pieces.append(piece)
        start += count
        count = min(max(count * _STEP_BYTES // len(piece), 1), _STEP_ITEMS_MAX)
    return b",".join(pieces)

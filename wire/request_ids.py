"""The validation of request ids, which nodes and routers share."""

from __future__ import annotations

from mailraft.wire import errors


def check_request_id(value: bytes) -> None:
    """Raise BAD_FIELD unless a request id is a UUIDv7 (RFC 9562 section 5.7).

    The state machine checks the id's timestamp against the shard's clock.
    """
    if len(value) == 16 and value[6] >> 4 == 7 and value[8] >> 6 == 2:
        return
    if not value:
        problem = "it is missing; generate one for each write, and send it again in a retry"
    elif len(value) != 16:
        problem = f"it has {len(value)} bytes; send the binary form of the UUID, not its text"
    else:
        problem = (
            "it has another version or variant; use 6 bytes of Unix time in milliseconds and 10 "
            "random bytes, with the version and variant bits of RFC 9562"
        )
    raise errors.BadFieldError(fields={"request_id": f"must be a 16-byte UUIDv7, but {problem}"})

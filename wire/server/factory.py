"""Chooses between the polled gRPC server and the server of grpc.aio."""

from __future__ import annotations

import logging

import grpc

from mailraft.wire.credentials import Options
from mailraft.wire.server.interceptor import Interceptor

log = logging.getLogger(__name__)

# The polled server uses private parts of grpcio, so the extra `router` pins this version.
TESTED_GRPCIO_VERSIONS = frozenset({"1.86.1"})

# This is the setting `polled_server`, which applies to the whole process.
is_polling_enabled = True


def create_server(options: Options, interceptor: Interceptor) -> grpc.aio.Server:
    """Create the polled server if it may be used, and that of grpc.aio otherwise."""
    reason = _find_fallback_reason()
    if reason:
        level = logging.WARNING if is_polling_enabled else logging.INFO
        log.log(level, "serving gRPC with grpc.aio, because %s", reason)
        return grpc.aio.server(options=options, interceptors=[interceptor])
    # Even the import could fail with an untested version.
    from mailraft.wire.server.polled import PolledServer  # noqa: PLC0415

    log.info("serving gRPC with the polled server")
    return PolledServer(options, interceptor)


def _find_fallback_reason() -> str:
    """Return why the polled server cannot be used, or "" if it can."""
    if not is_polling_enabled:
        return "polled_server is off"
    if grpc.__version__ not in TESTED_GRPCIO_VERSIONS:
        return f"the polled server has not been tested with grpcio {grpc.__version__}"
    return ""

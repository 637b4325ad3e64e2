"""DeletionLogService, through which an operator searches the deletion log of a node."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import grpc

from mailraft.internal.v1 import deletion_log_service_pb2 as pb
from mailraft.internal.v1 import deletion_log_service_pb2_grpc
from mailraft.node.audit.search import LIMIT_MAX, DeletionSearch
from mailraft.node.audit.writer import DeletionLogWriter
from mailraft.node.services import validate
from mailraft.wire import errors

SEARCH_MAX_S = 20.0
_TIME_MAX_MS = 253_402_300_799_999  # This is the end of the year 9999.


class DeletionLogService(deletion_log_service_pb2_grpc.DeletionLogServiceServicer):
    """Implements DeletionLogService of mailraft.internal.v1."""

    def __init__(self, writer: DeletionLogWriter) -> None:
        self._writer = writer
        # The thread holds this lock, so a disk that hangs cannot occupy a second one.
        self._search_lock = threading.Lock()

    async def ListDeletions(  # noqa: N802  # the name of the RPC
        self, request: pb.ListDeletionsRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> pb.ListDeletionsResponse:
        validate.check_account_id(request.account_id)
        if not 1 <= request.limit <= LIMIT_MAX:
            raise validate.bad_field_error("limit", f"must be from 1 to {LIMIT_MAX}")
        for name in ("since_ms", "until_ms"):
            if not 0 <= getattr(request, name) <= _TIME_MAX_MS:
                raise validate.bad_field_error(name, "must be a time from 1970 to 9999")
        return await asyncio.to_thread(self._search, request)

    def _search(self, request: pb.ListDeletionsRequest) -> pb.ListDeletionsResponse:
        if not self._search_lock.acquire(blocking=False):
            raise errors.OverloadedError("another search of the deletion log is running")
        try:
            return DeletionSearch(self._writer, request, time.monotonic() + SEARCH_MAX_S).run()
        finally:
            self._search_lock.release()

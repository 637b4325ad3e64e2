"""The RPCs that read documents, and the summary of documents in GetAccount."""

from __future__ import annotations

import asyncio

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine.errors import EngineError
from mailraft.node.mailstore.clock import jumps
from mailraft.node.mailstore.documents import validation
from mailraft.node.mailstore.queries import documents
from mailraft.node.services import convert, read_levels, stale_routes, validate
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import account_pb2
from mailraft.v1 import document_pb2 as pb
from mailraft.wire import limits, tokens
from mailraft.wire.slots import compute_slot

# A page ends after this many rows even if it is empty, because expired documents are skipped.
SCANNED_ROWS_MAX = 2_000
_SHARDS_PER_STEP = 64  # A check of many shards yields to other calls after this many.


async def GetDocuments(
    request: pb.GetDocumentsRequest, call: HandlerCall
) -> pb.GetDocumentsResponse:
    account_id, names = request.account_id, request.names[:]
    validate.check_account_id(account_id)
    validation.check_change_count(len(names), "names")
    for number, name in enumerate(names):
        validation.check_name(name, f"names[{number}]")
    snapshot = await read_levels.read_account(account_id, request.read_options, call)
    view, now_ms = snapshot.view, _get_time_ms(snapshot.view, call)
    response = pb.GetDocumentsResponse(state=snapshot.state, served=snapshot.served)
    response.time_ms = call.node.wall_ms()
    content_bytes = 0
    for number, name in enumerate(names):
        record = documents.find_document(view, account_id, name, now_ms)
        if record is None:
            continue
        content_bytes += record.size_bytes
        if content_bytes > limits.DOCUMENTS_PER_CALL_MAX_BYTES:
            response.remaining_names.extend(names[number:])
            break
        document = response.documents.add(content=documents.read_content(view, account_id, name))
        _fill_document(document, name, record, snapshot.account)
    return response


async def ListDocuments(
    request: pb.ListDocumentsRequest, call: HandlerCall
) -> pb.ListDocumentsResponse:
    account_id = request.account_id
    validate.check_account_id(account_id)
    validate.check_size(request.prefix, "prefix", limits.DOCUMENT_NAME_MAX_BYTES, minimum=0)
    scope = ("ListDocuments", account_id, request.prefix)
    after = tokens.decode_page_token(request.page_token, scope) if request.page_token else b""
    snapshot = await read_levels.read_account(account_id, request.read_options, call)
    view, now_ms = snapshot.view, _get_time_ms(snapshot.view, call)
    response = pb.ListDocumentsResponse(state=snapshot.state, served=snapshot.served)
    page = _DocumentPage(request.page_size, with_content=request.with_content)
    for name, record in documents.scan_names(view, account_id, now_ms, request.prefix, after):
        if not page.take(name, record):
            response.next_page_token = tokens.encode_page_token(scope, after)
            break
        after = name.encode()
        if record is not None:
            document = response.documents.add()
            _fill_document(document, name, record, snapshot.account)
            if request.with_content:
                document.content = documents.read_content(view, account_id, name)
    return response


async def ListDueDocuments(
    request: pb.ListDueDocumentsRequest, call: HandlerCall
) -> pb.ListDueDocumentsResponse:
    collections = _validate_due_request(request)
    scope: tuple[str | int, ...] = ("ListDueDocuments", request.shard, *collections)
    after = tokens.decode_page_token(request.page_token, scope) if request.page_token else b""
    level = read_levels.resolve_read_level(request.read_options, call)
    replica = read_levels.find_shard_replica(
        request.shard, request.read_options.require_replica, call
    )
    point = await read_levels.wait_for_level(replica, level, call)
    view, now_ms = point.view, _get_time_ms(point.view, call)
    response = pb.ListDueDocumentsResponse(served=read_levels.make_served(replica, point, call))
    page = _DocumentPage(request.page_size, with_content=request.with_content)
    due_by_ms = request.due_by_time_ms or now_ms
    slots = stale_routes.read_listed_slots(replica, call)
    for position, found in documents.scan_due(view, collections, due_by_ms, now_ms, after):
        entry = found if found and compute_slot(found.account_id) in slots else None
        if not (page.take("", None) if entry is None else page.take(entry.name, entry.record)):
            response.next_page_token = tokens.encode_page_token(scope, after)
            break
        after = position
        if entry is not None:
            account = entry.account
            due = response.documents.add(
                account_id=entry.account_id,
                incarnation=tokens.encode_incarnation(
                    account.restore_epoch, account.creation_index
                ),
            )
            _fill_document(due.document, entry.name, entry.record, account)
            if request.with_content:
                due.document.content = documents.read_content(view, entry.account_id, entry.name)
    if request.check_led_shards:
        await _check_led_shards(response, collections, due_by_ms, call)
    return response


async def _check_led_shards(
    response: pb.ListDueDocumentsResponse, collections: list[str], due_by_ms: int, call: HandlerCall
) -> None:
    led = [each for each in call.node.replicas() if each.leadership.leading]
    for count, replica in enumerate(led, 1):
        if count % _SHARDS_PER_STEP == 0:
            await asyncio.sleep(0)
        if replica.stopped:
            continue
        response.checked_shards.append(replica.group)
        try:
            is_due = documents.may_have_due(replica.view, collections, due_by_ms)
        except EngineError:
            is_due = True  # The damage of one shard must fail only the listing of that shard.
        if is_due:
            response.due_shards.append(replica.group)


def read_summary_etag(view: View, account_id: str, record: record_pb2.AccountRecord) -> str:
    """Return the value of Account.documents_etag."""
    summary = documents.read_summary(view, account_id)
    return "" if summary is None else _make_etag(record, summary.modseq)


def add_summary(account: account_pb2.Account, view: View, record: record_pb2.AccountRecord) -> None:
    """Set the fields of an account that summarize its documents."""
    summary = documents.read_summary(view, account.account_id)
    if summary is None:
        return
    account.documents_etag = _make_etag(record, summary.modseq)
    for totals in summary.collections:
        account.documents += totals.documents
        collection = account.document_collections[totals.name]
        collection.documents, collection.size_bytes = totals.documents, totals.size_bytes
        collection.etag = _make_etag(record, totals.modseq)


class _DocumentPage:
    """Bounds one page of a listing by its documents, its bytes and the rows that it examines."""

    # This exceeds the size of an account id and of all other fields that accompany a document.
    _OVERHEAD_BYTES = 512

    def __init__(self, page_size: int, *, with_content: bool) -> None:
        self._documents_left = validate.resolve_page_size(page_size)
        self._bytes_left = limits.DOCUMENTS_PER_CALL_MAX_BYTES
        self._rows_left = SCANNED_ROWS_MAX
        self._with_content = with_content

    def take(self, name: str, record: record_pb2.DocumentRecord | None) -> bool:
        """Count a row and return whether it fits. A row without a record is not listed."""
        self._rows_left -= 1
        if record is not None:
            self._documents_left -= 1
            self._bytes_left -= self._OVERHEAD_BYTES + len(name.encode())
            self._bytes_left -= record.size_bytes if self._with_content else 0
        return min(self._rows_left, self._documents_left, self._bytes_left) >= 0


def _validate_due_request(request: pb.ListDueDocumentsRequest) -> list[str]:
    """Validate a ListDueDocuments request, and return its distinct collections in order."""
    if request.read_options.min_state:
        raise validate.bad_field_error(
            "read_options.min_state",
            "must be empty because a state token applies to a single account",
        )
    if not 1 <= len(request.collections) <= limits.COLLECTIONS_PER_ACCOUNT_MAX:
        raise validate.bad_field_error(
            "collections", f"must contain 1 to {limits.COLLECTIONS_PER_ACCOUNT_MAX} names"
        )
    for number, collection in enumerate(request.collections):
        validation.check_collection(collection, f"collections[{number}]")
    validation.check_time(request.due_by_time_ms, "due_by_time_ms")
    return sorted(set(request.collections))


def _get_time_ms(view: View, call: HandlerCall) -> int:
    """Return the time at which a read evaluates expiry.

    The shard's clock stands still between writes, so the node's clock is needed. The shard's clock
    is a lower bound, so that a read never returns a document that a write treated as expired.
    """
    return max(call.node.wall_ms(), jumps.read_clock_ms(view))


def _fill_document(
    document: pb.Document,
    name: str,
    record: record_pb2.DocumentRecord,
    account: record_pb2.AccountRecord,
) -> None:
    document.name, document.etag = name, _make_etag(account, record.modseq)
    document.size_bytes, document.modified_time_ms = record.size_bytes, record.modified_ms
    document.expire_time_ms, document.due_time_ms = record.expire_ms, record.due_ms


def _make_etag(account: record_pb2.AccountRecord, modseq: int) -> str:
    return convert.make_etag(account.restore_epoch, account.creation_index, modseq)

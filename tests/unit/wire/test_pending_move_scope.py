"""A limited certificate cannot make a gateway act for another account."""

from __future__ import annotations

import pytest

from mailraft.v1.batch_pb2 import ExecuteRequest
from mailraft.v1.delivery_pb2 import AppendMessagesRequest
from mailraft.v1.document_pb2 import WriteDocumentsRequest
from mailraft.wire import errors
from mailraft.wire.server.account_scope import ALL, AccountScope, filter_request

TEAM = AccountScope(("team",))


@pytest.mark.parametrize(
    ("kind", "field"),
    [(WriteDocumentsRequest, "changes"), (AppendMessagesRequest, "document_changes")],
)
def test_only_an_unlimited_caller_records_a_move(kind, field):
    """The entry is refused in a call of its own and in a batch, and other documents are not."""
    move, other = (
        kind(account_id="team", **{field: [{"name": name}]}) for name in ("queue/move/1", "a/b")
    )
    assert filter_request("", move, ALL).request is move
    assert filter_request("", other, TEAM).request is other
    with pytest.raises(errors.AccountNotAllowedError, match="affect other accounts"):
        filter_request("", move, TEAM)
    if kind is AppendMessagesRequest:  # A batch cannot contain WriteDocuments.
        batch = ExecuteRequest(items=[{"append_messages": move}])
        assert filter_request("", batch, TEAM).denied_count == 1


def test_outgoing_mail_is_marked_in_a_batch():
    """The mark is also added to the documents that accompany an append."""
    change = {"name": "queue/smtp/1", "put": {"content": b'{"attributes": {}}'}}
    append = AppendMessagesRequest(account_id="team", document_changes=[change])
    [item] = filter_request(
        "", ExecuteRequest(items=[{"append_messages": append}]), TEAM
    ).request.items
    [marked] = item.append_messages.document_changes
    assert marked.put.content == b'{"attributes":{"restricted":"yes"}}'


@pytest.mark.parametrize(
    "change",
    [
        {"name": "queue/smtp/1", "put": {"content": b"[]"}},
        {"name": "queue/smtp/1/0", "put": {"due_time_ms": 1}},
        {"name": "queue/smtp/1/0", "update": {"due_time_ms": 1}},
    ],
)
def test_an_entry_that_cannot_be_marked_is_refused(change):
    """No document of a limited caller becomes due without the mark."""
    with pytest.raises(errors.AccountNotAllowedError):
        filter_request("", WriteDocumentsRequest(account_id="team", changes=[change]), TEAM)

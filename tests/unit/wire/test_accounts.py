"""Tests of account patterns in certificates, and of filtering requests by them."""

from __future__ import annotations

import pytest

from mailraft.v1 import account_pb2, batch_pb2, cluster_pb2, delivery_pb2, document_pb2
from mailraft.wire import errors
from mailraft.wire.server import account_scope
from mailraft.wire.server.account_scope import AccountScope


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("ada", ["ada"], ["", "Ada", "adam", "bada"]),
        ("team-*", ["team-", "team-a", "team-*"], ["team", "a-team-b", "Team-a"]),
        ("*@a.example", ["x@a.example", "@a.example"], ["a.example", "x@a.example.org"]),
        ("a*a", ["aa", "aba"], ["a", "ab", "ba"]),
        ("*", ["", "anybody"], []),
        ("[a-z]?", ["[a-z]?"], ["ab", "b"]),
        ("jürgen/*", ["jürgen/1"], ["jurgen/1"]),
    ],
)
def test_star_matches_any_text(pattern: str, matching: list[str], others: list[str]) -> None:
    """In an account pattern only `*` is special, and every pattern survives encoding as a URI."""
    scope = account_scope.from_uris([account_scope.to_uri(pattern), "spiffe://other/of/nobody"])
    assert scope == AccountScope((pattern,))
    assert [each for each in matching if each not in scope] == []
    assert [each for each in others if each in scope] == []


def test_no_patterns_allow_all_accounts() -> None:
    """A certificate without account patterns allows all accounts, even if it has other URIs."""
    unrestricted = account_scope.from_uris(["https://example.org/x"])
    assert not unrestricted.is_limited
    assert "anybody" in unrestricted


@pytest.mark.parametrize("uri", ["", "a*b*", "%ff", "x" * 256, "*" * 2])
def test_invalid_pattern_is_rejected(uri: str) -> None:
    """An invalid account pattern raises an error instead of allowing all accounts."""
    with pytest.raises(ValueError, match=r"."):
        account_scope.from_uris([account_scope.URI_PREFIX + uri])


def test_request_without_account_must_be_account_independent() -> None:
    """A limited certificate may fetch the cluster map, but may not list all due documents."""
    scope = AccountScope(("a",))
    request = cluster_pb2.GetClusterMapRequest()
    path = "/mailraft.v1.ClusterService/GetClusterMap"
    assert account_scope.filter_request(path, request, scope).request is request
    with pytest.raises(errors.AccountNotAllowedError):
        account_scope.filter_request(
            "/mailraft.v1.DocumentService/ListDueDocuments",
            document_pb2.ListDueDocumentsRequest(),
            scope,
        )


def test_forbidden_batch_items_are_removed() -> None:
    """A batched delivery with a forbidden recipient is denied, and the original request is
    unchanged.
    """
    scope = AccountScope(("a*",))
    recipients = [delivery_pb2.Recipient(account_id=each) for each in ("a1", "b1")]
    deliver = delivery_pb2.DeliverMessagesRequest(
        deliveries=[delivery_pb2.Delivery(recipients=recipients)]
    )
    request = batch_pb2.ExecuteRequest(
        items=[
            batch_pb2.BatchItem(deliver_messages=deliver),
            batch_pb2.BatchItem(get_account=account_pb2.GetAccountRequest(account_id="a1")),
            batch_pb2.BatchItem(),
        ]
    )
    before = request.SerializeToString()
    filtered = account_scope.filter_request("", request, scope)
    assert filtered.denied_count == 1
    assert list(filtered.request.items) == list(request.items)[1:]
    response = batch_pb2.ExecuteResponse(results=[batch_pb2.BatchResult(), batch_pb2.BatchResult()])
    codes = [each.error.code for each in filtered.merge_denials(response).results]
    assert codes == [errors.AccountNotAllowedError.code.value[0], 0, 0]
    assert request.SerializeToString() == before

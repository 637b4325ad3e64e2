"""Tests of account patterns in certificates, and of filtering requests by them."""

from __future__ import annotations

import pytest

from mailraft.v1 import account_pb2, batch_pb2, cluster_pb2, delivery_pb2
from mailraft.wire import errors
from mailraft.wire.server import accounts
from mailraft.wire.server.accounts import Accounts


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
    limited = accounts.of_uris([accounts.uri_of(pattern), "spiffe://other/of/nobody"])
    assert limited == Accounts((pattern,))
    assert [each for each in matching if each not in limited] == []
    assert [each for each in others if each in limited] == []


def test_no_patterns_allow_all_accounts() -> None:
    """A certificate without account patterns allows all accounts, even if it has other URIs."""
    everybody = accounts.of_uris(["https://example.org/x"])
    assert not everybody.limited
    assert "anybody" in everybody


@pytest.mark.parametrize("uri", ["", "a*b*", "%ff", "x" * 256, "*" * 2])
def test_invalid_pattern_is_rejected(uri: str) -> None:
    """An invalid account pattern raises an error instead of allowing all accounts."""
    with pytest.raises(ValueError, match=r"."):
        accounts.of_uris([accounts.URI_PREFIX + uri])


def test_request_without_account_must_be_account_independent() -> None:
    """A limited certificate may fetch the cluster map, but may not list all accounts."""
    limited = Accounts(("a",))
    asked = cluster_pb2.GetClusterMapRequest()
    path = "/mailraft.v1.ClusterService/GetClusterMap"
    assert accounts.narrowed(path, asked, limited).request is asked
    with pytest.raises(errors.AccountNotAllowedError):
        accounts.narrowed(
            "/mailraft.v1.AccountService/ListAccounts",
            account_pb2.ListAccountsRequest(),
            limited,
        )


def test_forbidden_batch_items_are_removed() -> None:
    """A batched delivery with a forbidden recipient is denied, and the original request is
    unchanged.
    """
    limited = Accounts(("a*",))
    two = [delivery_pb2.Recipient(account_id=each) for each in ("a1", "b1")]
    deliver = delivery_pb2.DeliverMessagesRequest(
        deliveries=[delivery_pb2.Delivery(recipients=two)]
    )
    request = batch_pb2.ExecuteRequest(
        items=[
            batch_pb2.BatchItem(deliver_messages=deliver),
            batch_pb2.BatchItem(get_account=account_pb2.GetAccountRequest(account_id="a1")),
            batch_pb2.BatchItem(),
        ]
    )
    before = request.SerializeToString()
    left = accounts.narrowed("", request, limited)
    assert left.refused == 1
    assert list(left.request.items) == list(request.items)[1:]
    answer = batch_pb2.ExecuteResponse(results=[batch_pb2.BatchResult(), batch_pb2.BatchResult()])
    codes = [each.error.code for each in left.restored(answer).results]
    assert codes == [errors.AccountNotAllowedError.code.value[0], 0, 0]
    assert request.SerializeToString() == before

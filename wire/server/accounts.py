"""Restricts a caller to the accounts that match the patterns in its certificate.

A pattern is an account ID with at most one `*`, which matches any text, including none. Patterns
are stored as URIs in the certificate's subject alternative names, such as
`mailraft:accounts/team-*`. A certificate without patterns allows all accounts. This module performs
no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import quote, unquote_to_bytes

from mailraft.v1 import batch_pb2, delivery_pb2
from mailraft.wire import errors, limits, method_policies

URI_PREFIX = "mailraft:accounts/"
PATTERNS_MAX = 64
# A certificate that is limited to certain accounts may call these RPCs, which name no account.
_ACCOUNT_INDEPENDENT_PATHS = frozenset(
    path
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items()
    if method.policy.account_independent
)

Item = TypeVar("Item")


@dataclass(frozen=True, slots=True)
class Accounts:
    """The set of accounts that match one of the patterns, or all accounts if there are none."""

    patterns: tuple[str, ...] = ()

    @property
    def limited(self) -> bool:
        return bool(self.patterns)

    def __contains__(self, account_id: str) -> bool:
        return not self.patterns or any(_matches(each, account_id) for each in self.patterns)

    def check(self, account_id: str) -> None:
        """Raise AccountNotAllowedError if an account is not in this scope.

        The error omits its ID.
        """
        if account_id not in self:
            raise errors.AccountNotAllowedError(
                "the certificate does not allow access to this account"
            )


ALL = Accounts()


def _matches(pattern: str, account_id: str) -> bool:
    head, star, tail = pattern.partition("*")
    if not star:
        return account_id == pattern
    long_enough = len(account_id) >= len(head) + len(tail)
    return long_enough and account_id.startswith(head) and account_id.endswith(tail)


def checked(pattern: str) -> str:
    """Return an account pattern unchanged, or raise ValueError if it is invalid."""
    if not 1 <= len(pattern.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
        raise ValueError(f"an account pattern must have 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes")
    if pattern.count("*") > 1:
        raise ValueError(f"the account pattern {pattern!r} has more than one *")
    return pattern


def uri_of(pattern: str) -> str:
    """Encode an account pattern as a URI for a certificate. Raise ValueError if it is invalid."""
    return URI_PREFIX + quote(checked(pattern), safe="*@")


def of_uris(uris: Iterable[str]) -> Accounts:
    """Return the account scope that a certificate's URIs define.

    Other URIs are ignored.

    Raises ValueError for an invalid mailraft URI, because ignoring it could allow all accounts.
    """
    found = [uri.removeprefix(URI_PREFIX) for uri in uris if uri.startswith(URI_PREFIX)]
    if len(found) > PATTERNS_MAX:
        raise ValueError(f"the certificate has more than {PATTERNS_MAX} account patterns")
    return Accounts(tuple(checked(unquote_to_bytes(each).decode()) for each in found))


# ---- Filtering of requests -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Narrowed:
    """A request from which the items for forbidden accounts have been removed.

    `merge_denials` takes the handler's response and inserts an error for each removed item. If no
    item remains, `request` is None and `merge_denials(None)` builds the entire response.
    """

    request: Any
    refused: int  # This is the number of removed items.
    restored: Callable[[Any], Any]


def narrowed(method: str, request: Any, accounts: Accounts) -> Narrowed:
    """Remove the parts of a request that concern accounts outside the caller's scope.

    In deliveries and batches, which may combine unrelated calls, only the forbidden items are
    denied. Any other request for a forbidden account raises AccountNotAllowedError.
    """
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return _narrowed_deliveries(request, accounts)
    if isinstance(request, batch_pb2.ExecuteRequest):
        return _narrowed_items(request, accounts)
    _check(method, request, accounts)
    return Narrowed(request, 0, _same)


def _same(response: Any) -> Any:
    return response


def _check(method: str, request: Any, accounts: Accounts) -> None:
    account_id = getattr(request, "account_id", None)
    if account_id is not None:
        accounts.check(account_id)
    elif method not in _ACCOUNT_INDEPENDENT_PATHS and not method.startswith("/grpc."):
        raise errors.AccountNotAllowedError(
            f"{method} covers all accounts, but the certificate is limited"
        )


def _narrowed_deliveries(
    request: delivery_pb2.DeliverMessagesRequest, accounts: Accounts
) -> Narrowed:
    allowed = [
        [each.account_id in accounts for each in delivery.recipients]
        for delivery in request.deliveries
    ]
    refused = sum(not one for each in allowed for one in each)
    if not refused:
        return Narrowed(request, 0, _same)
    left = delivery_pb2.DeliverMessagesRequest()
    left.CopyFrom(request)
    for number in reversed(range(len(allowed))):
        if not any(allowed[number]) and allowed[number]:
            del left.deliveries[number]
        elif not all(allowed[number]):
            del left.deliveries[number].recipients[:]
            left.deliveries[number].recipients.extend(
                _only(request.deliveries[number].recipients, allowed[number])
            )

    def restored(response: Any) -> delivery_pb2.DeliverMessagesResponse:
        answers = iter(response.results if response is not None else ())
        whole = delivery_pb2.DeliverMessagesResponse()
        if response is not None:
            whole.CopyFrom(response)
            del whole.results[:]
        for each in allowed:
            result = whole.results.add()
            if any(each) or not each:
                result.CopyFrom(next(answers))
            answered = list(result.recipients)
            del result.recipients[:]
            _fill(result, each, iter(answered))
        return whole

    return Narrowed(left if left.deliveries else None, refused, restored)


def _fill(
    result: delivery_pb2.DeliveryResult,
    allowed: Sequence[bool],
    answers: Iterator[delivery_pb2.RecipientResult],
) -> None:
    error = errors.AccountNotAllowedError("the certificate does not allow access to this account")
    for one in allowed:
        if one:
            result.recipients.append(next(answers))
        else:
            result.recipients.add(
                code=error.code.value[0], reason=error.reason, message=error.message
            )


def _narrowed_items(request: batch_pb2.ExecuteRequest, accounts: Accounts) -> Narrowed:
    allowed = [_allowed(item, accounts) for item in request.items]
    refused = allowed.count(False)
    if not refused:
        return Narrowed(request, 0, _same)
    left = batch_pb2.ExecuteRequest()
    left.CopyFrom(request)
    del left.items[:]
    left.items.extend(_only(request.items, allowed))
    error = errors.AccountNotAllowedError("the certificate does not allow access to this account")

    def restored(response: Any) -> batch_pb2.ExecuteResponse:
        answered = batch_pb2.ExecuteResponse()
        if response is not None:
            # The response may be pre-serialized.
            answered.MergeFromString(response.SerializeToString())
        answers = iter(answered.results)
        whole = batch_pb2.ExecuteResponse()
        for one in allowed:
            if one:
                whole.results.append(next(answers))
            else:
                whole.results.add(error=error.to_status())
        return whole

    return Narrowed(left if left.items else None, refused, restored)


def _allowed(item: batch_pb2.BatchItem, accounts: Accounts) -> bool:
    field = item.WhichOneof("request")
    if field is None:
        return True  # The handler reports the empty item as an error.
    inner = getattr(item, field)
    if isinstance(inner, delivery_pb2.DeliverMessagesRequest):
        return all(
            each.account_id in accounts
            for delivery in inner.deliveries
            for each in delivery.recipients
        )
    try:
        _check("", inner, accounts)
    except errors.AccountNotAllowedError:
        return False
    return True


def _only(items: Iterable[Item], allowed: Sequence[bool]) -> list[Item]:
    return [item for item, one in zip(items, allowed, strict=True) if one]

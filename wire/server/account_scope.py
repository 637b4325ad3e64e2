"""Restricts a caller to the accounts that match the patterns in its certificate.

A pattern is an account ID with at most one `*`, which matches any text, including none. Patterns
are stored as URIs in the certificate's subject alternative names, such as
`mailraft:accounts/team-*`. A certificate without patterns allows all accounts. This module performs
no I/O. With a single `*`, matching takes only two comparisons.

The first server that receives a call checks the patterns, and a node behind a router does not check
them again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import quote, unquote_to_bytes

from mailraft.v1 import batch_pb2, delivery_pb2, document_pb2, login_pb2
from mailraft.wire import errors, limits, method_policies, principals, queued_mail, rights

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
class AccountScope:
    """The set of accounts that match one of the patterns, or all accounts if there are none."""

    patterns: tuple[str, ...] = ()

    @property
    def is_limited(self) -> bool:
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

    def check_request(self, request: Any) -> None:
        """Raise AccountNotAllowedError unless the account and the principal are in this scope.

        The caller vouches for its principal, so a principal must never widen the scope.
        """
        self.check(request.account_id)
        if (principal := principals.find_principal(request)) is not None:
            self.check(principal.account_id)


ALL = AccountScope()


def _matches(pattern: str, account_id: str) -> bool:
    head, star, tail = pattern.partition("*")
    if not star:
        return account_id == pattern
    long_enough = len(account_id) >= len(head) + len(tail)
    return long_enough and account_id.startswith(head) and account_id.endswith(tail)


def validate_pattern(pattern: str) -> str:
    """Return an account pattern unchanged, or raise ValueError if it is invalid."""
    if not 1 <= len(pattern.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
        raise ValueError(f"an account pattern must have 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes")
    if pattern.count("*") > 1:
        raise ValueError(f"the account pattern {pattern!r} has more than one *")
    return pattern


def to_uri(pattern: str) -> str:
    """Encode an account pattern as a URI for a certificate. Raise ValueError if it is invalid."""
    return URI_PREFIX + quote(validate_pattern(pattern), safe="*@")


def from_uris(uris: Iterable[str]) -> AccountScope:
    """Return the account scope that a certificate's URIs define.

    Other URIs are ignored.

    Raises ValueError for an invalid mailraft URI, because ignoring it could allow all accounts.
    """
    patterns = [uri.removeprefix(URI_PREFIX) for uri in uris if uri.startswith(URI_PREFIX)]
    if len(patterns) > PATTERNS_MAX:
        raise ValueError(f"the certificate has more than {PATTERNS_MAX} account patterns")
    return AccountScope(
        tuple(validate_pattern(unquote_to_bytes(each).decode()) for each in patterns)
    )


# ---- Filtering of requests -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FilteredRequest:
    """A request from which the items for forbidden accounts have been removed.

    `merge_denials` takes the handler's response and inserts an error for each removed item. If no
    item remains, `request` is None and `merge_denials(None)` builds the entire response.
    """

    request: Any
    denied_count: int  # This is the number of removed items.
    merge_denials: Callable[[Any], Any]


def filter_request(method: str, request: Any, accounts: AccountScope) -> FilteredRequest:
    """Remove the parts of a request that concern accounts outside the caller's scope.

    In deliveries and batches, which may combine unrelated calls, only the forbidden items are
    denied. Any other request for a forbidden account raises AccountNotAllowedError.
    """
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return _filter_deliveries(request, accounts)
    if isinstance(request, batch_pb2.ExecuteRequest):
        return _filter_batch_items(request, accounts)
    _check(method, request, accounts)
    return FilteredRequest(request, 0, _identity)


def _identity(response: Any) -> Any:
    return response


def _check(method: str, request: Any, accounts: AccountScope) -> None:
    account_id = getattr(request, "account_id", None)
    # The spellings of a name are the names of other accounts.
    if account_id is not None and not isinstance(request, login_pb2.LookUpNameRequest):
        accounts.check_request(request)
        if accounts.is_limited:
            _restrict_queue_entries(request)
    elif method not in _ACCOUNT_INDEPENDENT_PATHS and not method.startswith("/grpc."):
        raise errors.AccountNotAllowedError(
            f"{method} covers all accounts, but the certificate is limited to some accounts"
        )


def _restrict_queue_entries(request: Any) -> None:
    """Refuse or mark the queue entries through which a gateway could act for another account."""
    is_write = isinstance(request, document_pb2.WriteDocumentsRequest)
    changes = request.changes if is_write else getattr(request, "document_changes", ())
    if any(each.name.startswith(rights.MOVE_PREFIX) for each in changes):
        raise errors.AccountNotAllowedError(
            f"the documents in {rights.MOVE_PREFIX} affect other accounts, but the certificate is "
            "limited to some accounts"
        )
    for each in changes:
        queued_mail.mark_restricted(each)


def _filter_deliveries(
    request: delivery_pb2.DeliverMessagesRequest, accounts: AccountScope
) -> FilteredRequest:
    allowed = [
        [each.account_id in accounts for each in delivery.recipients]
        for delivery in request.deliveries
    ]
    denied_count = sum(not is_allowed for each in allowed for is_allowed in each)
    if not denied_count:
        return FilteredRequest(request, 0, _identity)
    filtered = delivery_pb2.DeliverMessagesRequest()
    filtered.CopyFrom(request)
    for number in reversed(range(len(allowed))):
        if not any(allowed[number]) and allowed[number]:
            del filtered.deliveries[number]
        elif not all(allowed[number]):
            del filtered.deliveries[number].recipients[:]
            filtered.deliveries[number].recipients.extend(
                _select_allowed(request.deliveries[number].recipients, allowed[number])
            )

    def merge_denials(response: Any) -> delivery_pb2.DeliverMessagesResponse:
        results = iter(response.results if response is not None else ())
        merged = delivery_pb2.DeliverMessagesResponse()
        if response is not None:
            merged.CopyFrom(response)
            del merged.results[:]
        for each in allowed:
            result = merged.results.add()
            if any(each) or not each:
                result.CopyFrom(next(results))
            recipient_results = list(result.recipients)
            del result.recipients[:]
            _merge_recipient_results(result, each, iter(recipient_results))
        return merged

    return FilteredRequest(filtered if filtered.deliveries else None, denied_count, merge_denials)


def _merge_recipient_results(
    result: delivery_pb2.DeliveryResult,
    allowed: Sequence[bool],
    results: Iterator[delivery_pb2.RecipientResult],
) -> None:
    error = errors.AccountNotAllowedError("the certificate does not allow access to this account")
    for is_allowed in allowed:
        if is_allowed:
            result.recipients.append(next(results))
        else:
            result.recipients.add(
                code=error.code.value[0], reason=error.reason, message=error.message
            )


def _filter_batch_items(
    request: batch_pb2.ExecuteRequest, accounts: AccountScope
) -> FilteredRequest:
    allowed = [_is_item_allowed(item, accounts) for item in request.items]
    denied_count = allowed.count(False)
    if not denied_count:
        return FilteredRequest(request, 0, _identity)
    filtered = batch_pb2.ExecuteRequest()
    filtered.CopyFrom(request)
    del filtered.items[:]
    filtered.items.extend(_select_allowed(request.items, allowed))
    error = errors.AccountNotAllowedError("the certificate does not allow access to this account")

    def merge_denials(response: Any) -> batch_pb2.ExecuteResponse:
        parsed = batch_pb2.ExecuteResponse()
        if response is not None:
            # The response may be pre-serialized.
            parsed.MergeFromString(response.SerializeToString())
        results = iter(parsed.results)
        merged = batch_pb2.ExecuteResponse()
        for is_allowed in allowed:
            if is_allowed:
                merged.results.append(next(results))
            else:
                merged.results.add(error=error.to_status())
        return merged

    return FilteredRequest(filtered if filtered.items else None, denied_count, merge_denials)


def _is_item_allowed(item: batch_pb2.BatchItem, accounts: AccountScope) -> bool:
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


def _select_allowed(items: Iterable[Item], allowed: Sequence[bool]) -> list[Item]:
    return [item for item, is_allowed in zip(items, allowed, strict=True) if is_allowed]

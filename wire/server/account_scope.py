"""Restricts a caller to the accounts that match the domains and patterns in its certificate.

A pattern is an account ID with at most one `*`, which matches any text, including none. Patterns
are stored as URIs in the certificate's subject alternative names, such as
`mailraft:accounts/team-*`. A domain matches in any letter case and in both of its encodings, and
excludes its subdomains. A certificate without patterns and domains allows all accounts. This module
performs no I/O. With a single `*`, matching takes only two comparisons.

The first server that receives a call checks the accounts that it names, and a node behind a router
does not check them again. Only a call whose handler needs the scope is forwarded together with it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from mailraft.v1 import batch_pb2, delivery_pb2, login_pb2, rights_pb2
from mailraft.wire import (
    documents,
    errors,
    limits,
    method_policies,
    name_search,
    principals,
    queued_mail,
    share_pointers,
)
from mailraft.wire.addresses import DOMAIN_MAX_LENGTH, ascii_domain
from mailraft.wire.data_kinds import ScopedWrite
from mailraft.wire.server import permissions
from mailraft.wire.server.permissions import Permissions

URI_PREFIX = "mailraft:accounts/"
PATTERNS_MAX = 64
DOMAINS_MAX = 64
_NAME_MAX_LENGTH = 4_096
_DOMAIN = re.compile(r"[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*")
_METHODS = method_policies.load_methods(method_policies.PUBLIC_PACKAGE)
# A certificate that is limited to certain accounts may call these RPCs, which name no account.
_ACCOUNT_INDEPENDENT_PATHS = frozenset(
    path for path, method in _METHODS.items() if method.policy.account_independent
)
# The handlers of these RPCs confine the call to the caller's scope.
SCOPED_PATHS = frozenset(path for path, method in _METHODS.items() if method.policy.applies_scope)
# This table maps each request field of a batch item to the path of the corresponding RPC.
BATCH_ITEM_PATHS = {
    field.name: path
    for field in batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields
    for path, method in _METHODS.items()
    if method.descriptor.input_type is field.message_type
}
_LOOKUP_PERMISSIONS = permissions.TABLE[BATCH_ITEM_PATHS["look_up_name"]]


@dataclass(frozen=True, slots=True)
class AccountScope:
    """The accounts that match a pattern or are in a domain, or all if there is neither."""

    patterns: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()  # These are in lower-case ASCII.

    @property
    def is_limited(self) -> bool:
        return bool(self.patterns or self.domains)

    def __contains__(self, account_id: str) -> bool:
        if not self.is_limited or any(_matches(each, account_id) for each in self.patterns):
            return True
        # The request has not been validated yet, and the conversions of domains are cached.
        if not self.domains or len(account_id) > _NAME_MAX_LENGTH:
            return False
        return name_search.get_domain(account_id) in self.domains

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


def normalize_domains(domains: Iterable[str]) -> tuple[str, ...]:
    """Return distinct domains in lower-case ASCII. Raise ValueError if they are invalid."""
    normalized = tuple(dict.fromkeys(map(ascii_domain, domains)))
    if len(normalized) > DOMAINS_MAX:
        raise ValueError(f"a certificate can have at most {DOMAINS_MAX} domains")
    for domain in normalized:
        if len(domain) > DOMAIN_MAX_LENGTH or not _DOMAIN.fullmatch(domain):
            raise ValueError(f"{domain!r} is not a domain name")
    return normalized


def to_uri(pattern: str) -> str:
    """Encode an account pattern as a URI for a certificate. Raise ValueError if it is invalid."""
    return URI_PREFIX + quote(validate_pattern(pattern), safe="*@")


def from_uris(uris: Iterable[str]) -> AccountScope:
    """Return the scope of the account patterns among a certificate's URIs.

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
    """A request from which the forbidden items have been removed.

    `merge_denials` takes the handler's response and inserts an error for each removed item. If no
    item remains, `request` is None and `merge_denials(None)` builds the entire response.
    """

    request: Any
    denied_count: int  # This is the number of removed items.
    merge_denials: Callable[[Any], Any]


def filter_request(
    method: str, request: Any, accounts: AccountScope, granted: Permissions = permissions.DEFAULT
) -> FilteredRequest:
    """Remove the parts of a request that the caller's scope or permissions forbid.

    In deliveries and batches, which may combine unrelated calls, only the forbidden items are
    denied. Any other forbidden request raises AccountNotAllowedError or MethodNotAllowedError.
    """
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return _filter_deliveries(request, accounts, granted)
    if isinstance(request, batch_pb2.ExecuteRequest):
        return _filter_batch_items(request, accounts, granted)
    _check(method, request, accounts, granted)
    if isinstance(request, login_pb2.LookUpNameRequest):
        return FilteredRequest(request, 0, partial(_hide_other_names, request, accounts))
    return FilteredRequest(request, 0, _identity)


def _identity(response: Any) -> Any:
    return response


def _check(method: str, request: Any, accounts: AccountScope, granted: Permissions) -> None:
    permissions.check_request(granted, request)
    if not accounts.is_limited:
        return
    if isinstance(request, login_pb2.LookUpNameRequest):
        _check_lookup(request, accounts, granted)
    elif hasattr(request, "account_id"):
        accounts.check_request(request)
        _restrict_queue_entries(request)
        _refuse_domain_rename(request, accounts)
        _unlist_foreign_shares(request, accounts)
    elif method in SCOPED_PATHS:
        if (principal := principals.find_principal(request)) is not None:
            accounts.check(principal.account_id)
    elif method not in _ACCOUNT_INDEPENDENT_PATHS and not method.startswith("/grpc."):
        raise errors.AccountNotAllowedError(
            f"{method} covers all accounts, but the certificate is limited to some accounts"
        )


def _check_lookup(
    request: login_pb2.LookUpNameRequest, accounts: AccountScope, granted: Permissions
) -> None:
    """Allow the lookup of an address in the scope, although its local part may be outside it."""
    if not (accounts.domains or granted):
        # Gateways of release 0.6.0 can have such a certificate. They defer mail for a forbidden
        # name, but would bounce or misfile it if the name appeared to be unused.
        accounts.check_request(request)
        accounts.check(request.address or request.account_id)
        return
    options = request.read_options
    # The failure of such a condition would reveal the account that is named like the local part.
    is_conditional = options.incarnation or options.min_state or options.HasField("principal")
    if is_conditional or request.address not in accounts:
        accounts.check_request(request)


def _hide_other_names(
    request: login_pb2.LookUpNameRequest,
    accounts: AccountScope,
    response: login_pb2.LookUpNameResponse,
) -> login_pb2.LookUpNameResponse:
    """Remove from a response everything about the names outside the scope, and return it."""
    if request.account_id not in accounts:
        response.ClearField("owner")
        response.ClearField("state")
        response.ClearField("deleted_time_ms")
    for spellings in (response.name_spellings, response.address_spellings):
        spellings[:] = [each for each in spellings if each in accounts]
    return response


def _refuse_domain_rename(request: Any, accounts: AccountScope) -> None:
    """Refuse to change the alias that records a rename, which also affects the other domain."""
    is_change = isinstance(request, login_pb2.SetAliasRequest | login_pb2.DeleteAliasRequest)
    is_intent = request.account_id.startswith(f"{name_search.DOMAIN_INTENT_USER}@")
    if accounts.domains and is_change and is_intent:
        raise errors.AccountNotAllowedError(
            "a certificate that is limited to domains cannot rename a domain"
        )


def _unlist_foreign_shares(request: Any, accounts: AccountScope) -> None:
    """Keep one tenant from putting folders into the mail clients of another."""
    if not isinstance(request, rights_pb2.SetRightsRequest):
        return
    # The handler rejects a request with more changes.
    for change in request.changes[: limits.RIGHTS_CHANGES_MAX]:
        if share_pointers.get_holder_id(change.grant.grantee, request.account_id) not in accounts:
            change.grant.unlisted = True


def _restrict_queue_entries(request: Any) -> None:
    """Refuse or mark the queue entries through which a gateway could act for another account."""
    for each in permissions.list_document_changes(request):
        kind = documents.get_kind(each.name, request.account_id)
        if kind.scoped_write is ScopedWrite.REFUSE:
            raise errors.AccountNotAllowedError(
                f"{kind.description} affect other accounts, but the certificate is limited to some "
                "accounts"
            )
        if kind.scoped_write is ScopedWrite.MARK:
            queued_mail.mark_restricted(each)


def _is_recipient_allowed(
    recipient: delivery_pb2.Recipient, accounts: AccountScope, granted: Permissions
) -> bool:
    if recipient.account_id not in accounts:
        return False
    if not recipient.HasField("precondition"):
        return True
    # The result reveals the usage of the account, and whether a name has the address.
    if permissions.is_limited(granted) and granted.isdisjoint(_LOOKUP_PERMISSIONS):
        return False
    address = recipient.precondition.unused_address
    return not address or address in accounts


def _filter_deliveries(
    request: delivery_pb2.DeliverMessagesRequest, accounts: AccountScope, granted: Permissions
) -> FilteredRequest:
    allowed = [
        [_is_recipient_allowed(each, accounts, granted) for each in delivery.recipients]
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
    request: batch_pb2.ExecuteRequest, accounts: AccountScope, granted: Permissions
) -> FilteredRequest:
    denials = [_find_item_denial(item, accounts, granted) for item in request.items]
    allowed = [each is None for each in denials]
    denied_count = allowed.count(False)
    if not denied_count and not any(item.HasField("look_up_name") for item in request.items):
        return FilteredRequest(request, 0, _identity)
    filtered = batch_pb2.ExecuteRequest()
    filtered.CopyFrom(request)
    del filtered.items[:]
    filtered.items.extend(_select_allowed(request.items, allowed))

    def merge_denials(response: Any) -> batch_pb2.ExecuteResponse:
        parsed = batch_pb2.ExecuteResponse()
        if response is not None:
            # The response may be pre-serialized.
            parsed.MergeFromString(response.SerializeToString())
        results = iter(parsed.results)
        merged = batch_pb2.ExecuteResponse()
        for item, denial in zip(request.items, denials, strict=True):
            if denial is not None:
                merged.results.add(error=denial.to_status())
                continue
            result = next(results)
            if result.HasField("look_up_name"):
                _hide_other_names(item.look_up_name, accounts, result.look_up_name)
            merged.results.append(result)
        return merged

    return FilteredRequest(filtered if filtered.items else None, denied_count, merge_denials)


def _find_item_denial(
    item: batch_pb2.BatchItem, accounts: AccountScope, granted: Permissions
) -> errors.PermissionDeniedError | None:
    field = item.WhichOneof("request")
    if field is None:
        return None  # The handler reports the empty item as an error.
    inner = getattr(item, field)
    try:
        permissions.check_method(granted, BATCH_ITEM_PATHS[field])
        if isinstance(inner, delivery_pb2.DeliverMessagesRequest):
            for delivery in inner.deliveries:
                for recipient in delivery.recipients:
                    if not _is_recipient_allowed(recipient, accounts, granted):
                        raise errors.AccountNotAllowedError(
                            "the certificate does not allow access to this account"
                        )
        else:
            _check(BATCH_ITEM_PATHS[field], inner, accounts, granted)
    except errors.PermissionDeniedError as error:
        return error.with_traceback(None)
    return None


def _select_allowed[Item](items: Iterable[Item], allowed: Sequence[bool]) -> list[Item]:
    return [item for item, is_allowed in zip(items, allowed, strict=True) if is_allowed]

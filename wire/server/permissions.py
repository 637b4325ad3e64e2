"""The kinds of work to which a certificate can be limited, and the requests that each allows.

Each rule depends only on the request. The first server that receives a call can therefore enforce
it, before it combines the request with those of other callers.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any, Final

from mailraft.v1 import document_pb2
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import errors, method_policies, submissions


class Permission(enum.StrEnum):
    """A kind of work that a certificate allows."""

    READ = "read"
    MODIFY = "modify"
    DELIVER = "deliver"
    SEND = "send"
    LOGIN = "login"
    PROVISION = "provision"
    ALL = "all"  # This stands for every right of the certificate's role, and for sending.


# A certificate without permissions has every right of its role, but may not send.
Permissions = frozenset[Permission]
DEFAULT: Final[Permissions] = frozenset()

_LOCKS_PREFIX: Final = "web/locks/"
_WEB_PREFIX: Final = "web/"
_SIEVE_PREFIX: Final = "sieve/"
_IDENTITIES_PREFIX: Final = "$identities/"
_DIRECTORY_PREFIXES: Final = ("domains/", "former-names/", "shares/", _LOCKS_PREFIX)
# Gateways and the operator's commands act on these documents with their own rights.
_INTERNAL_PREFIXES: Final = (
    "copy/journal/",
    "learning/",
    "pop3/",
    "queue/",
    "quota/",
    "restore/",
    submissions.PREFIX,
    _WEB_PREFIX,
)
_QUOTA_OVERRIDES: Final = ("ignore_quota", "exceed_quota", "quota_grace_bytes")


def _convert_permissions(policy: MethodPolicy) -> Permissions:
    if MethodPolicy.PERMISSION_ANY in policy.permissions:
        return frozenset(Permission)
    names = (MethodPolicy.Permission.Name(each) for each in policy.permissions)
    return frozenset(Permission[name.removeprefix("PERMISSION_")] for name in names)


# This table maps the gRPC path of each public RPC to the permissions of which it needs one.
TABLE: Mapping[str, Permissions] = {
    path: _convert_permissions(method.policy)
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items()
}
SENDING_PATHS: Final = frozenset(path for path in TABLE if TABLE[path] == {Permission.SEND})


def parse(names: Iterable[str]) -> Permissions:
    """Return the permissions with these names. Raise ValueError if they are invalid."""
    parsed = set()
    for name in names:
        try:
            parsed.add(Permission(name))
        except ValueError:
            raise ValueError(
                f"{name!r} is not one of the permissions {', '.join(Permission)}"
            ) from None
    if Permission.ALL in parsed and len(parsed) > 1:
        raise ValueError("the permission all cannot be combined with another")
    return frozenset(parsed)


def list_names(permissions: Permissions) -> list[str]:
    """Return the names of permissions in their documented order."""
    return [each.value for each in Permission if each in permissions]


def is_limited(granted: Permissions) -> bool:
    """Return whether a certificate with these permissions lacks some rights of its role."""
    return bool(granted) and Permission.ALL not in granted


def includes(granted: Permissions, needed: Permission) -> bool:
    """Return whether a certificate with the granted permissions has the needed one."""
    if not granted:
        return needed is not Permission.SEND
    return needed in granted or Permission.ALL in granted


def require(granted: Permissions, needed: Permission, action: str) -> None:
    """Raise MethodNotAllowedError unless a permission is granted. `action` is an infinitive."""
    if not includes(granted, needed):
        raise _make_denial(frozenset({needed}), action)


def check_method(granted: Permissions, method: str) -> None:
    """Raise MethodNotAllowedError unless the permissions allow the RPC with this gRPC path."""
    if method in SENDING_PATHS:
        require(granted, Permission.SEND, f"call {method}")
    elif is_limited(granted) and not method.startswith("/grpc."):
        accepted = TABLE.get(method) or frozenset({Permission.ALL})
        if granted.isdisjoint(accepted):
            raise _make_denial(accepted, f"call {method}")


def check_request(granted: Permissions, request: Any) -> None:
    """Raise MethodNotAllowedError if a request needs more permissions than its RPC does."""
    if not is_limited(granted):
        return
    if any(getattr(request, field, False) for field in _QUOTA_OVERRIDES):
        require(granted, Permission.PROVISION, "exceed a quota")
    for name in _list_read_documents(request):
        if not name.startswith((*_DIRECTORY_PREFIXES, _WEB_PREFIX)):
            require(granted, Permission.READ, "read these documents")
    for change in list_document_changes(request):
        for needed in _list_write_permissions(change):
            require(granted, needed, "change these documents")


def list_document_changes(request: Any) -> Iterable[document_pb2.DocumentChange]:
    """Return the changes of documents in a request, including those that accompany mail."""
    if isinstance(request, document_pb2.WriteDocumentsRequest):
        return request.changes
    return getattr(request, "document_changes", ())


def _list_read_documents(request: Any) -> Iterable[str]:
    """Return the names or the prefix of the documents whose content a request reads."""
    match request:
        case document_pb2.GetDocumentsRequest():
            return request.names
        case document_pb2.ListDocumentsRequest(with_content=True):
            return (request.prefix,)
        case _:
            return ()


def _list_write_permissions(change: document_pb2.DocumentChange) -> tuple[Permission, ...]:
    """Return the permissions that a change of a document needs, all together."""
    # A put could bring back a session or a token that has been revoked.
    is_revocation = change.name.startswith(_WEB_PREFIX) and change.HasField("delete")
    if is_revocation or change.name.startswith(_DIRECTORY_PREFIXES):
        return (Permission.PROVISION,)
    if change.name.startswith((_SIEVE_PREFIX, _IDENTITIES_PREFIX)):
        # A script can discard new mail, and can redirect it to the caller or to anyone else.
        # The Bcc of a JMAP Identity receives the mail that the user writes.
        return (Permission.READ, Permission.MODIFY, Permission.SEND)
    if change.name.startswith(_INTERNAL_PREFIXES):
        return (Permission.ALL,)
    return (Permission.MODIFY,)


def _make_denial(accepted: Permissions, action: str) -> errors.MethodNotAllowedError:
    names = " or ".join(list_names(accepted))
    return errors.MethodNotAllowedError(
        f"the certificate needs the permission {names} to {action}: "
        "issue one with `mailraft certs issue NAME --permissions LIST`",
        metadata={"permissions": ",".join(list_names(accepted))},
    )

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
from mailraft.wire import documents, errors, method_policies
from mailraft.wire.data_kinds import DataKind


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
    for kind in _list_read_kinds(request):
        if not kind.is_readable_with_provision:
            require(granted, Permission.READ, "read these documents")
    for change in list_document_changes(request):
        for needed in _list_write_permissions(change, request.account_id):
            require(granted, needed, "change these documents")


def list_document_changes(request: Any) -> Iterable[document_pb2.DocumentChange]:
    """Return the changes of documents in a request, including those that accompany mail."""
    if isinstance(request, document_pb2.WriteDocumentsRequest):
        return request.changes
    return getattr(request, "document_changes", ())


def _list_read_kinds(request: Any) -> Iterable[DataKind]:
    """Return the kinds of the documents whose content a request can read."""
    match request:
        case document_pb2.GetDocumentsRequest():
            return (documents.get_kind(each, request.account_id) for each in request.names)
        case document_pb2.ListDocumentsRequest(with_content=True):
            return documents.list_kinds(request.prefix, request.account_id)
        case _:
            return ()


def _list_write_permissions(
    change: document_pb2.DocumentChange, account_id: str
) -> Iterable[Permission]:
    """Return the permissions that a change of a document needs, all together."""
    kind = documents.get_kind(change.name, account_id)
    if kind.delete_permissions and change.HasField("delete"):
        return map(Permission, kind.delete_permissions)
    return map(Permission, kind.write_permissions)


def _make_denial(accepted: Permissions, action: str) -> errors.MethodNotAllowedError:
    names = " or ".join(list_names(accepted))
    return errors.MethodNotAllowedError(
        f"the certificate needs the permission {names} to {action}: "
        "issue one with `mailraft certs issue NAME --permissions LIST`",
        metadata={"permissions": ",".join(list_names(accepted))},
    )

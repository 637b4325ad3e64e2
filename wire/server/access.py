"""Roles of callers, and the table of which role may call which RPC.

A role is the OU of a certificate that the cluster's authority signed. Only a router may say on
whose behalf it calls (PRINCIPAL_KEY); that role then counts. What is not in the table is refused to
everybody. Plain text (--insecure, loopback only) knows no roles: everybody is believed.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from mailraft.v1 import batch_pb2
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import errors, method_policies
from mailraft.wire.server import accounts
from mailraft.wire.server.accounts import Accounts

PRINCIPAL_KEY = "x-mailraft-principal"  # role/name


class Role(enum.StrEnum):
    """Who presents a certificate: its OU."""

    NODE = "node"
    ROUTER = "router"
    SERVICE = "service"
    GATEWAY = "gateway"
    OPERATOR = "operator"
    AUDITOR = "auditor"

    @property
    def serves(self) -> bool:
        """True if others connect to it."""
        return self in (Role.NODE, Role.ROUTER)


# What release 0.1.0 called them; its certificates stay valid until they expire.
_OLD_NAMES = {"client": Role.SERVICE, "admin": Role.OPERATOR}
EVERYBODY = frozenset(Role)
OPERATE = frozenset({Role.OPERATOR})

_METHODS = {
    **method_policies.load_methods(method_policies.PUBLIC_PACKAGE),
    **method_policies.load_methods(method_policies.INTERNAL_PACKAGE),
}
# The gRPC project defines these services, so they cannot carry mailraft's method option.
_STANDARD_PATHS = (
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/List",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
)


def _convert_roles(policy: MethodPolicy) -> frozenset[Role]:
    names = (MethodPolicy.Role.Name(role).removeprefix("ROLE_") for role in policy.roles)
    return frozenset(Role[name] for name in names)


def _select_audited(audit: MethodPolicy.Audit.ValueType) -> frozenset[str]:
    return frozenset(path for path, method in _METHODS.items() if method.policy.audit == audit)


# This table maps the gRPC path of each RPC to the roles that may call it.
TABLE: Mapping[str, frozenset[Role]] = {
    **{path: _convert_roles(method.policy) for path, method in _METHODS.items()},
    **dict.fromkeys(_STANDARD_PATHS, EVERYBODY),
}
_READING = _select_audited(MethodPolicy.AUDIT_OPERATOR)
_ALWAYS_AUDITED = _select_audited(MethodPolicy.AUDIT_ALWAYS)
# This table maps each request field of a batch item to the path of the corresponding RPC.
_BATCH_ITEM_PATHS = {
    field.name: path
    for field in batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields
    for path, method in _METHODS.items()
    if method.descriptor.input_type is field.message_type
}


@dataclass(frozen=True, slots=True)
class Principal:
    """Who calls: the role and the name (CN) of a certificate, and the accounts it is limited to."""

    role: Role
    name: str
    accounts: Accounts = accounts.ALL

    def __str__(self) -> str:
        return f"{self.role}/{self.name}"


def role_of(unit: str) -> Role | None:
    """The role that an OU names; None: no role of ours."""
    try:
        return _OLD_NAMES.get(unit) or Role(unit)
    except ValueError:
        return None


_caller: ContextVar[Principal | None] = ContextVar("mailraft_principal", default=None)


def call_for(caller: Principal | None) -> None:
    """What runs here from now on is on behalf of a caller."""
    _caller.set(caller)  # gRPC runs each call in a task of its own: nothing to put back


def check_account(account_id: str) -> None:
    """Of a stream's message. Raises AccountNotAllowedError unless its caller may act on it."""
    caller = _caller.get()
    if caller is not None:
        caller.accounts.check(account_id)


def metadata() -> tuple[tuple[str, str], ...]:
    """What a router adds to a call that it forwards for one caller (of many together: nothing)."""
    caller = _caller.get()
    return () if caller is None else ((PRINCIPAL_KEY, str(caller)),)


# An OU in a subject as RFC 4514 writes it: a comma within a value has a backslash before it.
_UNIT = re.compile(r"(?:^|(?<!\\),)OU=([a-z]+)(?=,|$)")


def authenticated(context: Any) -> Principal | None:
    """Whose certificate a call came with; None: plain text, which has none.

    Raises CredentialsInvalidError for a certificate that names no role, or more than one.
    """
    shown: Mapping[str, Iterable[bytes]] = context.auth_context()
    names = tuple(shown.get("x509_common_name", ()))
    subjects = tuple(shown.get("x509_subject", ()))
    if not names and not subjects:
        if shown.get("transport_security_type", [b""]) == [b"ssl"]:
            raise errors.CredentialsMissingError("no certificate was shown")
        return None
    return _principal(names, subjects, tuple(shown.get("peer_uri", ())))


@functools.lru_cache(maxsize=1024)  # of certificates of the cluster's authority, at every call
def _principal(
    shown_names: tuple[bytes, ...], shown_subjects: tuple[bytes, ...], shown_uris: tuple[bytes, ...]
) -> Principal:
    names = [each.decode("utf-8", "replace") for each in shown_names]
    subjects = [each.decode("utf-8", "replace") for each in shown_subjects]
    units = _UNIT.findall(subjects[0]) if len(subjects) == 1 else []
    role = role_of(units[0]) if len(units) == 1 else None
    if role is None or len(names) != 1 or not names[0]:
        raise errors.CredentialsInvalidError("the certificate names no role of mailraft, or nobody")
    try:
        limited_to = accounts.of_uris([each.decode() for each in shown_uris])
    except ValueError:
        raise errors.CredentialsInvalidError("the certificate's accounts make no sense") from None
    if limited_to.limited and role is not Role.SERVICE:
        raise errors.CredentialsInvalidError("only a service is limited to accounts")
    return Principal(role, names[0], limited_to)


def admitted(
    method: str, caller: Principal | None, metadata: Iterable[tuple[str, str | bytes]]
) -> Principal | None:
    """On whose behalf a call may go on, by whose certificate was shown. Raises
    MethodNotAllowedError.
    """
    if caller is None:
        return None
    named = [value for key, value in metadata if key == PRINCIPAL_KEY]
    if named:
        if caller.role is not Role.ROUTER or len(named) != 1:
            raise errors.MethodNotAllowedError(f"{PRINCIPAL_KEY} is for a router to set, once")
        unit, _, name = str(named[0]).partition("/")
        role = role_of(unit)
        if role is None:
            raise errors.MethodNotAllowedError(f"{PRINCIPAL_KEY} names no role")
        caller = Principal(role, name)
    if caller.role not in TABLE.get(method, ()):
        raise errors.MethodNotAllowedError(f"{method} is not for the role {caller.role}")
    return caller


def authorize_request(method: str, caller: Principal | None, request: Any) -> list[str]:
    """Check the items of a batch against the table, and return the calls to record for a request.

    Raises MethodNotAllowedError if the caller's role may not make one of the calls in a batch.
    """
    if caller is None:
        return []
    paths = [method]
    if isinstance(request, batch_pb2.ExecuteRequest):
        fields = (item.WhichOneof("request") for item in request.items)
        paths = [_BATCH_ITEM_PATHS[field] for field in fields if field is not None]
        for path in paths:
            if caller.role not in TABLE[path]:
                raise errors.MethodNotAllowedError(f"{path} is not for the role {caller.role}")
    audited = [path for path in paths if path in _ALWAYS_AUDITED]
    if caller.role is Role.OPERATOR:
        audited += sorted(_READING.intersection(paths))
    return audited


@dataclass(frozen=True, slots=True)
class Decision:
    """What became of a call that is recorded: every refusal, every action of an operator, every
    call by which one reads mail, every change of a password or alias, and every account deletion.
    """

    method: str
    caller: Principal | str | None  # at a gateway an account; None: not known
    peer: str  # its address, as gRPC writes it
    refused: str = ""  # why; empty: it was let through

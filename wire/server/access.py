"""Authentication of callers, and the table of the roles that may call each RPC.

A caller's role is the organizational unit (OU) of its certificate, which the cluster's certificate
authority signed. Only a router, or a node that forwards a call, may call on behalf of another
principal (PRINCIPAL_KEY), whose role then applies. An RPC that is not in the table is denied to all
roles. Plaintext connections (--insecure, loopback only) have no roles, and may call everything.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from mailraft.internal.v1 import pack_service_pb2
from mailraft.v1 import batch_pb2, cluster_pb2, delivery_pb2, rights_pb2, session_pb2
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import errors, limits, method_policies
from mailraft.wire.server import account_scope, permissions, privileges, role_limits
from mailraft.wire.server.account_scope import BATCH_ITEM_PATHS, AccountScope
from mailraft.wire.server.client_certificates import presented_certificates
from mailraft.wire.server.permissions import Permissions
from mailraft.wire.server.privileges import LIMITED_UNIT, Privileges
from mailraft.wire.server.revocation import CertificateId, parse_certificate

PRINCIPAL_KEY = "x-mailraft-principal"  # The value has the form role/name.
# The value has the URIs of that principal's privileges, separated by spaces.
PRIVILEGES_KEY = "x-mailraft-privileges"
# The value has the serial number, the notBefore in milliseconds and the authority key identifier of
# that principal's certificate, separated by colons.
CERTIFICATE_KEY = "x-mailraft-certificate"
# With this key, a node has the role of a router for the methods that services may call.
FORWARDED_KEY = "x-mailraft-forwarded"
FORWARDED_METADATA = ((FORWARDED_KEY, "1"),)


class Role(enum.StrEnum):
    """The role of a caller, which is the organizational unit (OU) of its certificate."""

    NODE = "node"
    ROUTER = "router"
    SERVICE = "service"
    GATEWAY = "gateway"
    OPERATOR = "operator"
    AUDITOR = "auditor"
    BACKUP = "backup"
    WEB = "web"

    @property
    def is_server(self) -> bool:
        """Whether a process with this role accepts gRPC connections, as nodes and routers do."""
        return self in (Role.NODE, Role.ROUTER)


# Release 0.1.0 used these role names, and its certificates stay valid until they expire.
_OLD_NAMES = {"client": Role.SERVICE, "admin": Role.OPERATOR}
ALL_ROLES = frozenset(Role)
OPERATOR_ONLY = frozenset({Role.OPERATOR})
# The processes with the other roles report the expiry of their certificates themselves.
_CLIENT_ROLES = frozenset({Role.SERVICE, Role.OPERATOR, Role.AUDITOR, Role.BACKUP})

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
    **dict.fromkeys(_STANDARD_PATHS, ALL_ROLES),
}
# A node forwards only calls for mail that a router may make under its own name, and the calls
# for gateways. Its certificate thus never gives access to an operator's methods.
FORWARDABLE = frozenset(
    path
    for path, method in method_policies.load_methods(method_policies.PUBLIC_PACKAGE).items()
    if Role.ROUTER in TABLE[path]
    and Role.NODE not in TABLE[path]
    and method.descriptor.containing_service.name != "SessionService"
).union(method_policies.load_gateway_methods())
# A gateway's gRPC listener may have a node's certificate, and forwards every call of a service.
_DELEGABLE = FORWARDABLE.union(path for path, roles in TABLE.items() if Role.SERVICE in roles)
_AUDITED_FOR_OPERATORS = _select_audited(MethodPolicy.AUDIT_OPERATOR)
_ALWAYS_AUDITED = _select_audited(MethodPolicy.AUDIT_ALWAYS)
_CREATE_ACCOUNT = "/mailraft.v1.AccountService/CreateAccount"
_WRITE_DOCUMENTS = "/mailraft.v1.DocumentService/WriteDocuments"
_MUTATIONS = frozenset(
    path
    for path, method in _METHODS.items()
    if "write_options" in method.descriptor.input_type.fields_by_name
)
# The web process makes these calls at every login, without an actor.
_WEB_SESSION_PATHS = (
    "/mailraft.v1.DocumentService/WriteDocuments",
    "/mailraft.v1.LoginService/RecordLogin",
)
# The server that handles one of these RPCs must know the caller's privileges.
_PATHS_WITH_PRIVILEGES = frozenset(
    path
    for path, method in _METHODS.items()
    if method.policy.applies_scope or method.policy.route == MethodPolicy.ROUTE_GATEWAY
)


@dataclass(frozen=True)
class Principal:
    """An authenticated caller: the role, common name and privileges of its certificate."""

    role: Role
    name: str
    accounts: AccountScope = account_scope.ALL
    permissions: Permissions = permissions.DEFAULT
    # A renewed certificate stands for the same principal.
    certificate: CertificateId | None = field(default=None, compare=False)

    @functools.cached_property  # All calls with one certificate share its principal.
    def is_limited(self) -> bool:
        """Whether the caller lacks some accounts or some rights of its role."""
        return self.accounts.is_limited or permissions.is_limited(self.permissions)

    @functools.cached_property
    def label(self) -> str:
        """The role and the name, which identify the caller in limits, metrics and logs."""
        return f"{self.role}/{self.name}"

    def __str__(self) -> str:
        return self.label


def parse_role(unit: str) -> Role | None:
    """Return the role for a certificate's organizational unit, or None if the unit is not a
    role.
    """
    if unit == LIMITED_UNIT:
        return Role.SERVICE
    try:
        return _OLD_NAMES.get(unit) or Role(unit)
    except ValueError:
        return None


_caller: ContextVar[Principal | None] = ContextVar("mailraft_principal", default=None)


def set_caller(caller: Principal | None) -> None:
    """Set the principal on whose behalf the current task runs."""
    _caller.set(caller)  # gRPC runs each call in its own task, so no reset is needed.


def get_caller() -> Principal | None:
    """Return the authenticated caller for which the current task runs."""
    return _caller.get()


def get_scope() -> AccountScope:
    """Return the accounts that the current caller may access."""
    caller = _caller.get()
    return account_scope.ALL if caller is None else caller.accounts


def check_stream_request(request: Any) -> None:
    """Check a message of a client's stream against the current caller's privileges."""
    caller = _caller.get()
    if caller is not None:
        caller.accounts.check_request(request)
        permissions.check_request(caller.permissions, request)


def build_forwarding_metadata(method: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata that names the current caller in a forwarded call with this gRPC path.

    It is empty if there is no single caller, as in a batch that combines the calls of several. It
    includes the caller's privileges unless this server has enforced them completely.
    """
    caller = _caller.get()
    if caller is None:
        return ()
    granted = Privileges(caller.accounts, caller.permissions)
    certificate = _encode_certificate(caller.certificate)
    if method not in _PATHS_WITH_PRIVILEGES or granted == Privileges():
        return ((PRINCIPAL_KEY, str(caller)), *certificate)
    encoded = " ".join(granted.to_uris())
    if len(encoded) > privileges.ENCODED_MAX_BYTES:
        raise errors.MethodNotAllowedError(
            f"the account patterns of the certificate are too long to forward {method}"
        )
    # An older node ignores PRIVILEGES_KEY, but refuses this unit.
    unit = LIMITED_UNIT if caller.is_limited else caller.role
    return ((PRINCIPAL_KEY, f"{unit}/{caller.name}"), (PRIVILEGES_KEY, encoded), *certificate)


def build_item_caller() -> batch_pb2.ForwardedCaller | None:
    """Return the current caller for an item of a batch that combines the calls of several."""
    caller = _caller.get()
    if caller is None:
        return None
    serial = "" if caller.certificate is None else caller.certificate.serial
    return batch_pb2.ForwardedCaller(role=caller.role, name=caller.name, serial=serial)


def to_forwarding_error(error: errors.MailraftError) -> errors.MailraftError:
    """Return the error that the current caller receives if its forwarded call has failed.

    If the forwarding server's own certificate is revoked, the caller must try another server.
    """
    if not isinstance(error, errors.CertificateRevokedError):
        return error
    caller = _caller.get()
    serial = error.metadata.get("serial")
    if not serial or caller is None or caller.certificate is None:
        return error
    if serial == caller.certificate.serial:
        return error
    return errors.UnavailableError(f"this server cannot forward calls: {error.message}")


def _encode_certificate(certificate: CertificateId | None) -> tuple[tuple[str, str], ...]:
    if certificate is None or not certificate.serial:
        return ()
    value = f"{certificate.serial}:{certificate.not_before_ms}:{certificate.authority_key_id}"
    return ((CERTIFICATE_KEY, value),)


def _parse_forwarded_certificate(
    name: str, metadata: Sequence[tuple[str, str | bytes]]
) -> CertificateId:
    value = next((str(each) for key, each in metadata if key == CERTIFICATE_KEY), None)
    if value is None:
        return CertificateId(name)
    try:
        serial, not_before_ms, authority_key_id = value.split(":")
        return CertificateId(name, serial, int(not_before_ms), authority_key_id)
    except ValueError:
        raise errors.MethodNotAllowedError(f"{CERTIFICATE_KEY} is invalid") from None


def _parse_forwarded_caller(value: str, metadata: Sequence[tuple[str, str | bytes]]) -> Principal:
    unit, _, name = value.partition("/")
    role = parse_role(unit)
    if role is None:
        raise errors.MethodNotAllowedError(f"{PRINCIPAL_KEY} has an unknown role")
    uris = [uri for key, each in metadata if key == PRIVILEGES_KEY for uri in str(each).split()]
    certificate = _parse_forwarded_certificate(name, metadata)
    if not uris and unit != LIMITED_UNIT:
        return Principal(role, name, certificate=certificate)
    try:
        granted = privileges.parse(unit, uris)
    except ValueError as error:
        raise errors.MethodNotAllowedError(f"{PRIVILEGES_KEY} is invalid: {error}") from None
    return Principal(role, name, granted.accounts, granted.permissions, certificate)


# This matches an OU in an RFC 4514 subject, in which a comma within a value is escaped.
_UNIT = re.compile(rf"(?:^|(?<!\\),)OU=([a-z]+|{LIMITED_UNIT})(?=,|$)")


def authenticate(context: Any) -> Principal | None:
    """Return the principal of a call's client certificate, or None for a plaintext connection.

    Raises CredentialsMissingError for a TLS call without a certificate, and CredentialsInvalidError
    unless the certificate has exactly one role.
    """
    auth_properties: Mapping[str, Iterable[bytes]] = context.auth_context()
    names = tuple(auth_properties.get("x509_common_name", ()))
    subjects = tuple(auth_properties.get("x509_subject", ()))
    if not names and not subjects:
        if auth_properties.get("transport_security_type", [b""]) == [b"ssl"]:
            raise errors.CredentialsMissingError("no client certificate was presented")
        return None
    uris = tuple(auth_properties.get("peer_uri", ()))
    pems = tuple(auth_properties.get("x509_pem_cert", ()))
    principal = _parse_principal(names, subjects, uris, pems)
    if pems and principal.role in _CLIENT_ROLES and principal.certificate is not None:
        presented_certificates.record(principal.certificate)
    return principal


def authenticate_certificate(certificate: Mapping[str, Any]) -> Principal:
    """Return the principal of a verified certificate, as `ssl.SSLSocket.getpeercert` returns it.

    Raises CredentialsInvalidError unless the certificate has exactly one role.
    """
    subject = [attribute for part in certificate.get("subject", ()) for attribute in part]
    units = [value for key, value in subject if key == "organizationalUnitName"]
    return _build_principal(
        [value for key, value in subject if key == "commonName"],
        [unit for unit in units if _UNIT.fullmatch(f"OU={unit}")],
        [value.encode() for key, value in certificate.get("subjectAltName", ()) if key == "URI"],
    )


@functools.lru_cache(maxsize=1024)  # Every call parses its certificate, so the result is cached.
def _parse_principal(
    raw_names: tuple[bytes, ...],
    raw_subjects: tuple[bytes, ...],
    raw_uris: tuple[bytes, ...],
    pems: tuple[bytes, ...],
) -> Principal:
    names = [each.decode("utf-8", "replace") for each in raw_names]
    subjects = [each.decode("utf-8", "replace") for each in raw_subjects]
    units = _UNIT.findall(subjects[0]) if len(subjects) == 1 else []
    principal = _build_principal(names, units, raw_uris)
    certificate = parse_certificate(pems[0]) if pems else CertificateId(principal.name)
    return replace(principal, certificate=certificate)


def _build_principal(
    names: Sequence[str], units: Sequence[str], raw_uris: Sequence[bytes]
) -> Principal:
    role = parse_role(units[0]) if len(units) == 1 else None
    if role is None or len(names) != 1 or not names[0]:
        raise errors.CredentialsInvalidError(
            "the certificate needs one mailraft role (OU) and one name (CN)"
        )
    try:
        granted = privileges.parse(units[0], [each.decode() for each in raw_uris])
    except ValueError as error:
        raise errors.CredentialsInvalidError(
            f"the certificate has invalid account patterns, domains or permissions: {error}"
        ) from None
    if granted.accounts.is_limited and role is not Role.SERVICE:
        raise errors.CredentialsInvalidError(
            "only a service certificate can be limited to accounts"
        )
    return Principal(role, names[0], granted.accounts, granted.permissions)


def authorize_method(
    method: str, caller: Principal | None, metadata: Sequence[tuple[str, str | bytes]]
) -> Principal | None:
    """Check that a caller may call a method, and return the principal that the call acts for.

    That principal is the caller itself, unless a router names another one in the metadata. Raises
    MethodNotAllowedError if the call is denied.
    """
    if caller is None:
        return None
    if caller.role is Role.NODE and method in _DELEGABLE and FORWARDED_KEY in dict(metadata):
        caller = Principal(Role.ROUTER, caller.name, certificate=caller.certificate)
    forwarded = [value for key, value in metadata if key == PRINCIPAL_KEY]
    if forwarded:
        if caller.role is not Role.ROUTER or len(forwarded) != 1:
            raise errors.MethodNotAllowedError(
                f"{PRINCIPAL_KEY} may be set only by a router, and only once"
            )
        caller = _parse_forwarded_caller(str(forwarded[0]), metadata)
    if caller.role not in TABLE.get(method, ()):
        raise errors.MethodNotAllowedError(f"the role {caller.role} may not call {method}")
    permissions.check_method(caller.permissions, method)
    return caller


class AuditedCall(NamedTuple):
    """The gRPC path of a call or batch item for the audit log, and the account that it names."""

    method: str
    account: str
    actor: str = ""


_MUTATION_CHECKS = {
    Role.GATEWAY: role_limits.check_gateway_request,
    Role.SERVICE: role_limits.check_service_request,
}


def authorize_request(method: str, caller: Principal | None, request: Any) -> list[AuditedCall]:
    """Authorize the items of a batch, and return the calls to write to the audit log.

    For a request that is not a batch, only the audited calls are computed. Raises
    MethodNotAllowedError if the caller's role may not make one of the calls in a batch.
    """
    if caller is None:
        return []
    calls = [(method, request)]
    if isinstance(request, batch_pb2.ExecuteRequest):
        calls = [
            (BATCH_ITEM_PATHS[kind], getattr(item, kind))
            for item in request.items
            if (kind := item.WhichOneof("request")) is not None
        ]
        for path, _ in calls:
            if caller.role not in TABLE[path]:
                raise errors.MethodNotAllowedError(f"the role {caller.role} may not call {path}")
    if caller.role is Role.WEB:
        for _, each in calls:
            role_limits.check_web_request(each)
        changes = _select_calls(calls, _MUTATIONS)
        return [each for each in changes if each.actor or each.method not in _WEB_SESSION_PATHS]
    if check_mutation := _MUTATION_CHECKS.get(caller.role):
        for path, each in calls:
            if path in _MUTATIONS:
                check_mutation(each)
    audited = _select_calls(calls, _ALWAYS_AUDITED)
    audited += [
        AuditedCall(path, f"{each.account_id}/{name}", get_actor(each))
        for path, each in calls
        if path == _WRITE_DOCUMENTS
        for name in role_limits.list_audited_documents(each)
    ]
    if caller.role is Role.OPERATOR:
        audited += sorted(set(_select_calls(calls, _AUDITED_FOR_OPERATORS)))
    elif caller.role is Role.GATEWAY and _select_calls(calls, (_CREATE_ACCOUNT,)):
        _require_default_accounts(request)
    return audited


def _select_calls(calls: Iterable[tuple[str, Any]], paths: Container[str]) -> list[AuditedCall]:
    return [
        AuditedCall(path, account, get_actor(request))
        for path, request in calls
        if path in paths
        for account in list_named_accounts(request)
    ]


def get_actor(request: Any) -> str:
    """Return the person or token for which a request makes a change, or "" if it names none."""
    options = getattr(request, "write_options", None)
    return "" if options is None else str(options.actor[: limits.ACCOUNT_ID_MAX_BYTES])


def list_named_accounts(request: Any) -> list[str]:
    """Return the accounts, the alias or the account pattern that a request names, or [""].

    The request has not been validated yet, so each name is cut off at the longest valid length.
    """
    if isinstance(request, session_pb2.QueryGatewayRequest):
        names = [request.query.account_pattern]
    elif isinstance(request, pack_service_pb2.MoveMessagesRequest):
        names = [each.account_id for each in request.accounts]
    elif isinstance(request, delivery_pb2.DeliverMessagesRequest):
        names = [each.account_id for delivery in request.deliveries for each in delivery.recipients]
    elif isinstance(request, batch_pb2.ExecuteRequest):
        items = (
            getattr(each, kind) for each in request.items if (kind := each.WhichOneof("request"))
        )
        names = [name for item in items for name in list_named_accounts(item)]
    else:
        names = [getattr(request, "account_id", "")]
    return [*dict.fromkeys(name[: limits.ACCOUNT_ID_MAX_BYTES] for name in names if name)] or [""]


def _require_default_accounts(request: Any) -> None:
    """Raise MethodNotAllowedError if a request creates an account with any initial values.

    A gateway creates the accounts of users whom a login back end knows. It must not be able to
    lift the default quota, to replace an alias, or to set the attribute that forwards an account's
    mail.
    """
    is_batch = isinstance(request, batch_pb2.ExecuteRequest)
    creations = [item.create_account for item in request.items] if is_batch else [request]
    if any(
        each.account.ByteSize() or each.replaced_alias_targets or each.source_counters.ByteSize()
        for each in creations
    ):
        raise errors.MethodNotAllowedError(
            "the role gateway may create accounts only with the default settings"
        )


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """An entry for the audit log: a call, its caller, and whether the call was allowed.

    The audit log records every denied call, every administrative action or message read by an
    operator, every change of a password, an alias, a domain or rights, every update or deletion of
    an account, every account that a gateway creates, and every change that the web process makes.
    """

    method: str
    # A gateway records an account ID. None means that the caller is unknown.
    caller: Principal | str | None
    peer: str  # This is the caller's network address in gRPC's notation.
    denial_reason: str = ""  # This is the reason for a denial, or empty if the call was allowed.
    # This is the account or alias that the call names, or the one that a master user opens.
    account: str = ""
    rights_request: rights_pb2.SetRightsRequest | None = None  # Only SetRights has this.
    actor: str = ""  # This is the person or token for which the caller states that it acts.
    # These are the revocations that RevokeCertificates or UnrevokeCertificates names.
    revocations: Sequence[cluster_pb2.Revocation] = ()

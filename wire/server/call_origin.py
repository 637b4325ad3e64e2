"""The origin of the call that the current task serves, as the deletion log records it.

Only a certificate proves anything. A router vouches for the certificates of its callers, and a
gateway or a web process vouches for its users. What other callers state is kept apart from both.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from mailraft.v1 import batch_pb2, common_pb2
from mailraft.wire import limits
from mailraft.wire.server import access
from mailraft.wire.server.access import Principal, Role
from mailraft.wire.server.revocation import CertificateId

_IDENTIFIER_MAX_CHARS = 64
_NAME_MAX_CHARS = limits.ACCOUNT_ID_MAX_BYTES
_ROLES_WITH_USERS = (Role.GATEWAY, Role.WEB)

# The value is the certificate of the connection, and a function that returns its address.
_connection: ContextVar[tuple[Principal | None, Callable[[], str]] | None] = ContextVar(
    "mailraft_connection", default=None
)
_item_caller: ContextVar[Principal | None] = ContextVar("mailraft_item_caller", default=None)
_write_options: ContextVar[common_pb2.WriteOptions | None] = ContextVar(
    "mailraft_write_options", default=None
)


def set_connection(presented: Principal | None, get_peer: Callable[[], str]) -> None:
    """Remember the certificate and the address from which the current call has arrived."""
    _connection.set((presented, get_peer))  # Each call has its own task, so no reset is needed.


def set_write_options(options: common_pb2.WriteOptions) -> None:
    """Remember the options of the mutation that the current task is about to propose."""
    _write_options.set(options)


def adopt_item_caller(stated: batch_pb2.ForwardedCaller) -> None:
    """Attribute the current batch item to the caller that it names, if a router has sent it."""
    sender = access.get_caller()
    role = access.parse_role(stated.role)
    if sender is not None and sender.role is Role.ROUTER and role is not None:
        certificate = CertificateId(stated.name, stated.serial)
        _item_caller.set(Principal(role, stated.name, certificate=certificate))


def describe() -> dict[str, object]:
    """Return the fields of a record that identify the current call, each of a bounded size."""
    fields: dict[str, object] = {}
    connection = _connection.get()
    if connection is None:
        return fields
    presented, get_peer = connection
    caller = _item_caller.get() or access.get_caller()
    if caller is not None:
        fields["caller"] = caller.label[:_NAME_MAX_CHARS]
        if caller.certificate is not None and caller.certificate.serial:
            fields["serial"] = caller.certificate.serial[:_IDENTIFIER_MAX_CHARS]
    if presented is not None and presented is not caller:
        fields["via"] = presented.label
    fields["peer"] = get_peer()
    options = _write_options.get()
    if options is not None:
        _add_user(fields, options, caller)
    return fields


def _add_user(
    fields: dict[str, object], options: common_pb2.WriteOptions, caller: Principal | None
) -> None:
    actor = options.actor
    if options.HasField("session"):
        session = options.session
        # Without TLS, no caller has a role and each may do everything.
        if caller is None or caller.role in _ROLES_WITH_USERS:
            fields["protocol"] = session.protocol[:_IDENTIFIER_MAX_CHARS]
            fields["user"] = session.user[:_NAME_MAX_CHARS]
            if session.id:
                fields["session"] = session.id[:_IDENTIFIER_MAX_CHARS]
            if session.master:
                fields["master"] = session.master[:_NAME_MAX_CHARS]
        elif session.id and not actor:
            # A gateway may still run with the certificate of a service.
            actor = f"{session.protocol} session {session.id} of {session.user}"
    if actor:
        fields["actor"] = actor[:_NAME_MAX_CHARS]
    if options.HasField("principal"):
        fields["principal"] = options.principal.account_id[:_NAME_MAX_CHARS]
    elif options.on_behalf_of:
        fields["principal"] = options.on_behalf_of[:_NAME_MAX_CHARS]

"""Serves the calls that create an account, or change its passwords or its out-of-office reply."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.administration import accounts, out_of_office, passwords
from mailraft.accounts.administration.authority import (
    GLOBAL_AUTHORITY,
    NO_AUTHORITY,
    AdminAuthority,
)
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import (
    AdministrationError,
    AuthorityLimitError,
    InvalidValueError,
    NameInUseError,
    NotPermittedError,
)
from mailraft.accounts.administration.mailbox_setup import MailboxSetup
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import Consistency, errors
from mailraft.gateway.grpc.calls import GatewayCall
from mailraft.gateway.grpc.validation import check_current_request_id, check_size
from mailraft.v1 import identity_pb2 as pb
from mailraft.v1.common_pb2 import ReadOptions, WriteOptions
from mailraft.wire import limits
from mailraft.wire.addresses import MailAddress, is_valid_domain
from mailraft.wire.server import permissions
from mailraft.wire.server.access import Role
from mailraft.wire.server.permissions import Permission

_Mutation = pb.ProvisionAccountRequest | pb.ChangePasswordRequest | pb.UpdateOutOfOfficeRequest
# This table maps the fields of OutOfOffice to those of ReplyChange.
_REPLY_FIELDS: Final = {
    "enabled": "is_enabled",
    "subject": "subject",
    "text": "text_body",
    "html": "html_body",
    "first_day": "first_day",
    "last_day": "last_day",
    "time_zone": "time_zone",
}
_REQUEST_FIELDS: Final = {
    "password": "password",
    "max_bytes": "quota.max_bytes",
    "max_messages": "quota.max_messages",
    **{inner: f"reply.{field}" for field, inner in _REPLY_FIELDS.items()},
}


class ProvisioningServicer:
    """Calls accounts/administration with the role, the name and the scope of the caller."""

    def __init__(self, addresses: AddressResolver, master_users: Sequence[str]) -> None:
        self._addresses = addresses
        self._master_users = master_users

    async def ProvisionAccount(  # noqa: N802
        self, request: pb.ProvisionAccountRequest, call: GatewayCall
    ) -> pb.ProvisionAccountResponse:
        """Create an account with its password and its default mailboxes."""
        if request.write_options.HasField("principal"):
            raise errors.RightsMissingError("a principal cannot create an account")
        if request.write_options.incarnation:
            raise errors.BadFieldError(fields={"write_options.incarnation": "must be empty"})
        wanted = AccountLimits()
        if request.HasField("quota"):
            wanted = AccountLimits(request.quota.max_bytes, request.quota.max_messages)
        create = partial(
            accounts.create_account,
            await self._create_write_context(request, call),
            request.account_id,
            wanted,
            request.password if request.HasField("password") else None,
            setup=MailboxSetup(default_mailboxes=True),
            creation_id=request.request_id.hex(),
        )
        with _convert_refusals():
            try:
                created = await create()
            except NameInUseError, AuthorityLimitError:
                # A concurrent attempt of this request may have won, which the next one recognizes.
                created = await create()
        state = call.caller_client.session.state_of(created.account.account_id)
        return pb.ProvisionAccountResponse(
            account=created.account, warnings=created.warnings, state=state
        )

    async def ChangePassword(  # noqa: N802
        self, request: pb.ChangePasswordRequest, call: GatewayCall
    ) -> pb.ChangePasswordResponse:
        """Check, hash and store a password."""
        context = await self._create_write_context(request, call)
        with _convert_refusals():
            await passwords.set_password(
                context, request.account_id, request.password, name=request.name
            )
        return pb.ChangePasswordResponse()

    async def GetOutOfOffice(  # noqa: N802
        self, request: pb.GetOutOfOfficeRequest, call: GatewayCall
    ) -> pb.GetOutOfOfficeResponse:
        """Return the out-of-office reply of an account."""
        context = await self._create_context(request.account_id, request.read_options, call)
        with _convert_refusals():
            status = await out_of_office.get_reply(context, request.account_id)
        return pb.GetOutOfOfficeResponse(reply=_format_reply(status))

    async def UpdateOutOfOffice(  # noqa: N802
        self, request: pb.UpdateOutOfOfficeRequest, call: GatewayCall
    ) -> pb.UpdateOutOfOfficeResponse:
        """Change the fields of the out-of-office reply that the request has."""
        # The caller chooses the text of outgoing mail, as with a Sieve script.
        if call.caller is not None and permissions.is_limited(call.caller.permissions):
            for needed in (Permission.READ, Permission.SEND):
                permissions.require(call.caller.permissions, needed, "change an automatic reply")
        context = await self._create_write_context(request, call)
        values = {
            _REPLY_FIELDS[field.name]: value
            for field, value in request.reply.ListFields()
            if field.name in _REPLY_FIELDS
        }
        change = out_of_office.ReplyChange(**values)
        with _convert_refusals():
            status = await out_of_office.change_reply(
                context, request.account_id, change, etag=request.reply.etag
            )
        return pb.UpdateOutOfOfficeResponse(reply=_format_reply(status))

    async def _create_write_context(self, request: _Mutation, call: GatewayCall) -> AdminContext:
        check_current_request_id(request.request_id)
        options = request.write_options
        if options.ack or options.replicas or options.if_in_state:
            problem = "this call accepts only principal, incarnation and actor"
            raise errors.BadFieldError(fields={"write_options": problem})
        context = await self._create_context(request.account_id, options, call)
        client = context.client.for_actor(options.actor) if options.actor else context.client
        return replace(context, client=client, request_id=request.request_id)

    async def _create_context(
        self, account_id: str, options: ReadOptions | WriteOptions, call: GatewayCall
    ) -> AdminContext:
        check_size("account_id", account_id, limits.ACCOUNT_ID_MAX_BYTES)
        table = await self._addresses.read_table()
        context = AdminContext(
            call.caller_client,
            _choose_authority(account_id, call),
            policy=SharingPolicy.from_table(table),
            delimiter=table.delimiter,
            manages_admins=call.caller is not None and call.caller.role is Role.OPERATOR,
            master_users=self._master_users,
            look_up=self._addresses.look_up,
            scope=call.scope,
        )
        if options.HasField("principal"):
            principal = options.principal
            own = context.for_incarnation(principal.account_id, principal.incarnation).client
            user = await own.get_account(principal.account_id, consistency=Consistency.LINEARIZABLE)
            context = replace(context, authority=NO_AUTHORITY, manages_admins=False, user=user)
        if options.incarnation:
            context = context.for_incarnation(account_id, options.incarnation)
            # The lookup of a principal's own account would ignore this precondition.
            await context.client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        return context


def _choose_authority(account_id: str, call: GatewayCall) -> AdminAuthority:
    """Treat a caller with a limited scope like an admin of the account's domain."""
    domain = MailAddress.parse(account_id).domain
    if call.scope.is_limited and is_valid_domain(domain):
        return AdminAuthority((domain,))
    return GLOBAL_AUTHORITY


def _format_reply(status: out_of_office.ReplyStatus) -> pb.OutOfOffice:
    reply = status.reply
    return pb.OutOfOffice(
        enabled=reply.is_enabled,
        subject=reply.subject,
        text=reply.text_body,
        html=reply.html_body,
        first_day=reply.first_day.isoformat() if reply.first_day else "",
        last_day=reply.last_day.isoformat() if reply.last_day else "",
        time_zone=reply.time_zone,
        active=status.state == "active",
        warnings=status.warnings,
        etag=status.etag,
    )


@contextmanager
def _convert_refusals() -> Iterator[None]:
    try:
        yield
    except InvalidValueError as error:
        field = _REQUEST_FIELDS.get(error.field, "account_id")
        raise errors.BadFieldError(fields={field: error.message}) from None
    except NameInUseError as error:
        raise errors.AccountExistsError(error.message) from None
    except AuthorityLimitError as error:
        raise errors.LimitReachedError(error.message) from None
    except NotPermittedError as error:
        raise errors.AccountNotAllowedError(error.message) from None
    except AdministrationError as error:
        raise errors.FailedPreconditionError(error.message) from None

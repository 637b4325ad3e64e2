"""The methods of AsyncClient that log users in, provision accounts and deliver to addresses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.ids import request_ids
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.v1 import account_pb2, address_delivery_pb2, identity_pb2
from mailraft.wire import errors

# The gateway delays the refusal of a login, and may have to wait for a login back end.
LOGIN_DEADLINE_S: Final = 30.0
DELIVERY_DEADLINE_S: Final = 60.0


class IdentityCalls(ClientBase):
    """The part of the client API that applies the gateway's rules for users and addresses."""

    async def log_in(
        self,
        name: str = "",
        password: str | None = None,
        *,
        token: str | None = None,
        client_address: str = "",
        omit_profile: bool = False,
        deadline_s: float = LOGIN_DEADLINE_S,
    ) -> identity_pb2.LogInResponse:
        """Verify what a user has typed, or a token. Pass `user.principal` to for_principal.

        `client_address` is the IP address of the user's device, for the throttle. With
        `omit_profile`, the user's groups, shares and sender addresses are not read. Raises
        LoginFailedError, or RateLimitedError after too many failures.
        """
        if (password is None) == (token is None):
            raise ValueError("pass either a password or a token")
        request = identity_pb2.LogInRequest(
            name=name, client_address=client_address, omit_profile=omit_profile
        )
        if password is not None:
            request.password = password
        if token is not None:
            request.token = token
        response: identity_pb2.LogInResponse = await self._send(request, deadline_s)
        self._session.observe(response.user.principal.account_id, response.user.state)
        return response

    async def resolve_user(
        self,
        name: str,
        *,
        login_state: str | None = None,
        omit_profile: bool = False,
        deadline_s: float = LOGIN_DEADLINE_S,
    ) -> identity_pb2.User:
        """Return the principal, sender addresses and shares of a user, without a password.

        Raises AccountNotFoundError, or LoginFailedError if the user may not log in. With the
        `login_state` that log_in has returned, a revoked login also raises LoginFailedError, and a
        gateway that is too old to check it causes UnimplementedError. See log_in for
        `omit_profile`.
        """
        request = identity_pb2.ResolveUserRequest(
            name=name, login_state=login_state, omit_profile=omit_profile
        )
        response: identity_pb2.ResolveUserResponse = await self._send(request, deadline_s)
        if login_state is not None and not response.login_checked:
            raise errors.UnimplementedError("a gateway before 1.0.0 cannot check a login")
        self._session.observe(response.user.principal.account_id, response.user.state)
        return response.user

    async def provision_account(
        self,
        account_id: str,
        password: str | None = None,
        *,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        **args: Unpack[WriteArgs],
    ) -> identity_pb2.ProvisionAccountResponse:
        """Create an account with a password and the default mailboxes, within its domain's limits.

        Without either quota, the default applies. Raises AccountExistsError, LimitReachedError, or
        BadFieldError for an invalid address or a weak password.
        """
        request = identity_pb2.ProvisionAccountRequest(account_id=account_id, password=password)
        if max_bytes is not None or max_messages is not None:
            quota = account_pb2.Quota(max_bytes=max_bytes or 0, max_messages=max_messages or 0)
            request.quota.CopyFrom(quota)
        response: identity_pb2.ProvisionAccountResponse = await self._administer(request, args)
        self._session.observe(response.account.account_id, response.state)
        return response

    async def change_password(
        self, account_id: str, password: str, *, name: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Set the main or a named password from plain text. Raises BadFieldError if it is weak."""
        request = identity_pb2.ChangePasswordRequest(
            account_id=account_id, password=password, name=name
        )
        await self._administer(request, args)

    async def get_out_of_office(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> identity_pb2.OutOfOffice:
        """Return the out-of-office reply of an account. Raises AccountNotFoundError."""
        request = identity_pb2.GetOutOfOfficeRequest(
            account_id=account_id, read_options=self._build_read_options(account_id, args)
        )
        deadline_s = self._get_deadline_s(args)
        response: identity_pb2.GetOutOfOfficeResponse = await self._send(request, deadline_s)
        return response.reply

    async def update_out_of_office(
        self,
        account_id: str,
        *,
        enabled: bool | None = None,
        subject: str | None = None,
        text: str | None = None,
        html: str | None = None,
        first_day: str | None = None,
        last_day: str | None = None,
        time_zone: str | None = None,
        etag: str = "",
        **args: Unpack[WriteArgs],
    ) -> identity_pb2.OutOfOffice:
        """Change the out-of-office reply, and return it. None keeps a value, and "" removes it.

        Days have the form YYYY-MM-DD. Raises BadFieldError or EtagMismatchError.
        """
        reply = identity_pb2.OutOfOffice(
            enabled=enabled,
            subject=subject,
            text=text,
            html=html,
            first_day=first_day,
            last_day=last_day,
            time_zone=time_zone,
            etag=etag,
        )
        request = identity_pb2.UpdateOutOfOfficeRequest(account_id=account_id, reply=reply)
        response: identity_pb2.UpdateOutOfOfficeResponse = await self._administer(request, args)
        return response.reply

    async def deliver_to_addresses(
        self,
        raw: bytes,
        to: str | Sequence[str],
        *,
        sender: str = "",
        request_id: bytes = b"",
        deadline_s: float = DELIVERY_DEADLINE_S,
    ) -> Sequence[address_delivery_pb2.AddressResult]:
        """Deliver a message as LMTP does, with aliases and Sieve, and return each address's result.

        A failed recipient raises no error. To retry a deferred one without a duplicate for the
        other members of an alias, pass the same `request_id` in both calls.
        """
        request = address_delivery_pb2.DeliverToAddressesRequest(
            recipients=[to] if isinstance(to, str) else to,
            request_id=request_id or request_ids.next(),
            sender=sender,
            raw=raw,
        )
        response: address_delivery_pb2.DeliverToAddressesResponse
        response = await self._send(request, deadline_s)
        for result in response.results:
            for each in result.destinations:
                self._session.observe(each.account_id, each.state)
        return list(response.results)

    async def _administer(self, request: Any, args: WriteArgs) -> Any:
        request.request_id = calls.get_request_id(args)
        request.write_options.CopyFrom(self._build_write_options(args, request.account_id))
        return await self._send(request, self._get_deadline_s(args))

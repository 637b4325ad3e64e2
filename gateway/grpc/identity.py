"""Serves LogIn and ResolveUser."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.typed import extract_address
from mailraft.accounts.domains.cache import as_one_request
from mailraft.accounts.logins.profile import ProfileReader
from mailraft.client import AsyncClient, errors
from mailraft.gateway.auth.authenticator import SecretKind
from mailraft.gateway.auth.logins import (
    AccountDisabledError,
    AuthenticatedUser,
    AuthenticationError,
    CallingService,
    LoginCredentials,
    LoginManager,
    LoginResult,
    LoginThrottledError,
)
from mailraft.gateway.auth.throttle import FAILURE_DECAY_S
from mailraft.gateway.grpc.calls import GatewayCall
from mailraft.gateway.grpc.login_states import decode_login_state, encode_login_state
from mailraft.gateway.grpc.validation import check_size
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.v1 import identity_pb2 as pb
from mailraft.v1.account_pb2 import Account
from mailraft.v1.common_pb2 import Principal

LISTENER: Final = "grpc"
NAME_MAX_BYTES: Final = 1_024
SECRET_MAX_BYTES: Final = 64 * 1024


class IdentityServicer:
    """Identifies the users of services. With `default_mailboxes`, a first login creates those."""

    def __init__(
        self,
        client: AsyncClient,
        addresses: AddressResolver,
        logins: LoginManager,
        *,
        default_mailboxes: bool,
    ) -> None:
        self._client = client
        self._addresses = addresses
        self._logins = logins
        self._default_mailboxes = DefaultMailboxes(client) if default_mailboxes else None

    async def LogIn(self, request: pb.LogInRequest, call: GatewayCall) -> pb.LogInResponse:  # noqa: N802
        """Verify a password or a token, and return its user."""
        credentials = _parse_credentials(request)
        if (
            credentials.kind is SecretKind.TOKEN
            and credentials.kind not in self._logins.secret_kinds
        ):
            problem = "the gateway accepts no tokens, because login_backends does not list oauth"
            raise errors.BadFieldError(fields={"token": problem})
        peer = _parse_client_address(request.client_address)
        service = CallingService(str(call.caller or "service"), call.scope)
        with as_one_request():
            with _convert_refusals():
                user, account = await self._logins.log_in_with_account(
                    credentials, peer, LISTENER, service
                )
            await self._provide_mailboxes(user)
            described = await self._describe(user, call, account, omit_profile=request.omit_profile)
        is_external = (user.master or user).password_name is None
        return pb.LogInResponse(
            user=described,
            password_name=user.password_name or "",
            master_account_id=user.master.account_id if user.master else "",
            login_state=encode_login_state(user),
            external_password=is_external and credentials.kind is SecretKind.PASSWORD,
        )

    async def ResolveUser(  # noqa: N802
        self, request: pb.ResolveUserRequest, call: GatewayCall
    ) -> pb.ResolveUserResponse:
        """Return the user who has a name, unless the request names a login that is revoked."""
        if not request.name:
            raise errors.BadFieldError(fields={"name": "must not be empty"})
        name = _parse_name(request.name)
        is_refresh = request.HasField("login_state")
        with as_one_request():
            with _convert_refusals():
                if is_refresh:
                    login = decode_login_state(request.login_state)
                    user, account = await self._refresh(name, login, call)
                else:
                    user, account = await self._logins.resolve_with_account(name, call.scope)
                    await self._provide_mailboxes(user)
            described = await self._describe(user, call, account, omit_profile=request.omit_profile)
        return pb.ResolveUserResponse(user=described, login_checked=is_refresh)

    async def _refresh(self, name: str, login: AuthenticatedUser, call: GatewayCall) -> LoginResult:
        # The check comes first, because resolving would recreate a deleted user of a back end.
        if not await self._logins.is_revoked(login, call.scope):
            result = await self._logins.resolve_with_account(name, call.scope)
            user = result.user
            if (user.account_id, user.incarnation) == (login.account_id, login.incarnation):
                return result
        raise errors.LoginFailedError(
            "the login has expired or was revoked", metadata={"revoked": "true"}
        )

    async def _provide_mailboxes(self, user: AuthenticatedUser) -> None:
        if self._default_mailboxes is not None:
            await self._default_mailboxes.provide_for_login(user.account_id, user.incarnation)

    async def _describe(
        self,
        user: AuthenticatedUser,
        call: GatewayCall,
        known: Account | None = None,
        *,
        omit_profile: bool,
    ) -> pb.User:
        if omit_profile:
            principal = Principal(account_id=user.account_id, incarnation=user.incarnation)
            state = self._client.session.state_of(user.account_id)
            return pb.User(principal=principal, state=state)
        reader = ProfileReader(
            self._client,
            call.caller_client,
            self._addresses,
            self._logins.list_backend_addresses,
            call.scope,
        )
        return await reader.read(user.account_id, user.incarnation, known)


def _parse_name(typed: str) -> str:
    check_size("name", typed, NAME_MAX_BYTES)
    return extract_address(typed)


def _parse_credentials(request: pb.LogInRequest) -> LoginCredentials:
    name = _parse_name(request.name)
    if request.HasField("token"):
        check_size("token", request.token, SECRET_MAX_BYTES)
        return LoginCredentials("", request.token, name, SecretKind.TOKEN)
    if not request.HasField("password"):
        raise errors.BadFieldError(fields={"password": "either it or a token is required"})
    check_size("password", request.password, SECRET_MAX_BYTES)
    return LoginCredentials(name, request.password)


def _parse_client_address(text: str) -> str:
    if not text:
        return ""
    try:
        # The zone of an IPv6 address is free text, which does not belong in the log.
        address = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        problem = "must be one IP address, without a port"
        raise errors.BadFieldError(fields={"client_address": problem}) from None
    return str(getattr(address, "ipv4_mapped", None) or address)


@contextmanager
def _convert_refusals() -> Iterator[None]:
    try:
        yield
    except LoginThrottledError:
        raise errors.RateLimitedError(
            "too many logins have failed; try again later",
            retry_after_ms=round(FAILURE_DECAY_S * 1000),
        ) from None
    except AccountDisabledError:
        raise errors.LoginFailedError(
            "the account is disabled, or its domain is suspended", metadata={"disabled": "true"}
        ) from None
    except AuthenticationError:
        raise errors.LoginFailedError("the name or the credentials are wrong") from None

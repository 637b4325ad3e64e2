"""Logs users in: asks the back ends in order, throttles guessing and authorizes master users."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal, NamedTuple

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.restore_gate import EmptyClusterError, RestoreInProgressError
from mailraft.accounts.domains.cache import as_one_request
from mailraft.accounts.domains.stages import AccountNotMovedError, read_is_served_here
from mailraft.accounts.logins.revocation import find_revocation
from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import AsyncClient, Consistency
from mailraft.gateway.auth.accounts import provide_account
from mailraft.gateway.auth.authenticator import (
    Accepted,
    AuthenticationRequest,
    Authenticator,
    BackendUnavailableError,
    Refusal,
    SecretKind,
)
from mailraft.gateway.auth.calls import BackendCalls
from mailraft.gateway.auth.groups import GroupSynchronizer
from mailraft.gateway.auth.identity import IdentityResolver
from mailraft.gateway.auth.recipients import BackendUser, ExternalRecipients
from mailraft.gateway.auth.store import STORE, StoreAuthenticator, read_account
from mailraft.gateway.auth.throttle import LoginThrottle, ThrottledUser, get_network
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.v1 import account_pb2, common_pb2
from mailraft.wire import errors, limits
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
    has_control_characters,
)
from mailraft.wire.name_search import SUBSTITUTE_DOMAIN, TEAM_ATTRIBUTE
from mailraft.wire.server.account_scope import ALL, AccountScope

log = logging.getLogger(__name__)

# Only this server makes its calls with the principal of a delegate, so no other may admit one.
_DELEGATE_LISTENER = "managesieve"
# These listeners open no mailbox, so they also admit the users who are still on an old server.
_LISTENERS_WITHOUT_MAILBOXES = frozenset({"web", "postfix_sasl"})

LoginOutcome = Literal["ok", "wrong", "limited", "denied", "disabled", "unavailable"]


@dataclass(frozen=True, slots=True)
class LoginOptions:
    """The login back ends in the order in which they are asked, and the master users.

    A master user can log in as any other user with SASL's authorization identity, or with the login
    name `user*master`, in which `*` is `master_separator`. The back ends are asked about recipients
    in the gateway's domains and in `recipient_domains`.
    """

    backends: Sequence[Authenticator | Literal["store"]] = (STORE,)
    master_users: Sequence[str] = ()
    master_separator: str = "*"
    recipient_domains: Sequence[str] = ()
    accepts_device_passwords: bool = True

    @property
    def external_backends(self) -> Sequence[Authenticator]:
        """The back ends other than the store."""
        return [each for each in self.backends if isinstance(each, Authenticator)]


@dataclass(frozen=True, slots=True)
class LoginCredentials:
    """What a client has sent to log in.

    `authorization_id` names the user as whom the client wants to act, if it has named one.
    `mechanism` is the SASL mechanism, or empty for a command such as IMAP's LOGIN.
    """

    name: str
    secret: str = field(repr=False)
    authorization_id: str = ""
    kind: SecretKind = SecretKind.PASSWORD
    mechanism: str = ""


class CallingService(NamedTuple):
    """A service that logs its users in through the API, and the accounts that it may use."""

    name: str
    scope: AccountScope = ALL


class AuthenticatedUser(NamedTuple):
    """The account to which a login gives access, and how the user was authenticated.

    The incarnation distinguishes the account from a later account with the same id. `modseq` is the
    account's highest modseq at the time of the login. `password_name` names the password in the
    store that was used, and is None if another back end or a master user's credentials were used.
    `master` is the master user who has logged in as this user, if any. With `is_delegated`, it is
    instead an ordinary user, who may do only what this account has granted.
    `previous_login_ms` is the last login that the store had recorded before this one.
    `expire_time_ms` is the time at which the user's token expires, or 0. `session_id` identifies
    the login in the mail log and in the deletion log.
    """

    account_id: str
    incarnation: str
    modseq: int = 0
    password_name: str | None = None
    master: AuthenticatedUser | None = None
    is_delegated: bool = False
    previous_login_ms: int = 0
    expire_time_ms: int = 0
    session_id: str = ""

    def describe_session(self, protocol: str) -> common_pb2.UserSession:
        """Return the login as the deletion log records it."""
        master = self.master.account_id if self.master else ""
        return common_pb2.UserSession(
            protocol=protocol, id=self.session_id, user=self.account_id, master=master
        )

    @property
    def delegate(self) -> AuthenticatedUser | None:
        """The user to whose rights the session is limited, or None if it has all rights."""
        return self.master if self.is_delegated else None


class LoginResult(NamedTuple):
    """A successful login. `account` is the user's account, if the login knows its current state."""

    user: AuthenticatedUser
    account: account_pb2.Account | None


class LoginAttempt(NamedTuple):
    """The record of one login attempt, for the metrics and the logs.

    `account` is empty if the login name is unknown, because the user may have typed a password
    there. If a client tries to act as another user, `account` is that user and `master` is the
    account whose credentials it has sent. `backend` is the back end that accepted the credentials.
    `name` is the login name as the client sent it, and `user` the result of a successful login.
    `service` names the certificate of a service that has passed the credentials on.
    """

    listener: str
    account: str
    peer: str
    outcome: LoginOutcome
    master: str = ""
    backend: str = ""
    mechanism: str = ""
    name: str = ""
    user: AuthenticatedUser | None = None
    service: str = ""


class AuthenticationError(Exception):
    """The login was rejected, normally because the name or the password is wrong."""

    outcome: LoginOutcome = "wrong"


class LoginThrottledError(AuthenticationError):
    """The password was not checked, because too many recent logins have failed.

    Servers must report this as a temporary failure, or mail clients discard a correct password.
    """

    outcome = "limited"


class AuthorizationError(AuthenticationError):
    """The credentials are valid, but do not permit a login as the requested user."""

    outcome = "denied"


class AccountDisabledError(AuthenticationError):
    """The credentials are valid, but the account is disabled or suspended.

    This is not a wrong password, so the devices of a disabled user do not get an address banned.
    """

    outcome = "disabled"


@dataclass(slots=True)
class _Progress:
    """One login in progress, with what is known about it so far."""

    credentials: LoginCredentials
    peer: str
    listener: str
    service: CallingService | None = None
    account_id: str = ""
    master_id: str = ""
    backend: str = ""
    user_name: str = ""  # This is the user's name according to the back end.
    account: account_pb2.Account | None = None  # The credentials belong to this account.

    @property
    def scope(self) -> AccountScope:
        return self.service.scope if self.service else ALL

    @property
    def network(self) -> str:
        """The key under which the throttle counts the failures of the client."""
        network = get_network(self.peer)
        if self.service is None:
            return network
        if not self.peer:
            # With one count for the service, one user could lock all others out.
            client = fold(self.credentials.name) or hash(self.credentials.secret)
            return f"{self.service.name} user {client}"
        # One tenant's service must not lock an address out of the accounts of other tenants.
        return f"{self.service.name} {network}" if self.scope.is_limited else network

    @property
    def logged_peer(self) -> str:
        """The client in the logs. fail2ban must not ban an address that a service has stated."""
        if self.service is None:
            return self.peer
        if not self.peer:
            return self.service.name
        return f"{self.service.name} for {self.peer}"


class LoginManager:
    """Performs the logins of all protocols. `record` is called once for each login attempt."""

    def __init__(
        self,
        mail: AsyncClient,
        addresses: AddressResolver,
        record: Callable[[LoginAttempt], None] = lambda _: None,
        now: Callable[[], float] = time.monotonic,
        *,
        options: LoginOptions | None = None,
        metrics: GatewayMetrics | None = None,
    ) -> None:
        options, metrics = options or LoginOptions(), metrics or GatewayMetrics()
        self._client, self._addresses, self._record = mail, addresses, record
        self._throttle = LoginThrottle(now)
        # Only the exact ids have the privilege: `admin@example.org` can be another user's account.
        self._master_ids = frozenset(options.master_users)
        self._master_names = {addresses.canonicalize(each) for each in options.master_users}
        self._master_separator = options.master_separator
        self._recipient_domains = {ascii_domain(each) for each in options.recipient_domains}
        store = StoreAuthenticator(mail, options.accepts_device_passwords)
        backends = [each if isinstance(each, Authenticator) else store for each in options.backends]
        self._chain = [BackendCalls(each, "login", metrics) for each in backends]
        self._uses_store = any(each.name == STORE for each in backends)
        domains = [*addresses.domains, *options.recipient_domains]
        recipients = ExternalRecipients(
            options.external_backends, domains, metrics, get_table=lambda: addresses.table
        )
        self._recipients = recipients
        self._has_external_backends = bool(options.external_backends)
        self._create_identities = partial(IdentityResolver, mail, addresses, recipients)
        self.groups = GroupSynchronizer(
            mail, backends, addresses.domains, self._create_identities, metrics
        )
        self.secret_kinds = frozenset(each.secret_kind for each in backends)
        self.error_challenge_fields: Mapping[str, str] = {
            key: value for each in backends for key, value in each.error_challenge_fields.items()
        }

    async def log_in(
        self,
        credentials: LoginCredentials,
        peer: str,
        listener: str,
        service: CallingService | None = None,
    ) -> AuthenticatedUser:
        """Verify the credentials, and return the account to which they give access.

        `peer` is the client's IP address, and `listener` names the protocol for the metrics and the
        logs. Raises AuthenticationError, after a delay that grows with each failure. Raises
        MailraftError if the store or a back end fails, which servers must report as temporary. That
        includes AccountNotMovedError, which is raised only for valid credentials.

        A `service` may leave `peer` empty. Accounts outside its scope appear not to exist.
        """
        return (await self.log_in_with_account(credentials, peer, listener, service)).user

    async def log_in_with_account(
        self,
        credentials: LoginCredentials,
        peer: str,
        listener: str,
        service: CallingService | None = None,
    ) -> LoginResult:
        """Run `log_in`, and also return the account, so that the caller need not read it again."""
        progress = _Progress(self._split_master_name(credentials), peer, listener, service)
        with as_one_request():
            user = await self._log_in(progress)
        # A master user has logged in to another account, and groups are stored after the read.
        is_current = user.master is None and not self.groups.is_enabled
        return LoginResult(user, progress.account if is_current else None)

    async def _log_in(self, progress: _Progress) -> AuthenticatedUser:
        listener = progress.listener
        try:
            await self._addresses.read_table()
            if listener == _DELEGATE_LISTENER:
                progress.credentials = await self._split_delegate_name(progress.credentials)
            user = await self._authenticate(progress)
            await self.groups.refresh(
                user.account_id, user.incarnation, progress.user_name, progress.backend
            )
            user = await self._authorize(progress, user)
            if listener not in _LISTENERS_WITHOUT_MAILBOXES:
                await self._check_has_moved(user.account_id)
        except AuthenticationError as error:
            doubt = await self._find_doubt(progress) if error.outcome != "limited" else None
            self._record_attempt(progress, "unavailable" if doubt else error.outcome)
            await asyncio.sleep(self._throttle.get_delay_s(progress.network))
            if doubt:
                raise doubt from None
            raise
        except AccountNotMovedError:
            # The outcome "unavailable" would make a planned migration look like an outage.
            self._record_attempt(progress, "disabled")
            raise
        except errors.MailraftError:
            self._record_attempt(progress, "unavailable")
            raise
        user = user._replace(session_id=generate_session_id())
        self._record_attempt(progress, "ok", user)
        return user

    async def _find_doubt(self, progress: _Progress) -> errors.MailraftError | None:
        """Return a temporary error if a restore may still bring the account or its password.

        All refusals get it, so that it does not reveal which accounts exist.
        """
        try:
            await self._confirm_no_restore(progress.account_id)
        except errors.MailraftError as error:
            return error
        return None

    async def _confirm_no_restore(self, seen_name: str = "") -> None:
        gate = self._addresses.gate
        if gate is not None:
            with suppress(EmptyClusterError):  # Only mail is deferred in an empty cluster.
                await gate.confirm_absence(seen_name)

    async def admit_bearer(self, bearer: BackendUser) -> AuthenticatedUser:
        """Return the account that a token would open, for a user whom the caller has verified.

        Raises the errors of `log_in`. The caller records the attempt.
        """
        progress = _Progress(LoginCredentials("", "", kind=SecretKind.TOKEN), "", "")
        await self._addresses.read_table()
        account = await self._find_accepted_account(progress, bearer.backend, Accepted(bearer.name))
        user = self._admit(account)
        await self.groups.refresh(user.account_id, user.incarnation, bearer.name)
        return user

    async def resolve(self, name: str, scope: AccountScope = ALL) -> AuthenticatedUser:
        """Return the user with a login name, for a caller who needs no credentials.

        Raises AccountNotFoundError, also outside the scope, AccountDisabledError and
        AccountNotMovedError.
        """
        return (await self.resolve_with_account(name, scope)).user

    async def resolve_with_account(self, name: str, scope: AccountScope = ALL) -> LoginResult:
        """Run `resolve`, and also return the account, so that the caller need not read it again."""
        account_id = await self._addresses.find_login_account(name)
        account_id = account_id or await self._find_external_account(name)
        if not account_id or account_id not in scope:
            await self._confirm_no_restore()
            raise errors.AccountNotFoundError("no user has this name")
        if self._addresses.table.is_suspended(MailAddress.parse(name).domain):
            raise AccountDisabledError
        account = await read_account(self._client, account_id)
        if account is None:
            # An account that was deleted after the first lookup must not be created again.
            if await self._find_external_account(name) != account_id:
                raise errors.AccountNotFoundError("no user has this name")
            account = await self._open_account(account_id)
        await self.groups.refresh(account.account_id, account.incarnation)
        user = self._admit(account)
        await self._check_has_moved(account.account_id)
        # Groups are stored after the read.
        return LoginResult(user, None if self.groups.is_enabled else account)

    async def is_revoked(self, user: AuthenticatedUser, scope: AccountScope = ALL) -> bool:
        """Return whether an earlier login has become invalid, without asking external back ends."""
        if user.account_id not in scope or 0 < user.expire_time_ms <= time.time() * 1000:
            return True
        if master := user.master:
            if master.account_id not in self._master_ids:
                return True
            if await self.is_revoked(master, scope):
                return True
        await self._addresses.read_table()
        if self._addresses.table.is_account_suspended(user.account_id):
            return True
        client = self._client.for_incarnation(user.account_id, user.incarnation)
        try:
            state = await client.get_login_state(user.account_id)
        except errors.AccountNotFoundError:
            return True
        return find_revocation(state, user.modseq, user.password_name) is not None

    async def _check_has_moved(self, account_id: str) -> None:
        """Raise AccountNotMovedError while an old server assigns the UIDs of an account."""
        if not await read_is_served_here(self._client, self._addresses.table, account_id):
            raise AccountNotMovedError

    async def list_backend_addresses(self, account_id: str) -> Sequence[str]:
        """Return the addresses that the back ends list for the user of an account's name."""
        name = account_id.removesuffix(f"@{SUBSTITUTE_DOMAIN}")
        return [
            address.to_unquoted()
            for backend in self._recipients.backends
            for address in await self._recipients.list_addresses(BackendUser(name, backend)) or ()
        ]

    async def _find_external_account(self, name: str) -> str:
        """Return the account, existing or not, that the back ends assign to a name, or ""."""
        if not self._has_external_backends or not name or has_control_characters(name):
            return ""
        account_id = await self._create_identities().find_login_account(name)
        return account_id or await self._addresses.find_login_account(name, query_backends=True)

    async def _check_claimed_scope(self, progress: _Progress) -> None:
        """Refuse a name outside the scope before any back end sees its password."""
        name = progress.credentials.name
        account_id = progress.account_id or await self._find_external_account(name)
        candidates = (
            [account_id] if account_id else [fold(name), self._addresses.canonicalize(name)]
        )
        if any(each in progress.scope for each in candidates):
            return
        # These failures are throttled like any others, but must not lock the real user out.
        stranger = (fold(name), "outside the scope")
        if not self._throttle.admit(progress.network, stranger):
            raise LoginThrottledError
        self._throttle.record_failure(progress.network, stranger)
        raise AuthenticationError

    async def _check_accepted_scope(
        self, progress: _Progress, user: BackendUser, claimed: ThrottledUser
    ) -> None:
        """Fail like a wrong password if a back end has named a user outside the scope."""
        if await self._find_backend_account(user, progress.credentials) not in progress.scope:
            self._throttle.record_failure(progress.network, claimed)
            raise AuthenticationError

    async def _find_backend_account(self, user: BackendUser, credentials: LoginCredentials) -> str:
        if credentials.kind is SecretKind.TOKEN:
            return await self._create_identities().find_token_account(user)
        return await self._create_identities().find_account(user, credentials.name)

    def _split_master_name(self, credentials: LoginCredentials) -> LoginCredentials:
        """Convert the login name `user*master` to the two identities of SASL."""
        if not self._master_ids or credentials.authorization_id not in ("", credentials.name):
            return credentials
        user, _, master = credentials.name.rpartition(self._master_separator)
        if user and self._addresses.canonicalize(master) in self._master_names:
            return replace(credentials, name=master, authorization_id=user)
        return credentials

    async def _split_delegate_name(self, credentials: LoginCredentials) -> LoginCredentials:
        """Convert `owner*user` to the two identities of SASL, unless it is a login name itself."""
        owner, _, user = credentials.name.rpartition(self._master_separator)
        if (
            owner
            and credentials.authorization_id in ("", credentials.name)
            and await self._addresses.find_login_account(owner)
            # Without local domains, `info@example.org*alice` is an address of the account `info`.
            and self._master_separator
            not in await self._addresses.find_login_account(credentials.name)
        ):
            return replace(credentials, name=user, authorization_id=owner)
        return credentials

    async def _authenticate(self, progress: _Progress) -> AuthenticatedUser:
        """Return the user to whom the credentials belong."""
        credentials, account, claimed = progress.credentials, None, None
        if credentials.kind is SecretKind.PASSWORD:
            account = await self._find_login_account(credentials.name, progress.network)
            # An unknown name is also throttled, so that a client cannot tell it from an account.
            claimed = _identify(account) if account else self._identify_unknown(credentials.name)
            progress.account_id = account.account_id if account else ""
            if progress.scope.is_limited:
                await self._check_claimed_scope(progress)
        name = credentials.name
        if credentials.kind is SecretKind.PASSWORD:
            name = await self.translate_login_name(name, progress.account_id)
        request = AuthenticationRequest(
            name, credentials.secret, progress.peer, progress.listener, account
        )
        backend, accepted = await self._query_backends(request, progress, claimed)
        if progress.scope.is_limited and not accepted.incarnation:
            await self._check_accepted_scope(progress, BackendUser(accepted.name, backend), claimed)
        account = await self._find_accepted_account(progress, backend, accepted, account)
        user = self._admit(account)
        progress.account = account
        # Without an address, the user of a service cannot be told from a stranger.
        if progress.peer or progress.service is None:
            self._throttle.trust(progress.network, _identify(account))
            if request.account is None and claimed:  # Only the back end knows this login name.
                self._throttle.trust(progress.network, claimed)
        modseq = accepted.modseq or user.modseq
        return user._replace(
            modseq=modseq,
            password_name=accepted.password_name,
            expire_time_ms=accepted.expire_time_ms,
        )

    async def _find_accepted_account(
        self,
        progress: _Progress,
        backend: Authenticator,
        accepted: Accepted,
        account: account_pb2.Account | None = None,
    ) -> account_pb2.Account:
        """Return the account of an accepted user. `account` is the one of the login name."""
        progress.backend, progress.user_name = backend.name, accepted.name
        credentials = progress.credentials
        login_domain = MailAddress.parse(credentials.name or accepted.name).domain
        if self._addresses.table.is_suspended(login_domain):
            raise AccountDisabledError
        if account is None or not accepted.incarnation:
            account = await self._provide_account(BackendUser(accepted.name, backend), credentials)
        progress.account_id = account.account_id
        # No page or command could show that a back end still has the team's former shared login.
        if TEAM_ATTRIBUTE in account.attributes and not accepted.incarnation:
            raise AuthorizationError
        return account

    async def translate_login_name(self, name: str, account_id: str) -> str:
        """Return a login name as the external back ends know it, which is without an alias domain.

        `account_id` is the existing account of that name, or empty.
        """
        address = MailAddress.parse(name)
        target = self._addresses.table.get_alias_target(address.domain)
        if not (target and self._has_external_backends) or fold(account_id) == fold(name):
            return name
        # The back end is also asked for the password, which then reports the failure.
        with suppress(BackendUnavailableError):
            if await self._recipients.look_up(address):
                return name
        return name.removesuffix(address.domain) + target

    async def _open_account(self, account_id: str) -> account_pb2.Account:
        table = self._addresses.table
        if table.is_account_suspended(account_id):
            raise AccountDisabledError
        try:
            await self._addresses.check_restore()
        except RestoreInProgressError:
            # A new account would take the place of the one in the backup.
            if await read_account(self._client, account_id) is None:
                raise
        return await provide_account(self._client, account_id, table)

    async def _provide_account(
        self, user: BackendUser, credentials: LoginCredentials
    ) -> account_pb2.Account:
        """Return the account of a user whom a back end has accepted, and create it if necessary."""
        account_id = await self._find_backend_account(user, credentials)
        if credentials.kind is not SecretKind.TOKEN:
            return await self._open_account(account_id)
        domain = MailAddress.parse(account_id).domain  # A new local account has no domain.
        is_served = domain in self._recipient_domains or self._addresses.table.is_hosted(domain)
        if is_served or domain in ("", SUBSTITUTE_DOMAIN):
            return await self._open_account(account_id)
        # OpenID providers also issue tokens to guests, who must not be able to relay mail.
        if account := await read_account(self._client, account_id):
            return account
        log.warning(
            "the user of a token has no account, and none is created because the user's domain is "
            "not stored, and in neither domains nor login_recipient_domains"
        )
        raise AuthorizationError

    async def _query_backends(
        self, request: AuthenticationRequest, progress: _Progress, claimed: ThrottledUser
    ) -> tuple[Authenticator, Accepted]:
        """Return the first back end that accepts the credentials, and its verdict."""
        throttle = self._throttle
        network = progress.network
        kind = progress.credentials.kind
        chain = [each for each in self._chain if _can_verify(each.backend, request, kind)]
        # A client that invents names must not get a turn for each of them.
        owner = progress.account_id or network
        refused_by: list[str] = []
        outage: BackendUnavailableError | None = None
        if not throttle.admit(network, claimed):
            raise LoginThrottledError
        for calls in chain:
            backend = calls.backend
            try:
                async with calls.acquire_slot(owner):
                    # Other logins may have failed while this one was waiting.
                    if not throttle.admit(network, claimed):
                        raise LoginThrottledError
                    if not throttle.may_query(backend.name, network, claimed):
                        continue
                    verdict = await calls.run(backend.authenticate(request), _get_outcome)
            except BackendUnavailableError as error:
                outage = error
                continue
            if isinstance(verdict, Accepted):
                throttle.forget_refusals(refused_by, claimed)
                return backend, verdict
            throttle.record_refusal(backend.name, claimed)
            refused_by.append(backend.name)
        if outage is not None:
            raise outage
        throttle.record_failure(network, claimed)
        raise AuthenticationError if len(refused_by) == len(chain) else LoginThrottledError

    async def _authorize(self, progress: _Progress, user: AuthenticatedUser) -> AuthenticatedUser:
        """Apply the authorization identity (RFC 4422 section 3.4.1) to an authenticated user."""
        name, own_id = progress.credentials.authorization_id, user.account_id
        if name in ("", progress.credentials.name):
            return user
        if progress.credentials.kind is SecretKind.TOKEN and fold(name) == fold(progress.user_name):
            return user
        is_master = own_id in self._master_ids
        account_id = await self._addresses.find_login_account(name)
        if account_id != own_id and not (account_id and is_master):
            account_id = (
                await self._create_identities().find_login_account(name)
                or account_id
                or await self._addresses.find_login_account(name, query_backends=True)
            )
        if account_id == own_id:
            return user
        progress.account_id, progress.master_id = account_id, own_id
        if account_id and not is_master and progress.listener == _DELEGATE_LISTENER:
            return await self._admit_delegate(user, account_id)
        if not account_id or not is_master or account_id not in progress.scope:
            raise AuthorizationError
        account = await self._open_account(account_id)
        await self.groups.refresh(account.account_id, account.incarnation)
        return self._admit(account)._replace(master=user)

    async def _admit_delegate(self, user: AuthenticatedUser, owner_id: str) -> AuthenticatedUser:
        """Let a user who administers a whole account, such as a team, edit its Sieve scripts."""
        owner = await read_account(self._client, owner_id)
        if owner is None or not owner.grants:
            raise AuthorizationError
        shares = ShareFinder(self._client).for_user(user.account_id, user.incarnation)
        view = self._client.for_principal(await shares.get_principal())
        if "a" not in (await view.get_my_rights(owner_id, consistency=Consistency.LEASE)).rights:
            raise AuthorizationError
        return self._admit(owner)._replace(master=user, is_delegated=True)

    def _admit(self, account: account_pb2.Account) -> AuthenticatedUser:
        """Return the identity of an account that a login uses, whichever back end verified it."""
        if account.disabled or self._addresses.table.is_account_suspended(account.account_id):
            raise AccountDisabledError
        return AuthenticatedUser(
            account.account_id,
            account.incarnation,
            account.highest_modseq,
            previous_login_ms=account.last_login_time_ms,
        )

    async def _find_login_account(self, name: str, network: str) -> account_pb2.Account | None:
        """Return the existing account against whose passwords a login name is checked."""
        # A read under the leader's lease suffices, because a linearizable one follows: the store's
        # check of the password, or the read of the account that another back end has named.
        if account := await self._addresses.read_login_account(name):
            return account
        account_id = ""
        # A password in the store also works with an address that only a back end knows.
        if (
            self._uses_store
            and MailAddress.parse(name).domain
            and self._throttle.admit(network, None)
        ):
            # The back end is also asked for the password, which then reports the failure.
            with suppress(BackendUnavailableError, UnusableNameError):
                account_id = await self._addresses.find_login_account(name, query_backends=True)
        return await read_account(self._client, account_id) if account_id else None

    def _identify_unknown(self, name: str) -> ThrottledUser:
        # LDAP ignores these differences (RFC 4518), so they must not give a fresh failure count.
        name = unicodedata.normalize("NFKC", name[: limits.ACCOUNT_ID_MAX_BYTES + 1])
        return self._addresses.canonicalize(" ".join(name.split())), ""

    def _record_attempt(
        self, progress: _Progress, outcome: LoginOutcome, user: AuthenticatedUser | None = None
    ) -> None:
        self._record(
            LoginAttempt(
                progress.listener,
                progress.account_id,
                progress.logged_peer,
                outcome,
                progress.master_id,
                progress.backend,
                progress.credentials.mechanism,
                progress.credentials.name,
                user,
                progress.service.name if progress.service else "",
            )
        )


def generate_session_id() -> str:
    """Return the identifier of a new login. It is not a secret, and appears in logs."""
    return secrets.token_hex(8)


def _identify(account: account_pb2.Account) -> ThrottledUser:
    return account.account_id, account.incarnation


def _can_verify(backend: Authenticator, request: AuthenticationRequest, kind: SecretKind) -> bool:
    """Return whether the credentials could be valid for the back end."""
    # LDAP treats a bind with an empty password as anonymous, and reports success (RFC 4513).
    if backend.secret_kind is not kind or not request.secret:
        return False
    if backend.name == STORE or kind is SecretKind.TOKEN:
        return True
    # C libraries would cut a password at a NUL character.
    return (
        0 < len(request.name) <= limits.ACCOUNT_ID_MAX_BYTES
        and not has_control_characters(request.name)
        and "\0" not in request.secret
    )


def _get_outcome(verdict: Accepted | Refusal) -> str:
    return "accepted" if isinstance(verdict, Accepted) else verdict.value

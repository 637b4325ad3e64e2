"""The handlers of LoginService, which manages passwords and aliases."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace

from mailraft.common.concurrency import wait_shielded
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, stale_routes, validate
from mailraft.node.services.accounts import scoped_listing
from mailraft.node.services.accounts.login_state import LastLoginWriter
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.names.pointers import prepare_name
from mailraft.node.services.writing import mutations
from mailraft.passwords import hashes as passwords
from mailraft.v1 import common_pb2
from mailraft.v1 import login_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, tokens
from mailraft.wire.alias_etags import ETAG_MAX_BYTES, compute_alias_etag
from mailraft.wire.fairness.account_shares import AccountShares
from mailraft.wire.fairness.slots import FairSlots
from mailraft.wire.memory import process_budget
from mailraft.wire.server import access

# Verifying a password is expensive in CPU time and memory, so checks run one at a time and their
# queue is bounded. One account can fill half of it.
CHECKS_WAITING_MAX = 64
# Mail clients log in repeatedly, so successful checks are cached, up to this time and this number
# of entries.
SUCCESS_CACHE_TTL_S, SUCCESS_CACHE_ENTRIES_MAX = 600.0, 50_000
# A login waits at most this long for its rehash to be committed.
REHASH_TIMEOUT_S = 2.0
_DIGEST_BYTES = 150  # This includes the overhead of an entry in a set.
_HASH_BYTES = passwords.MEMORY_KIB * 1024
_HASH_MEMORY = process_budget.get_pool("password_hashing", _HASH_BYTES)
_LINEARIZABLE = common_pb2.CONSISTENCY_LINEARIZABLE


async def SetPassword(request: pb.SetPasswordRequest, call: HandlerCall) -> pb.SetPasswordResponse:
    mutations.validate_request(request)
    validate.check_size(request.name, "name", limits.PASSWORD_NAME_MAX_BYTES, minimum=0)
    validate.check_size(request.hash, "hash", limits.PASSWORD_HASH_MAX_BYTES)
    try:
        needed = passwords.required_level(request.hash)
    except ValueError as error:
        raise validate.bad_field_error("hash", str(error)) from None
    enabled = call.node.cluster.feature_level
    if needed > max(enabled, feature_levels.LOGINS):  # The command itself is gated at LOGINS.
        raise errors.FeatureNotEnabledError(
            f"this password scheme needs feature level {needed}, but the cluster is at level "
            f"{enabled}; upgrade every node to {feature_levels.get_first_release(needed)}, then "
            "run `mailraft upgrade finalize`"
        )
    action = command_pb2.SetPassword(
        account_id=request.account_id, name=request.name, hash=request.hash
    )
    result = await _commit_password(request, call, action)
    return pb.SetPasswordResponse(state=result.state, served=result.served)


async def DeletePassword(
    request: pb.DeletePasswordRequest, call: HandlerCall
) -> pb.DeletePasswordResponse:
    mutations.validate_request(request)
    action = command_pb2.SetPassword(account_id=request.account_id, name=request.name)
    result = await _commit_password(request, call, action)
    return pb.DeletePasswordResponse(state=result.state, served=result.served)


async def _commit_password(
    request: mutations.WriteRequest, call: HandlerCall, action: command_pb2.SetPassword
) -> mutations.WriteResult:
    # The feature level is not part of the fingerprint, because it may change before a retry.
    fingerprint = mutations.fingerprint_action("set_password", action)
    action.track_revocation = call.node.cluster.feature_level >= feature_levels.SESSIONS
    return await mutations.commit_action(
        request, call, "set_password", action, request_fingerprint=fingerprint
    )


async def ListPasswords(
    request: pb.ListPasswordsRequest, call: HandlerCall
) -> pb.ListPasswordsResponse:
    validate.check_account_id(request.account_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    records = logins.list_passwords(snapshot.view, request.account_id)
    return pb.ListPasswordsResponse(
        state=snapshot.state,
        served=snapshot.served,
        passwords=[
            pb.Password(name=name, created_time_ms=each.created_ms) for name, each in records
        ],
    )


async def ExportPasswords(
    request: pb.ExportPasswordsRequest, call: HandlerCall
) -> pb.ExportPasswordsResponse:
    validate.check_account_id(request.account_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    hashes = {
        name: each.hash for name, each in logins.list_passwords(snapshot.view, request.account_id)
    }
    return pb.ExportPasswordsResponse(state=snapshot.state, served=snapshot.served, hashes=hashes)


class PasswordCheckHandler:
    """The handler of CheckPassword. Its work is bounded because anyone can attempt a login."""

    def __init__(self) -> None:
        self._lock = FairSlots(1, 1)
        self._waiting = AccountShares()
        # This hash is verified for an unknown account, so that timing does not reveal which
        # accounts exist.
        self._dummy_hash = passwords.hash_password(secrets.token_urlsafe())
        self._success_cache = _LoginSuccessCache()
        self._last_logins = LastLoginWriter()

    async def CheckPassword(
        self, request: pb.CheckPasswordRequest, call: HandlerCall
    ) -> pb.CheckPasswordResponse:
        validate.check_account_id(request.account_id)
        validate.check_size(request.password, "password", passwords.PASSWORD_MAX_BYTES)
        view, served = await read_shard_for_name(request, call)
        if incarnation := request.read_options.incarnation:
            incarnations.check(view, request.account_id, validate.parse_incarnation(incarnation))
        hashes = {name: each.hash for name, each in logins.list_passwords(view, request.account_id)}
        if not hashes:
            await self._compute(
                request.account_id, passwords.matches, self._dummy_hash, request.password
            )
            raise errors.LoginFailedError
        # The state is read before the next await, so it belongs to the same account as the hashes.
        account = queries.get_account(view, request.account_id)
        state = convert.to_state_token(account)
        last_login_ms = logins.get_last_login_ms(view, request.account_id)
        name = await self._verify(request, hashes, call)
        if account.disabled:
            raise errors.LoginFailedError("the account is disabled", metadata={"disabled": "true"})
        self._last_logins.record(request.account_id, account, last_login_ms, call.node)
        # The login has succeeded regardless, and the next login retries a failed rehash.
        with suppress(errors.MailraftError):
            await self._rehash(request, name, hashes[name], call)
        return pb.CheckPasswordResponse(served=served, name=name, state=state)

    async def _verify(
        self, request: pb.CheckPasswordRequest, hashes: Mapping[str, str], call: HandlerCall
    ) -> str:
        """Return the name of the hash that matches the password, or raise LoginFailedError."""
        password = request.password
        for cached, stored in hashes.items():
            if self._success_cache.has(stored, password, call.node.now_s()):
                return cached
        size_bytes = max(map(passwords.estimate_memory_bytes, hashes.values()))

        def remember(name: str | None) -> None:
            if name is not None:
                self._success_cache.add(hashes[name], password)

        # In a long queue, checks start just before their callers give up. The retry of such a call
        # must find the result, or no login would ever succeed.
        name = await self._compute(
            request.account_id,
            _find_match,
            hashes,
            password,
            size_bytes=size_bytes,
            on_result=remember,
        )
        if name is None:
            raise errors.LoginFailedError
        return name

    async def _rehash(
        self, request: pb.CheckPasswordRequest, name: str, stored: str, call: HandlerCall
    ) -> None:
        """Replace a weak password hash with an Argon2id hash, unless the password has changed."""
        enabled = call.node.cluster.feature_level >= feature_levels.PASSWORD_SCHEMES
        if not enabled or not passwords.needs_rehash(stored, request.password):
            return
        replica = mutations.require_leader(request.account_id, call)
        new_hash = await self._compute(
            request.account_id, passwords.hash_password, request.password
        )
        action = command_pb2.SetPassword(
            account_id=request.account_id, name=name, hash=new_hash, if_hash=stored
        )
        now_s = call.node.now_s()
        # Half of the remaining time is left for the response to the login.
        timeout_s = min(REHASH_TIMEOUT_S, (call.deadline_s - now_s) / 2)
        command = command_pb2.Command(set_password=action)
        await mutations.propose(replica, command, replace(call, deadline_s=now_s + timeout_s))
        self._success_cache.add(new_hash, request.password)

    async def _compute[T](
        self,
        account_id: str,
        function: Callable[..., T],
        *arguments: object,
        size_bytes: int = _HASH_BYTES,
        on_result: Callable[[T], None] | None = None,
    ) -> T:
        """Run a password hash function in a worker thread, one call at a time and by turns.

        `on_result` is called even if the call is cancelled while the function runs.
        Raises OverloadedError if too many calls are already waiting, or if memory is short.
        """

        def report(hashing: asyncio.Future[T]) -> None:
            if on_result and not hashing.cancelled() and hashing.exception() is None:
                on_result(hashing.result())

        if not self._waiting.may_take(account_id, CHECKS_WAITING_MAX):
            raise errors.OverloadedError(
                f"{self._waiting.total} password checks are already queued; retry later"
            )
        with self._waiting.hold(account_id):
            await self._lock.acquire(account_id)
            with ExitStack() as resources:
                resources.callback(self._lock.release, account_id)
                resources.enter_context(_HASH_MEMORY.hold(size_bytes))
                hashing = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
                # The thread continues if the call is cancelled, so it keeps its turn and memory.
                held = resources.pop_all()
                hashing.add_done_callback(lambda _: held.close())
                hashing.add_done_callback(report)
            return await wait_shielded(hashing)


class _LoginSuccessCache:
    """A cache of successful password checks, stored as HMACs under a key that is only in memory.

    Each entry covers the stored hash and the password. A changed or deleted password stops working
    immediately, because its old hash is never looked up again.
    """

    def __init__(self) -> None:
        self._key, self._until_s = secrets.token_bytes(), 0.0
        self._digests: set[bytes] = set()
        self._entries_max = process_budget.scale(SUCCESS_CACHE_ENTRIES_MAX, 1)
        process_budget.register(
            "login_cache",
            self,
            lambda self: len(self._digests) * _DIGEST_BYTES,
            self._entries_max * _DIGEST_BYTES,
        )

    def has(self, stored: str, password: str, now_s: float) -> bool:
        if now_s >= self._until_s or len(self._digests) >= self._entries_max:
            self._key, self._until_s = secrets.token_bytes(), now_s + SUCCESS_CACHE_TTL_S
            self._digests.clear()
        return self._digest(stored, password) in self._digests

    def add(self, stored: str, password: str) -> None:
        self._digests.add(self._digest(stored, password))

    def _digest(self, stored: str, password: str) -> bytes:
        return hmac.digest(self._key, f"{len(stored)} {stored}{password}".encode(), "sha256")


def _find_match(hashes: Mapping[str, str], password: str) -> str | None:
    """Return the name of the matching hash, or None.

    Raises UnavailableError if none matches and this node cannot verify one of them, for example
    because it lacks libxcrypt: the user must not be told that the password is wrong.
    """
    failure = None
    for name, stored in hashes.items():
        try:
            if passwords.matches(stored, password):
                return name
        except ValueError as error:
            failure = error
    if failure is not None:
        raise errors.UnavailableError(f"this node cannot verify a stored password: {failure}")
    return None


def check_alias_targets(targets: Sequence[str], field: str) -> None:
    """Raise BAD_FIELD unless the values of a field can be the targets of an alias."""
    if not 1 <= len(targets) <= limits.ALIAS_TARGETS_MAX:
        raise validate.bad_field_error(
            field, f"must contain 1 to {limits.ALIAS_TARGETS_MAX} targets"
        )
    validate.check_unique(targets, field)
    for each in targets:
        validate.check_size(each, field, limits.ALIAS_TARGET_MAX_BYTES)


async def SetAlias(request: pb.SetAliasRequest, call: HandlerCall) -> pb.SetAliasResponse:
    mutations.validate_request(request)
    targets = request.targets
    check_alias_targets(targets, "targets")
    if request.write_options.if_in_state:
        raise validate.bad_field_error(
            "write_options.if_in_state", "must be empty because an alias has no state token"
        )
    validate.check_size(request.etag, "etag", ETAG_MAX_BYTES, minimum=0)
    if request.if_absent and request.etag:
        raise validate.bad_field_error("if_absent", "cannot be combined with etag")
    if request.keep_created_time and not request.etag:
        raise validate.bad_field_error("keep_created_time", "requires etag")
    action = command_pb2.SetAlias(
        account_id=request.account_id,
        targets=targets,
        if_etag=request.etag,
        if_absent=request.if_absent,
        keep_created_time=request.keep_created_time,
    )
    # The round is not part of the fingerprint, because it may change before a retry.
    fingerprint = mutations.fingerprint_action("set_alias", action)
    action.pointer_round = await prepare_name(
        call.node, request.account_id, call.deadline_s, targets
    )
    result = await mutations.commit_action(
        request, call, "set_alias", action, request_fingerprint=fingerprint
    )
    return pb.SetAliasResponse(served=result.served)


async def DeleteAlias(request: pb.DeleteAliasRequest, call: HandlerCall) -> pb.DeleteAliasResponse:
    mutations.validate_request(request)
    if request.write_options.if_in_state:
        raise validate.bad_field_error(
            "write_options.if_in_state", "must be empty because an alias has no state token"
        )
    validate.check_size(request.etag, "etag", ETAG_MAX_BYTES, minimum=0)
    action = command_pb2.SetAlias(account_id=request.account_id, if_etag=request.etag)
    result = await mutations.commit_action(request, call, "set_alias", action)
    return pb.DeleteAliasResponse(served=result.served)


async def GetAlias(request: pb.GetAliasRequest, call: HandlerCall) -> pb.GetAliasResponse:
    validate.check_account_id(request.account_id)
    view, served = await read_shard_for_name(request, call)
    record = logins.get_alias(view, request.account_id)
    return pb.GetAliasResponse(served=served, alias=to_alias(request.account_id, record, call))


async def ListAliases(request: pb.ListAliasesRequest, call: HandlerCall) -> pb.ListAliasesResponse:
    if request.read_options.min_state or request.read_options.require_replica:
        raise validate.bad_field_error(
            "read_options",
            "min_state and require_replica apply only to requests for a single account",
        )
    replica = read_levels.find_shard_replica(request.shard, 0, call)
    token_scope = ("ListAliases", request.shard)
    after = tokens.decode_page_token(request.page_token, token_scope) if request.page_token else b""
    view, served = await _read_replica(replica, request.read_options, call)
    slots = stale_routes.read_listed_slots(replica, call)
    response, budget = pb.ListAliasesResponse(served=served), ResponseBudget()
    for key, name, record in scoped_listing.list_aliases(
        view, access.get_scope(), after, validate.resolve_page_size(request.page_size), slots
    ):
        if record is not None:
            alias = to_alias(name, record, call)
            if not budget.take(alias.ByteSize()):
                break
            response.aliases.append(alias)
        after = key
    if logins.has_more_aliases(view, after, slots):
        response.next_page_token = tokens.encode_page_token(token_scope, after)
    return response


async def read_shard_for_name(
    request: pb.CheckPasswordRequest | pb.GetAliasRequest | pb.LookUpNameRequest, call: HandlerCall
) -> tuple[View, common_pb2.Served]:
    """Return a view of the shard that the requested name maps to. No account needs to exist."""
    return await _read_replica(
        call.node.replica_for_account(request.account_id), request.read_options, call
    )


async def _read_replica(
    replica: Replica, options: common_pb2.ReadOptions, call: HandlerCall
) -> tuple[View, common_pb2.Served]:
    """Return a view of a replica at the requested consistency level, LINEARIZABLE by default.

    The strict default ensures that a revoked password or alias is never accepted.
    """
    level = read_levels.ResolvedReadLevel(_LINEARIZABLE)
    if options.consistency:
        level = read_levels.resolve_read_level(options, call)
    point = await read_levels.wait_for_level(replica, level, call)
    return point.view, read_levels.make_served(replica, point, call)


def to_alias(name: str, record: record_pb2.AliasRecord, call: HandlerCall) -> pb.Alias:
    alias = pb.Alias(name=name, targets=record.targets, created_time_ms=record.created_ms)
    # A caller must not get an etag that an older leader would ignore.
    if call.node.cluster.feature_level >= feature_levels.ALIAS_ETAGS:
        alias.etag = compute_alias_etag(record.targets, record.created_ms)
    return alias

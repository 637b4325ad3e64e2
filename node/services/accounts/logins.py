"""The handlers of LoginService, which manages passwords and aliases."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TypeVar

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import Call, ReplyRoom
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2
from mailraft.v1 import login_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, passwords, tokens

# Verifying a password is expensive in CPU time and memory, so checks run one at a time and their
# queue is bounded.
CHECKS_WAITING_MAX = 64
# Mail clients log in repeatedly, so successful checks are cached, up to this time and this number
# of entries.
MATCHED_S, MATCHED_MAX = 600.0, 50_000
# A login waits at most this long for its rehash to be committed.
REHASH_TIMEOUT_S = 2.0
_T = TypeVar("_T")
_ORDERED = common_pb2.CONSISTENCY_LINEARIZABLE


async def SetPassword(request: pb.SetPasswordRequest, call: Call) -> pb.SetPasswordResponse:
    mutations.check(request)
    validate.size(request.name, "name", limits.PASSWORD_NAME_MAX_BYTES, least=0)
    validate.size(request.hash, "hash", limits.PASSWORD_HASH_MAX_BYTES)
    try:
        needed = passwords.required_level(request.hash)
    except ValueError as error:
        raise validate.bad("hash", str(error)) from None
    enabled = call.node.cluster.feature_level
    if needed > max(enabled, feature_levels.LOGINS):  # The command itself is gated at LOGINS.
        raise errors.FeatureNotEnabledError(
            f"this password scheme needs feature level {needed}, but the cluster is at level "
            f"{enabled}; upgrade every node to {feature_levels.version_of(needed)}, then run "
            "`mailraft upgrade finalize`"
        )
    action = command_pb2.SetPassword(
        account_id=request.account_id, name=request.name, hash=request.hash
    )
    done = await mutations.change(request, call, "set_password", action)
    return pb.SetPasswordResponse(state=done.state, served=done.served)


async def DeletePassword(
    request: pb.DeletePasswordRequest, call: Call
) -> pb.DeletePasswordResponse:
    mutations.check(request)
    action = command_pb2.SetPassword(account_id=request.account_id, name=request.name)
    done = await mutations.change(request, call, "set_password", action)
    return pb.DeletePasswordResponse(state=done.state, served=done.served)


async def ListPasswords(request: pb.ListPasswordsRequest, call: Call) -> pb.ListPasswordsResponse:
    validate.account_id(request.account_id)
    at = await read_levels.read(request.account_id, request.read_options, call)
    found = logins.passwords(at.view, request.account_id)
    return pb.ListPasswordsResponse(
        state=at.state,
        served=at.served,
        passwords=[pb.Password(name=name, created_time_ms=each.created_ms) for name, each in found],
    )


async def ExportPasswords(
    request: pb.ExportPasswordsRequest, call: Call
) -> pb.ExportPasswordsResponse:
    validate.account_id(request.account_id)
    at = await read_levels.read(request.account_id, request.read_options, call)
    hashes = {name: each.hash for name, each in logins.passwords(at.view, request.account_id)}
    return pb.ExportPasswordsResponse(state=at.state, served=at.served, hashes=hashes)


class PasswordChecks:
    """The handler of CheckPassword. Its work is bounded because anyone can attempt a login."""

    def __init__(self) -> None:
        self._lock, self._waiting = asyncio.Lock(), 0
        # This hash is verified for an unknown account, so that timing does not reveal which
        # accounts exist.
        self._dummy_hash = passwords.hashed(secrets.token_urlsafe())
        self._matched = _Matched()

    async def CheckPassword(
        self, request: pb.CheckPasswordRequest, call: Call
    ) -> pb.CheckPasswordResponse:
        validate.account_id(request.account_id)
        validate.size(request.password, "password", passwords.PASSWORD_MAX_BYTES)
        view, served = await _read(request, call)
        if incarnation := request.read_options.incarnation:
            incarnations.check(view, request.account_id, validate.incarnation(incarnation))
        hashes = {name: each.hash for name, each in logins.passwords(view, request.account_id)}
        if not hashes:
            await self._compute(passwords.matches, self._dummy_hash, request.password)
            raise errors.LoginFailedError
        # The state is read before the next await, so it belongs to the same account as the hashes.
        state = convert.state_token(queries.account(view, request.account_id))
        name = await self._verify(hashes, request.password, call)
        # The login has succeeded regardless, and the next login retries a failed rehash.
        with suppress(errors.MailraftError):
            await self._rehash(request, name, hashes[name], call)
        return pb.CheckPasswordResponse(served=served, name=name, state=state)

    async def _verify(self, hashes: Mapping[str, str], password: str, call: Call) -> str:
        """Return the name of the hash that matches `password`, or raise LoginFailedError."""
        for cached, stored in hashes.items():
            if self._matched.has(stored, password, call.node.now_s()):
                return cached
        name = await self._compute(_find_match, hashes, password)
        if name is None:
            raise errors.LoginFailedError
        self._matched.add(hashes[name], password)
        return name

    async def _rehash(
        self, request: pb.CheckPasswordRequest, name: str, stored: str, call: Call
    ) -> None:
        """Replace a weak password hash with an Argon2id hash, unless the password has changed."""
        enabled = call.node.cluster.feature_level >= feature_levels.PASSWORD_SCHEMES
        if not enabled or not passwords.needs_rehash(stored, request.password):
            return
        replica = mutations.leader(request.account_id, call)
        new_hash = await self._compute(passwords.hashed, request.password)
        action = command_pb2.SetPassword(
            account_id=request.account_id, name=name, hash=new_hash, if_hash=stored
        )
        now_s = call.node.now_s()
        # Half of the remaining time is left for the response to the login.
        timeout_s = min(REHASH_TIMEOUT_S, (call.deadline_s - now_s) / 2)
        command = command_pb2.Command(set_password=action)
        await mutations.propose(replica, command, replace(call, deadline_s=now_s + timeout_s))
        self._matched.add(new_hash, request.password)

    async def _compute(self, function: Callable[..., _T], *arguments: object) -> _T:
        """Run a password hash function in a worker thread, one call at a time.

        Raises OverloadedError if too many calls are already waiting.
        """
        if self._waiting >= CHECKS_WAITING_MAX:
            raise errors.OverloadedError(
                f"{self._waiting} password checks are already queued; retry later"
            )
        self._waiting += 1
        try:
            async with self._lock:
                return await asyncio.to_thread(function, *arguments)
        finally:
            self._waiting -= 1


class _Matched:
    """A cache of successful password checks, stored as HMACs under a key that is only in memory.

    Each entry covers the stored hash and the password. A changed or deleted password stops working
    immediately, because its old hash is never looked up again.
    """

    def __init__(self) -> None:
        self._key, self._until_s = secrets.token_bytes(), 0.0
        self._digests: set[bytes] = set()

    def has(self, stored: str, password: str, now_s: float) -> bool:
        if now_s >= self._until_s or len(self._digests) >= MATCHED_MAX:
            self._key, self._until_s = secrets.token_bytes(), now_s + MATCHED_S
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


async def SetAlias(request: pb.SetAliasRequest, call: Call) -> pb.SetAliasResponse:
    mutations.check(request)
    targets = request.targets
    if not 1 <= len(targets) <= limits.ALIAS_TARGETS_MAX:
        raise validate.bad("targets", f"must contain 1 to {limits.ALIAS_TARGETS_MAX} targets")
    validate.unique(targets, "targets")
    for each in targets:
        validate.size(each, "targets", limits.ALIAS_TARGET_MAX_BYTES)
    if request.write_options.if_in_state:
        raise validate.bad(
            "write_options.if_in_state", "must be empty because an alias has no state token"
        )
    action = command_pb2.SetAlias(account_id=request.account_id, targets=targets)
    done = await mutations.change(request, call, "set_alias", action)
    return pb.SetAliasResponse(served=done.served)


async def DeleteAlias(request: pb.DeleteAliasRequest, call: Call) -> pb.DeleteAliasResponse:
    mutations.check(request)
    if request.write_options.if_in_state:
        raise validate.bad(
            "write_options.if_in_state", "must be empty because an alias has no state token"
        )
    action = command_pb2.SetAlias(account_id=request.account_id)
    done = await mutations.change(request, call, "set_alias", action)
    return pb.DeleteAliasResponse(served=done.served)


async def GetAlias(request: pb.GetAliasRequest, call: Call) -> pb.GetAliasResponse:
    validate.account_id(request.account_id)
    view, served = await _read(request, call)
    record = logins.alias(view, request.account_id)
    return pb.GetAliasResponse(served=served, alias=_alias(request.account_id, record))


async def ListAliases(request: pb.ListAliasesRequest, call: Call) -> pb.ListAliasesResponse:
    if request.read_options.min_state or request.read_options.require_replica:
        raise validate.bad(
            "read_options",
            "min_state and require_replica apply only to requests for a single account",
        )
    replica = read_levels.of_shard(request.shard, 0, call)
    bound = ("ListAliases", request.shard)
    after = tokens.open_page_token(request.page_token, bound) if request.page_token else b""
    view, served = await _at(replica, request.read_options, call)
    response, room = pb.ListAliasesResponse(served=served), ReplyRoom()
    for key, name, record in logins.aliases(view, after, validate.page_size(request.page_size)):
        shown = _alias(name, record)
        if not room.take(shown.ByteSize()):
            break
        response.aliases.append(shown)
        after = key
    if logins.has_more_aliases(view, after):
        response.next_page_token = tokens.page_token(bound, after)
    return response


async def _read(
    request: pb.CheckPasswordRequest | pb.GetAliasRequest, call: Call
) -> tuple[View, common_pb2.Served]:
    """Return a view of the shard that the requested name maps to. No account needs to exist."""
    return await _at(call.node.replica_for_account(request.account_id), request.read_options, call)


async def _at(
    replica: Replica, options: common_pb2.ReadOptions, call: Call
) -> tuple[View, common_pb2.Served]:
    """Return a view of a replica at the requested consistency level, LINEARIZABLE by default.

    The strict default ensures that a revoked password or alias is never accepted.
    """
    level = read_levels.ReadLevel(_ORDERED)
    if options.consistency:
        level = read_levels.level_of(options, call)
    point = await read_levels.at(replica, level, call)
    return point.view, read_levels.served_read(replica, point, call)


def _alias(name: str, record: record_pb2.AliasRecord) -> pb.Alias:
    return pb.Alias(name=name, targets=record.targets, created_time_ms=record.created_ms)

"""The request handling that all methods of AsyncClient share."""

from __future__ import annotations

import functools
import time
from typing import Any

from mailraft.client import calls, session_updates
from mailraft.client.aio.transport import Transport
from mailraft.client.content import BodyCompression
from mailraft.client.failures import (
    LevelNotMetError,
    explain_unknown_method,
    is_level_met,
    to_call_error,
)
from mailraft.client.ids import derive_step_id
from mailraft.client.incarnations import IncarnationGuard
from mailraft.client.options import Consistency, ReadArgs, WriteArgs
from mailraft.client.session import Session
from mailraft.client.settings import ClientSettings
from mailraft.router.core.methods import get_method
from mailraft.v1 import account_pb2, cluster_pb2, common_pb2, mailbox_pb2
from mailraft.wire import deletions, errors, feature_levels, principals

_make_compression = functools.cache(BodyCompression)
# These requests reveal nothing about any account, so they need no principal.
_CLUSTER_REQUESTS = (
    cluster_pb2.GetCapabilitiesRequest,
    cluster_pb2.GetClusterMapRequest,
    cluster_pb2.LocateRequest,
)


class ClientBase:
    """The base class of the client's method groups, which holds the transport and the session."""

    def __init__(self, settings: ClientSettings, session: Session, compress: bool) -> None:
        self._settings, self._session, self._compress = settings, session, compress
        self._transport = Transport(settings)
        self._guard: IncarnationGuard | None = None  # Only views from for_incarnation() set this.
        self._principal: common_pb2.Principal | None = None  # See for_principal().
        self._actor: str | None = None  # See for_actor().
        # A client without the cluster map learns the feature level by asking. Views share this set.
        self._confirmed_levels: set[int] = set()

    def _find_guard(self, account_id: str) -> IncarnationGuard | None:
        guard = self._guard
        return guard if guard is not None and guard.account_id == account_id else None

    def _get_deadline_s(self, args: ReadArgs | WriteArgs) -> float:
        return args.get("deadline_s", self._settings.deadline_s)

    def _build_read_options(
        self, account_id: str, args: ReadArgs, into: common_pb2.ReadOptions | None = None
    ) -> common_pb2.ReadOptions:
        options = calls.build_read_options(
            account_id, self._session, args, self._settings.reads, into
        )
        if not self._settings.lease_reads and options.consistency == common_pb2.CONSISTENCY_LEASE:
            options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
        if self._guard is not None and (guard := self._find_guard(account_id)):
            guard.apply(options, explicit_min_state=bool(args.get("min_state")))
        return options

    def _build_write_options(
        self, args: WriteArgs, account_id: str = ""
    ) -> common_pb2.WriteOptions:
        options = calls.build_write_options(args, self._settings.writes)
        if self._guard is not None and (guard := self._find_guard(account_id)):
            shared, options = options, common_pb2.WriteOptions(incarnation=guard.incarnation)
            options.MergeFrom(shared)
        if self._principal is not None:
            shared, options = options, common_pb2.WriteOptions(principal=self._principal)
            options.MergeFrom(shared)
        if self._actor:
            shared, options = options, common_pb2.WriteOptions(actor=self._actor)
            options.MergeFrom(shared)
        return options

    async def _check_before_write(self, account_id: str, args: WriteArgs) -> None:
        """Verify the account's incarnation with a read, if the leader may be older than 0.5.0.

        Such a leader would ignore the incarnation precondition of the write. A write for a
        principal is refused instead, unless every node enforces rights.
        """
        if self._principal is not None:
            await self._require_feature_level(feature_levels.SHARING, args)
        elif self._find_guard(account_id) and (
            self._transport.feature_level < feature_levels.INCARNATIONS
        ):
            read: ReadArgs = {
                "consistency": Consistency.LINEARIZABLE,
                "deadline_s": self._get_deadline_s(args),
            }
            await self._read(account_pb2.GetAccountRequest(account_id=account_id), read)

    async def _find_feature_level(self, needed: int, args: ReadArgs | WriteArgs) -> int:
        """Return the cluster's feature level, and query it again if it is below `needed`."""
        if self._transport.feature_level >= needed:
            return self._transport.feature_level
        request = cluster_pb2.GetClusterMapRequest(policy_only=True)
        response = await self._send(request, self._get_deadline_s(args))
        return int(response.map.feature_level) or feature_levels.FIRST

    async def _require_feature_level(self, needed: int, args: WriteArgs) -> None:
        """Raise FeatureNotEnabledError unless the cluster has reached a feature level.

        This check cannot be left to the leader, because an older one ignores unknown fields.
        """
        if needed not in self._confirmed_levels:
            feature_levels.require(needed, await self._find_feature_level(needed, args))
            self._confirmed_levels.add(needed)

    async def _choose_attribute_protection(
        self, args: WriteArgs, etag: str, *, requested: bool | None
    ) -> bool | None:
        """Return the field `keep_reserved_attributes` for an update of attributes."""
        needed = feature_levels.RESERVED_ATTRIBUTES
        if requested:
            await self._require_feature_level(needed, args)
        if requested is not None or not (etag or args.get("if_in_state")):
            return requested
        # Without the field, a node could take a conditional update for a removal by 0.8.0.
        return True if await self._find_feature_level(needed, args) >= needed else None

    async def _attach_principal(self, request: Any, deadline_s: float) -> None:
        """Name this view's principal in a request, once every node is known to enforce it."""
        if self._principal is None or isinstance(request, _CLUSTER_REQUESTS):
            return
        field = principals.find_options_field(request.DESCRIPTOR)
        if not field:
            raise errors.RightsMissingError("this call cannot be made on behalf of a principal")
        await self._require_feature_level(feature_levels.SHARING, {"deadline_s": deadline_s})
        getattr(request, field).principal.CopyFrom(self._principal)

    def _refuse_principal(self, method_name: str) -> None:
        if self._principal is not None:
            raise errors.RightsMissingError(f"{method_name} does not accept a principal")

    def _get_compression(self) -> BodyCompression:
        return _make_compression(self._compress, self._transport.dictionary)

    async def _resolve_mailbox_id(
        self, account_id: str, mailbox: calls.Mailbox, args: ReadArgs | WriteArgs
    ) -> str:
        """Return the id of a mailbox that is given by id or by role, looking up the role if
        needed.
        """
        role = calls.parse_role(mailbox)
        if role is None:
            return str(mailbox)
        if role == common_pb2.MAILBOX_ROLE_INBOX:
            return calls.INBOX_ID
        request = mailbox_pb2.GetMailboxRequest(
            account_id=account_id, mailbox_role=role, thread_counts=False
        )
        response = await self._read(request, {"deadline_s": self._get_deadline_s(args)})
        return str(response.mailbox.id)

    async def _send(self, request: Any, deadline_s: float) -> Any:
        """Send a unary request and return its response, retrying for up to `deadline_s` seconds."""
        transport, method = self._transport, get_method(request)
        end_s = time.monotonic() + deadline_s
        if self._principal is not None:
            await self._attach_principal(request, deadline_s)
        deletions.attach_session(request)
        with transport.abort_on_close(), transport.trace(method.name):
            dispatcher = transport.dispatcher or await transport.connect(end_s)
            try:
                return await dispatcher.unary(method, request, end_s)
            except errors.UnimplementedError as error:
                raise explain_unknown_method(method, error) from None

    def _read(self, request: Any, args: ReadArgs) -> Any:
        options = self._build_read_options(request.account_id, args, request.read_options)
        return self._call(request, options.min_state, args)

    async def _write(self, request: Any, args: WriteArgs) -> Any:
        request.request_id = calls.get_request_id(args)
        request.write_options.CopyFrom(self._build_write_options(args, request.account_id))
        await self._check_before_write(request.account_id, args)
        # The leader is at least as up to date as any state in the session.
        return await self._call(request, self._session.state_of(request.account_id), args)

    async def _call(self, request: Any, since: str, args: ReadArgs | WriteArgs) -> Any:
        """Send a request about one account, update the session, and return the response.

        `since` is an account state that the serving replica must have reached. It allows an
        AccountNotFoundError to be recorded as a deletion.
        """
        guard = self._guard and self._find_guard(request.account_id)
        try:
            response = await self._send(request, self._get_deadline_s(args))
        except errors.MailraftError as error:
            if guard is not None:  # The error applies only to the guarded incarnation.
                since = guard.first_state
            session_updates.record_error(self._session, request.account_id, since, error)
            raise to_call_error(error, getattr(request, "request_id", b"")) from None
        self._session.observe(request.account_id, response.state)
        if guard is not None:
            guard.check(response.state)
        return response

    async def _write_in_steps(self, request: Any, args: WriteArgs) -> Any:
        """Run a mutation that may need several steps for many messages, and merge the responses.

        Each step uses a request id that is derived from the first one. A retry of the whole call
        with that id is therefore safe: a completed step returns its original response, including
        the remaining UIDs, and the other steps are executed. Raises LevelNotMetError if any step
        did not reach the requested write acknowledgement level.
        """
        first_id, merged, level_not_met = calls.get_request_id(args), None, False
        selector = request.messages.WhichOneof("selector")
        remaining = "remaining_thread" if selector == "thread" else "remaining"
        for number in range(calls.COMMANDS_MAX):
            request.request_id = derive_step_id(first_id, number)
            request.write_options.CopyFrom(self._build_write_options(args, request.account_id))
            if number:
                # The first step has checked this precondition.
                request.write_options.if_in_state = ""
            try:
                await self._check_before_write(request.account_id, args)
                since = self._session.state_of(request.account_id)
                response = await self._call(request, since, args)
            except errors.MailraftError as error:
                raise to_call_error(error, first_id, partly_applied=number > 0) from None
            level_not_met = level_not_met or not is_level_met(response.served)
            if merged is None and not response.HasField(
                remaining
            ):  # Most calls need only one step.
                merged = response
                break
            if merged is None:
                merged = type(response)()
            merged.ClearField(remaining)
            merged.MergeFrom(response)
            if not response.HasField(remaining):
                break
            getattr(request.messages, selector).CopyFrom(getattr(response, remaining))
        if level_not_met:
            raise LevelNotMetError(result=merged)
        return merged

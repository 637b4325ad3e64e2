"""Wraps every handler, so that a call with a principal is either restricted or refused.

Separate, batched, tunneled and forwarded calls all reach the wrapped handlers. An RPC that is in
none of the tables refuses every principal.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from copy import copy
from dataclasses import replace
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import (
    account_key_prefix,
    account_not_found_error,
)
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.rights.delegate import Delegate, owner_only_error
from mailraft.node.services import stale_routes
from mailraft.node.services.base import (
    BoundService,
    GroupHandler,
    Handler,
    HandlerCall,
    run_concurrently,
)
from mailraft.node.services.rights import grantees, read_rules, redaction, states
from mailraft.v1 import error_pb2, mailbox_pb2
from mailraft.wire import errors, feature_levels, principals
from mailraft.wire.server.serialized import SerializedResponse

# The state machine checks these when it applies them (mailstore/rights/write_rules.py).
DELEGATED_WRITES = frozenset(
    {
        *("AppendMessages", "UploadBlob", "ModifyKeywords", "UpdateMemberships", "MoveMessages"),
        *("CopyMessages", "ExpungeMessages", "CreateMailbox", "UpdateMailbox", "DeleteMailbox"),
        *("SetRights", "WriteDocuments"),
    }
)
OWNER_ONLY = frozenset(
    {"ListDeletedMailboxes", "ListExpungedMessages", "UndeleteMessages", "WaitCommitted"}
)
_DENIALS = (
    error_pb2.ERROR_REASON_MAILBOX_NOT_FOUND,
    error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND,
    error_pb2.ERROR_REASON_RIGHTS_MISSING,
)
_ACCEPTING = DELEGATED_WRITES | OWNER_ONLY | set(read_rules.RULES)


def guard_service(service: BoundService) -> BoundService:
    """Return a service whose handlers enforce the rights of principals."""
    handlers = dict(service.handlers)
    for name, handler in service.handlers.items():
        method = service.descriptor.methods_by_name[name]
        request_type: Any = method.input_type
        if method.client_streaming and not method.server_streaming:
            request_type = request_type.fields_by_name["header"].message_type
        field = principals.find_options_field(request_type)
        # Watch has a principal in each subscription, which its handler enforces.
        if field and name != "Watch":
            guard = _MethodGuard(method, field, handler)
            is_group = isinstance(handler, GroupHandler)
            handlers[name] = GroupHandler(guard.serve_group) if is_group else guard.serve
    return service._replace(handlers=handlers)


class _ReadCheck:
    """Applies the rule of one call to each view that it reads, and remembers the last rights."""

    def __init__(self, name: str, request: Any, grantee_ids: Sequence[bytes]) -> None:
        self._rule, self._request, self._grantee_ids = read_rules.RULES[name], request, grantee_ids
        self._delegate: Delegate | None = None

    def __call__(self, view: View) -> Delegate:
        account_id = self._request.account_id
        delegate = Delegate.load(view, account_key_prefix(account_id), self._grantee_ids)
        self._rule(read_rules.ReadScope(delegate, view, account_id), self._request)
        self._delegate = delegate
        return delegate

    def confirm(self) -> Delegate:
        """Return the rights with which the handler read. Fail if it has bypassed the rule."""
        if self._delegate is None:
            raise RuntimeError("a handler responded to a delegate without checking its rights")
        return self._delegate


class _MethodGuard:
    def __init__(self, method: MethodDescriptor, field: str, handler: Handler) -> None:
        self._method, self._field, self._handler = method, field, handler

    def serve(self, request: Any, *arguments: Any) -> Any:
        """Start a call. This is not a coroutine, so that it costs other calls next to nothing."""
        if not self._has_principal(request):
            return self._handler(request, *arguments)
        name, call = self._method.name, arguments[-1]
        if name not in _ACCEPTING:
            raise errors.RightsMissingError(f"{name} does not accept a principal")
        feature_levels.require(feature_levels.SHARING, call.node.cluster.feature_level)
        principal = getattr(request, self._field).principal
        grantee_ids = grantees.list_grantee_ids(principal, request.account_id)
        if principal.account_id == request.account_id:
            return self._handler(self._convert_owner_request(request), *arguments)
        if name in OWNER_ONLY:
            raise owner_only_error(f"call {name}")
        if name in DELEGATED_WRITES:
            return self._write(request, arguments, grantee_ids)
        check = _ReadCheck(name, request, grantee_ids)
        read = self._download if self._method.server_streaming else self._read
        return read(request, replace(call, authorize_read=check), check)

    async def serve_group(self, requests: Sequence[Any], call: HandlerCall) -> Sequence[Any]:
        assert isinstance(self._handler, GroupHandler)
        if not any(map(self._has_principal, requests)):
            return await self._handler.serve_all(requests, call)
        outcomes: list[Any] = [None] * len(requests)

        async def serve_one(position: int) -> None:
            try:
                outcomes[position] = await self.serve(requests[position], call)
            except Exception as error:  # noqa: BLE001 - it is the outcome of this request
                outcomes[position] = error

        await run_concurrently([*map(serve_one, range(len(requests)))])
        return outcomes

    def _has_principal(self, request: Any) -> bool:
        return bool(getattr(request, self._field).HasField("principal"))

    def _convert_owner_request(self, request: Any) -> Any:
        """Return the request with the owner's incarnation as a precondition, and no principal."""
        converted = copy(request)  # The original may still be forwarded to another node.
        options = getattr(converted, self._field)
        if options.incarnation not in ("", options.principal.incarnation):
            raise account_not_found_error()
        options.incarnation = options.principal.incarnation
        options.ClearField("principal")
        return converted

    @contextmanager
    def _explain_denial(self, request: Any, call: HandlerCall) -> Iterator[None]:
        """Name the likely cause if a principal is denied that has given a group only by name."""
        try:
            yield
        except (MailstoreError, errors.MailraftError) as error:
            principal = getattr(request, self._field).principal
            if error.reason in _DENIALS and not all(each.incarnation for each in principal.groups):
                replica = call.node.replica_for_account(request.account_id)
                if not replica.stopped:
                    grantees.check_group_incarnations(principal, replica.view, request.account_id)
            raise

    async def _read(self, request: Any, call: HandlerCall, check: _ReadCheck) -> Any:
        with self._explain_denial(request, call):
            response = await self._handler(request, call)
        delegate = check.confirm()
        if delegate.reads_everything:
            return response
        if isinstance(response, SerializedResponse):
            response_type = message_factory.GetMessageClass(self._method.output_type)
            response = response_type.FromString(response.SerializeToString())
        redaction.redact_messages(response, delegate)
        if not delegate.records:
            response.state = ""  # The state would show a stranger when the account changes.
        elif self._method.name in states.LISTINGS:
            response.state = states.bind(response.state, delegate, call)
        return response

    async def _download(
        self, request: Any, call: HandlerCall, check: _ReadCheck
    ) -> AsyncIterator[Any]:
        async with aclosing(self._handler(request, call)) as responses:
            async for response in responses:
                check.confirm()
                yield response

    async def _write(
        self, request: Any, arguments: Sequence[Any], grantee_ids: Sequence[bytes]
    ) -> Any:
        with self._explain_denial(request, arguments[-1]):
            response = await self._handler(request, *arguments)
        # The current rights apply, because the reply may be that of an earlier attempt.
        with stale_routes.after_commit():
            replica = arguments[-1].node.replica_for_account(request.account_id)
        if replica.stopped:
            raise errors.CommitUnknownError("the replica stopped; retry with the same request_id")
        delegate = Delegate.load(replica.view, account_key_prefix(request.account_id), grantee_ids)
        if isinstance(mailbox := getattr(response, "mailbox", None), mailbox_pb2.Mailbox):
            redaction.redact_mailbox(mailbox, delegate)
            if mailbox.my_rights:
                with suppress(MailstoreError):  # The parent may have been deleted since.
                    redaction.add_parent_path(mailbox, replica.view, request.account_id)
        elif not delegate.reads_everything:
            redaction.redact_messages(response, delegate)
        return response

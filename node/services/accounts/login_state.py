"""The handlers of LoginService that disable accounts and keep the time of their last login."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context
from typing import Final

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall, NodeBackend
from mailraft.node.services.writing import mutations
from mailraft.v1 import login_pb2 as pb
from mailraft.wire import errors, feature_levels, limits

# Beyond this number of uncommitted records, a login is not recorded. The next one is.
RECORDS_PENDING_MAX: Final = 1_000
RECORD_TIMEOUT_S: Final = 10.0


async def DisableAccount(
    request: pb.DisableAccountRequest, call: HandlerCall
) -> pb.DisableAccountResponse:
    result = await _set_disabled(request, call, disabled=True)
    return pb.DisableAccountResponse(state=result.state, served=result.served)


async def EnableAccount(
    request: pb.EnableAccountRequest, call: HandlerCall
) -> pb.EnableAccountResponse:
    result = await _set_disabled(request, call, disabled=False)
    return pb.EnableAccountResponse(state=result.state, served=result.served)


async def _set_disabled(
    request: mutations.WriteRequest, call: HandlerCall, *, disabled: bool
) -> mutations.WriteResult:
    mutations.validate_request(request)
    action = command_pb2.UpdateAccount(account_id=request.account_id, disabled=disabled)
    return await mutations.commit_action(request, call, "update_account", action)


async def GetLoginState(
    request: pb.GetLoginStateRequest, call: HandlerCall
) -> pb.GetLoginStateResponse:
    validate.check_account_id(request.account_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    passwords = logins.list_passwords(snapshot.view, request.account_id)
    return pb.GetLoginStateResponse(
        state=snapshot.state,
        served=snapshot.served,
        disabled=queries.get_account(snapshot.view, request.account_id).disabled,
        password_modseqs={name: each.modseq for name, each in passwords},
        disabled_modseq=logins.get_disabled_modseq(snapshot.view, request.account_id),
    )


async def RecordLogin(request: pb.RecordLoginRequest, call: HandlerCall) -> pb.RecordLoginResponse:
    mutations.validate_request(request)
    if request.time_ms < 0:
        raise validate.bad_field_error("time_ms", "must not be negative")
    if request.write_options.if_in_state:
        raise validate.bad_field_error(
            "write_options.if_in_state", "must be empty because a login does not change the state"
        )
    view = mutations.require_leader(request.account_id, call).view
    last_login_ms = logins.get_last_login_ms(view, request.account_id)
    if not request.time_ms and _is_recent(last_login_ms, call.node):
        return pb.RecordLoginResponse()
    action = command_pb2.RecordLogin(account_id=request.account_id, time_ms=request.time_ms)
    await mutations.commit_action(request, call, "record_login", action)
    return pb.RecordLoginResponse()


class LastLoginWriter:
    """Records the logins that CheckPassword accepts, without delaying its response."""

    def __init__(self) -> None:
        self._pending: dict[str, asyncio.Task[None]] = {}

    def record(
        self,
        account_id: str,
        account: record_pb2.AccountRecord,
        last_login_ms: int,
        node: NodeBackend,
    ) -> None:
        """Start to record a login, unless a recent one is stored."""
        if (
            node.cluster.feature_level < feature_levels.SESSIONS
            or account_id in self._pending
            or len(self._pending) >= RECORDS_PENDING_MAX
            or _is_recent(last_login_ms, node)
        ):
            return
        command = command_pb2.Command(record_login=command_pb2.RecordLogin(account_id=account_id))
        command.incarnation.restore_epoch = account.restore_epoch
        command.incarnation.creation_index = account.creation_index
        # The task outlives the call, so it must not add to the call's statistics or its trace.
        task = asyncio.create_task(_propose(command, node), context=Context())
        self._pending[account_id] = task
        task.add_done_callback(lambda _: self._pending.pop(account_id))


async def _propose(command: command_pb2.Command, node: NodeBackend) -> None:
    call = HandlerCall(node, node.now_s() + RECORD_TIMEOUT_S)
    with suppress(errors.MailraftError):  # The next login tries again.
        replica = mutations.require_leader(command.record_login.account_id, call)
        await mutations.propose(replica, command, call)


def _is_recent(login_ms: int, node: NodeBackend) -> bool:
    return node.wall_ms() - login_ms < limits.LAST_LOGIN_RESOLUTION_MS

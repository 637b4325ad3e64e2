"""What the calls of AsyncClient share."""

from __future__ import annotations

import functools
import time
from typing import Any

from mailraft.client import calls, noting
from mailraft.client.aio.transport import Transport
from mailraft.client.content import Packing
from mailraft.client.failures import LevelNotMetError, of_call
from mailraft.client.ids import following_id
from mailraft.client.incarnations import Guard
from mailraft.client.options import Consistency, ReadArgs, WriteArgs
from mailraft.client.session import Session
from mailraft.client.settings import Settings
from mailraft.router.core.methods import method_of
from mailraft.v1 import account_pb2, common_pb2, mailbox_pb2
from mailraft.wire import errors, feature_levels

_packing = functools.cache(Packing)


class Base:
    """Knows the transport and the session; its parts are put together in AsyncClient."""

    def __init__(self, settings: Settings, session: Session, compress: bool) -> None:
        self._settings, self._session, self._compress = settings, session, compress
        self._transport = Transport(settings)
        self._guard: Guard | None = None  # set in a view that for_incarnation() returns

    def _guard_of(self, account_id: str) -> Guard | None:
        guard = self._guard
        return guard if guard is not None and guard.account_id == account_id else None

    def _deadline_s(self, args: ReadArgs | WriteArgs) -> float:
        return args.get("deadline_s", self._settings.deadline_s)

    def _read_options(
        self, account_id: str, args: ReadArgs, into: common_pb2.ReadOptions | None = None
    ) -> common_pb2.ReadOptions:
        options = calls.read_options(account_id, self._session, args, self._settings.reads, into)
        if self._guard is not None and (guard := self._guard_of(account_id)):
            guard.apply(options, explicit_min_state=bool(args.get("min_state")))
        return options

    def _write_options(self, args: WriteArgs, account_id: str = "") -> common_pb2.WriteOptions:
        options = calls.write_options(args, self._settings.writes)
        if self._guard is not None and (guard := self._guard_of(account_id)):
            shared, options = options, common_pb2.WriteOptions(incarnation=guard.incarnation)
            options.MergeFrom(shared)
        return options

    async def _check_before_write(self, account_id: str, args: WriteArgs) -> None:
        """Checks the incarnation with a read while the leader may be a node before 0.5.0, which
        would ignore the precondition of the write.
        """
        if self._guard_of(account_id) and (
            self._transport.feature_level < feature_levels.INCARNATIONS
        ):
            read: ReadArgs = {
                "consistency": Consistency.LINEARIZABLE,
                "deadline_s": self._deadline_s(args),
            }
            await self._read(account_pb2.GetAccountRequest(account_id=account_id), read)

    def _packing(self) -> Packing:
        return _packing(self._compress, self._transport.dictionary)

    async def _mailbox_id(
        self, account_id: str, mailbox: calls.Mailbox, args: ReadArgs | WriteArgs
    ) -> str:
        """For calls that take an id alone: that of the mailbox with this role is looked up."""
        role = calls.role_of(mailbox)
        if role is None:
            return str(mailbox)
        if role == common_pb2.MAILBOX_ROLE_INBOX:
            return calls.INBOX_ID
        request = mailbox_pb2.GetMailboxRequest(account_id=account_id, mailbox_role=role)
        reply = await self._read(request, {"deadline_s": self._deadline_s(args)})
        return str(reply.mailbox.id)

    async def _send(self, request: Any, deadline_s: float) -> Any:
        """Send a unary request and return its response, retrying for up to `deadline_s` seconds."""
        transport, method = self._transport, method_of(request)
        end_s = time.monotonic() + deadline_s
        with transport.abort_on_close(), transport.trace(method.name):
            dispatcher = transport.dispatcher or await transport.connect(end_s)
            return await dispatcher.unary(method, request, end_s)

    def _read(self, request: Any, args: ReadArgs) -> Any:
        options = self._read_options(request.account_id, args, request.read_options)
        return self._call(request, options.min_state, args)

    async def _write(self, request: Any, args: WriteArgs) -> Any:
        request.request_id = calls.request_id(args)
        request.write_options.CopyFrom(self._write_options(args, request.account_id))
        await self._check_before_write(request.account_id, args)
        # A leader has every state that a reply ever had.
        return await self._call(request, self._session.state_of(request.account_id), args)

    async def _call(self, request: Any, since: str, args: ReadArgs | WriteArgs) -> Any:
        """The reply; what it or its error shows of the account is noted in the session. since: as
        noting.failed has it.
        """
        guard = self._guard and self._guard_of(request.account_id)
        try:
            reply = await self._send(request, self._deadline_s(args))
        except errors.MailraftError as error:
            if guard is not None:  # the error says nothing about any other incarnation
                since = guard.first_state
            noting.failed(self._session, request.account_id, since, error)
            raise of_call(error, getattr(request, "request_id", b"")) from None
        self._session.observe(request.account_id, reply.state)
        if guard is not None:
            guard.check(reply.state)
        return reply

    async def _write_all(self, request: Any, args: WriteArgs) -> Any:
        """As _write, again for the UIDs that one command did not reach; the replies as one.

        Each goes under a request id of its own that follows from the first: repeated under that,
        the call finds each step done or does it now, since a step that is done answers as it did,
        with what comes next. Raises LevelNotMetError if one of them was not confirmed so far.
        """
        first, whole, unmet = calls.request_id(args), None, False
        for number in range(calls.COMMANDS_MAX):
            request.request_id = following_id(first, number)
            request.write_options.CopyFrom(self._write_options(args, request.account_id))
            if number:
                request.write_options.if_in_state = ""  # it was, when the first was done
            try:
                await self._check_before_write(request.account_id, args)
                since = self._session.state_of(request.account_id)
                reply = await self._call(request, since, args)
            except errors.MailraftError as error:
                raise of_call(error, first, begun=number > 0) from None
            unmet = unmet or reply.served.level_met == common_pb2.LEVEL_MET_NO
            if whole is None and not reply.HasField("remaining"):  # one command, as nearly always
                whole = reply
                break
            if whole is None:
                whole = type(reply)()
            whole.ClearField("remaining")
            whole.MergeFrom(reply)
            if not reply.HasField("remaining"):
                break
            request.messages.uid_set.CopyFrom(reply.remaining)
        if unmet:
            raise LevelNotMetError(result=whole)
        return whole

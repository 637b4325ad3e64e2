"""AsyncClient: passwords of accounts, and aliases."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Unpack

from mailraft.client import calls
from mailraft.client.aio.base import Base
from mailraft.client.options import Consistency, ReadArgs, WriteArgs
from mailraft.v1 import cluster_pb2, common_pb2, login_pb2


def _fresh(args: ReadArgs) -> ReadArgs:
    """Default to LINEARIZABLE: a password change leaves the state as it is, so a session read
    could miss the caller's own change.
    """
    if args.keys() - {"deadline_s"}:
        return args
    return {**args, "consistency": Consistency.LINEARIZABLE}


class LoginCalls(Base):
    """Who may read mail by a password, and what names lead to accounts."""

    async def set_password(
        self, account_id: str, password_hash: str, *, name: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Sets a password by its hash: of `mailraft.wire.passwords.hashed(password)`, or of another
        mail server. name: empty for the main one; else of an app or a device.

        Raises AccountNotFoundError, BadFieldError for what is no hash.
        """
        request = login_pb2.SetPasswordRequest(account_id=account_id, name=name, hash=password_hash)
        reply: login_pb2.SetPasswordResponse = await self._write(request, args)
        calls.met(reply.served, None)

    async def delete_password(
        self, account_id: str, name: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Takes one back. Raises PasswordNotFoundError."""
        request = login_pb2.DeletePasswordRequest(account_id=account_id, name=name)
        reply: login_pb2.DeletePasswordResponse = await self._write(request, args)
        calls.met(reply.served, None)

    async def list_passwords(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> Sequence[login_pb2.Password]:
        """Return the names and creation times of the passwords, without their hashes."""
        request = login_pb2.ListPasswordsRequest(account_id=account_id)
        reply: login_pb2.ListPasswordsResponse = await self._read(request, _fresh(args))
        return reply.passwords

    async def export_passwords(self, account_id: str, **args: Unpack[ReadArgs]) -> dict[str, str]:
        """Return the hash of each password by its name. This needs an operator's certificate."""
        request = login_pb2.ExportPasswordsRequest(account_id=account_id)
        reply: login_pb2.ExportPasswordsResponse = await self._read(request, _fresh(args))
        return dict(reply.hashes)

    async def check_password(
        self, account_id: str, password: str, *, deadline_s: float | None = None
    ) -> str:
        """The name of the password that this is. Raises LoginFailedError, OverloadedError."""
        reply = await self.verify_login(account_id, password, deadline_s=deadline_s)
        return reply.name

    async def verify_login(
        self, account_id: str, password: str, *, deadline_s: float | None = None
    ) -> login_pb2.CheckPasswordResponse:
        """Like check_password, but also return the state of the account that has the password.

        The state is empty if the node is older than 0.5.0.
        """
        request = login_pb2.CheckPasswordRequest(account_id=account_id, password=password)
        if guard := self._guard_of(account_id):
            request.read_options.incarnation = guard.incarnation
        reply: login_pb2.CheckPasswordResponse = await self._of_name(request, deadline_s)
        return reply

    async def set_alias(self, name: str, targets: Sequence[str], **args: Unpack[WriteArgs]) -> None:
        """Sets what a name stands for: accounts, other aliases, or addresses elsewhere.

        Raises AccountExistsError: an account has that name.
        """
        request = login_pb2.SetAliasRequest(account_id=name, targets=targets)
        await self._change_name(request, args)

    async def delete_alias(self, name: str, **args: Unpack[WriteArgs]) -> None:
        """Raises AliasNotFoundError."""
        await self._change_name(login_pb2.DeleteAliasRequest(account_id=name), args)

    async def get_alias(self, name: str, *, deadline_s: float | None = None) -> login_pb2.Alias:
        """What a name stands for. Raises AliasNotFoundError."""
        request = login_pb2.GetAliasRequest(account_id=name)
        reply: login_pb2.GetAliasResponse = await self._of_name(request, deadline_s)
        return reply.alias

    async def list_aliases(
        self, *, page_size: int = 0, deadline_s: float | None = None
    ) -> AsyncGenerator[login_pb2.Alias, None]:
        """All aliases, each once, in no meaningful order, page by page: deadline_s is of a page."""
        known: cluster_pb2.GetClusterMapResponse = await self._send(
            cluster_pb2.GetClusterMapRequest(), self._settings.deadline_s
        )
        for shard in sorted(each.id for each in known.map.shards):
            page_token = ""
            while True:
                request = login_pb2.ListAliasesRequest(
                    shard=shard, page_size=page_size, page_token=page_token
                )
                reply: login_pb2.ListAliasesResponse = await self._of_name(request, deadline_s)
                for alias in reply.aliases:
                    yield alias
                page_token = reply.next_page_token
                if not page_token:
                    break

    async def _of_name(self, request: Any, deadline_s: float | None) -> Any:
        """A read of a name that need not be an account: no session knows it."""
        request.read_options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
        return await self._send(request, deadline_s or self._settings.deadline_s)

    async def _change_name(self, request: Any, args: WriteArgs) -> None:
        request.request_id = calls.request_id(args)
        request.write_options.CopyFrom(self._write_options(args))
        reply = await self._send(request, self._deadline_s(args))
        calls.met(reply.served, None)

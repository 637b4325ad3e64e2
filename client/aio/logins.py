"""The methods of AsyncClient that manage passwords and aliases."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.alias_listing import AliasListing
from mailraft.client.options import Consistency, ReadArgs, WriteArgs
from mailraft.v1 import cluster_pb2, common_pb2, login_pb2
from mailraft.wire import errors, feature_levels


def _default_to_linearizable(args: ReadArgs) -> ReadArgs:
    """Return the read options with LINEARIZABLE consistency, unless the caller chose other options.

    A new password does not advance the account state, so a session read could miss the caller's
    own change.
    """
    if args.keys() - {"deadline_s"}:
        return args
    return {**args, "consistency": Consistency.LINEARIZABLE}


class LoginCalls(ClientBase):
    """The part of the client API that manages the passwords of accounts, and aliases."""

    async def set_password(
        self, account_id: str, password_hash: str, *, name: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Set a password of an account, given the password's hash.

        The hash comes from mailraft.passwords.hashes or from another mail server. `name` is empty
        for the main password, or names the application or device that the password is for.

        Raises AccountNotFoundError, or BadFieldError if the hash is not in a supported format.
        """
        request = login_pb2.SetPasswordRequest(account_id=account_id, name=name, hash=password_hash)
        response: login_pb2.SetPasswordResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)

    async def delete_password(
        self, account_id: str, name: str = "", **args: Unpack[WriteArgs]
    ) -> None:
        """Delete the password with the given name from an account. Raises PasswordNotFoundError."""
        request = login_pb2.DeletePasswordRequest(account_id=account_id, name=name)
        response: login_pb2.DeletePasswordResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)

    async def list_passwords(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> Sequence[login_pb2.Password]:
        """Return the names and creation times of an account's passwords, without their hashes."""
        request = login_pb2.ListPasswordsRequest(account_id=account_id)
        response: login_pb2.ListPasswordsResponse = await self._read(
            request, _default_to_linearizable(args)
        )
        return response.passwords

    async def export_passwords(self, account_id: str, **args: Unpack[ReadArgs]) -> dict[str, str]:
        """Return an account's password hashes by name. This requires an operator's certificate."""
        request = login_pb2.ExportPasswordsRequest(account_id=account_id)
        response: login_pb2.ExportPasswordsResponse = await self._read(
            request, _default_to_linearizable(args)
        )
        return dict(response.hashes)

    async def check_password(
        self, account_id: str, password: str, *, deadline_s: float | None = None
    ) -> str:
        """Verify a password of an account, and return the name under which the password is stored.

        Raises LoginFailedError or OverloadedError.
        """
        response = await self.verify_login(account_id, password, deadline_s=deadline_s)
        return response.name

    async def verify_login(
        self, account_id: str, password: str, *, deadline_s: float | None = None
    ) -> login_pb2.CheckPasswordResponse:
        """Verify a password like check_password, and return its name together with the account
        state.

        The state is empty if the node is older than 0.5.0.
        """
        request = login_pb2.CheckPasswordRequest(account_id=account_id, password=password)
        if guard := self._find_guard(account_id):
            request.read_options.incarnation = guard.incarnation
        response: login_pb2.CheckPasswordResponse = await self._read_by_name(request, deadline_s)
        return response

    async def disable_account(self, account_id: str, **args: Unpack[WriteArgs]) -> None:
        """Reject all further logins of an account, and make the gateways end its connections.

        The account keeps its passwords and still receives mail. Raises AccountNotFoundError, or
        FeatureNotEnabledError below feature level 4.
        """
        await self._require_feature_level(feature_levels.SESSIONS, args)
        request = login_pb2.DisableAccountRequest(account_id=account_id)
        response: login_pb2.DisableAccountResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)

    async def enable_account(self, account_id: str, **args: Unpack[WriteArgs]) -> None:
        """Allow a disabled account to log in again. Raises the errors of disable_account."""
        await self._require_feature_level(feature_levels.SESSIONS, args)
        request = login_pb2.EnableAccountRequest(account_id=account_id)
        response: login_pb2.EnableAccountResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)

    async def get_login_state(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> login_pb2.GetLoginStateResponse:
        """Return whether an account is disabled, and the MODSEQ at which each password was set."""
        request = login_pb2.GetLoginStateRequest(account_id=account_id)
        response: login_pb2.GetLoginStateResponse = await self._read(
            request, _default_to_linearizable(args)
        )
        return response

    async def record_login(
        self, account_id: str, time_ms: int = 0, **args: Unpack[WriteArgs]
    ) -> None:
        """Raise the time of an account's last login to `time_ms`, or to now.

        check_password does this by itself. Raises the errors of disable_account.
        """
        await self._require_feature_level(feature_levels.SESSIONS, args)
        request = login_pb2.RecordLoginRequest(
            account_id=account_id,
            request_id=calls.get_request_id(args),
            write_options=self._build_write_options(args, account_id),
            time_ms=time_ms,
        )
        await self._send(request, self._get_deadline_s(args))

    async def set_alias(
        self,
        name: str,
        targets: Sequence[str],
        *,
        etag: str | None = None,
        if_absent: bool = False,
        keep_created_time: bool = False,
        **args: Unpack[WriteArgs],
    ) -> None:
        """Create or replace an alias.

        Its targets are accounts, other aliases or external addresses. With `etag`, the alias must
        be unchanged, and with `if_absent` it must not exist. Both need feature level 6. Add
        `keep_created_time` to `etag` when you only remove targets, so that no remaining target is
        connected to a new account with the name of a deleted one.

        Raises EtagMismatchError, or AccountExistsError if an account has the same name.
        """
        await self._check_alias_etag(etag, args)
        if if_absent or keep_created_time:
            await self._require_feature_level(feature_levels.ALIAS_ETAGS, args)
        request = login_pb2.SetAliasRequest(
            account_id=name,
            targets=targets,
            etag=etag or "",
            if_absent=if_absent,
            keep_created_time=keep_created_time,
        )
        await self._write_by_name(request, args)

    async def delete_alias(
        self, name: str, *, etag: str | None = None, **args: Unpack[WriteArgs]
    ) -> None:
        """Delete an alias. With `etag`, which needs feature level 6, it must be unchanged.

        Raises AliasNotFoundError or EtagMismatchError.
        """
        await self._check_alias_etag(etag, args)
        await self._write_by_name(
            login_pb2.DeleteAliasRequest(account_id=name, etag=etag or ""), args
        )

    async def _check_alias_etag(self, etag: str | None, args: WriteArgs) -> None:
        """Refuse an etag that a node would ignore."""
        if etag is None:
            return
        await self._require_feature_level(feature_levels.ALIAS_ETAGS, args)
        if not etag:
            raise errors.EtagMismatchError("the etag is empty; read the alias again")

    async def get_alias(self, name: str, *, deadline_s: float | None = None) -> login_pb2.Alias:
        """Return an alias with its targets. Raises AliasNotFoundError."""
        request = login_pb2.GetAliasRequest(account_id=name)
        response: login_pb2.GetAliasResponse = await self._read_by_name(request, deadline_s)
        return response.alias

    async def look_up_name(
        self,
        name: str,
        address: str = "",
        *,
        holders: login_pb2.HolderQuery | None = None,
        **args: Unpack[ReadArgs],
    ) -> login_pb2.LookUpNameResponse:
        """Return the account or alias of a name, and the stored spellings of it and of an address.

        Both arguments must be folded, and `name` must be the local part of `address`. With
        `holders`, the aliases that lead to the name are listed in place of the spellings. Raises
        FeatureNotEnabledError below feature level 5.
        """
        needed = feature_levels.NAME_POINTERS
        feature_levels.require(needed, await self._find_feature_level(needed, args))
        request = login_pb2.LookUpNameRequest(account_id=name, address=address, holders=holders)
        response: login_pb2.LookUpNameResponse = await self._read(
            request, _default_to_linearizable(args)
        )
        return response

    async def list_aliases(
        self, *, page_size: int = 0, deadline_s: float | None = None
    ) -> AsyncGenerator[login_pb2.Alias]:
        """Yield every alias exactly once, in no particular order.

        `deadline_s` applies to each page.
        """
        listing = AliasListing(page_size)
        while not listing.is_complete:
            if listing.needs_map:
                await self._transport.pause(listing.pause_s)
                map_response: cluster_pb2.GetClusterMapResponse = await self._send(
                    cluster_pb2.GetClusterMapRequest(), self._settings.deadline_s
                )
                listing.install(map_response.map)
            response = await self._read_by_name(listing.build_request(), deadline_s)
            for alias in listing.process(response):
                yield alias

    async def _read_by_name(self, request: Any, deadline_s: float | None) -> Any:
        """Send a linearizable read about a name that may not be an account, bypassing the
        session.
        """
        request.read_options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
        return await self._send(request, deadline_s or self._settings.deadline_s)

    async def _write_by_name(self, request: Any, args: WriteArgs) -> None:
        request.request_id = calls.get_request_id(args)
        request.write_options.CopyFrom(self._build_write_options(args))
        response = await self._send(request, self._get_deadline_s(args))
        calls.require_level_met(response.served, None)

"""Renames an account by copying all its data to a new account and deleting the old one.

A copy is necessary because an account ID is immutable and determines the account's shard. Both
accounts are marked first, and address lookups lead both names to the old account for as long as it
exists. It is deleted only if it has not changed since the last catch-up, and its name becomes an
alias in the same command. That deletion is the commit point: a later run resumes the copy before
it, and only tidies up after it.

The store freezes the account for the last round, so that no writer can starve the rename. The
freeze expires by itself, because correctness rests on the conditional deletion and not on a clock.

The newest run wins. Taking over changes the state of both accounts, and the writes of an older run
are conditional on those states. A killed run therefore leaves no lock to wait for.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.former_names import record_former_name
from mailraft.accounts.addresses.rename_intents import (
    CopyMark,
    DeletionMark,
    SourceMark,
    without_marks,
)
from mailraft.accounts.addresses.resolver import DEPTH_MAX
from mailraft.accounts.aliases import storage
from mailraft.accounts.aliases.changes import ChangeGuard
from mailraft.accounts.aliases.cleanup import ReferenceCleanup, redirect_references
from mailraft.accounts.aliases.former_addresses import FormerAddress
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.copy.journal import count_own_messages
from mailraft.accounts.copy.mirror import AccountMirror, finish_handover
from mailraft.accounts.copy.target import read_state
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.accounts.identities import move_identities, rename_address
from mailraft.accounts.renaming import history
from mailraft.accounts.renaming.intents import (
    BusyAccountError,
    RenameConflictError,
    RenameSupersededError,
    Stage,
    UnfinishedRenameError,
    get_stage,
    read_account,
    read_targets,
)
from mailraft.accounts.renaming.rights import copy_grants, transfer_rights
from mailraft.accounts.renaming.settings import copy_settings
from mailraft.accounts.shares.names import is_group_account
from mailraft.accounts.shares.pointers import follow_renames
from mailraft.accounts.submissions.history import preserve_floor
from mailraft.client import AsyncClient, Consistency
from mailraft.common.progress import ProgressBar
from mailraft.v1 import account_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.addresses import fold
from mailraft.wire.name_search import WEB_ACCOUNT

# The maximum number of attempts to delete an account that keeps changing.
CATCH_UP_ROUNDS_MAX: Final = 1_000
SENDING_POLL_S = 0.5  # The pause between rounds while a gateway sends a queued mail.
SHORT_CATCH_UP_S = 1.0  # The account is frozen once a catch-up has been this short.
# A run that is killed blocks the account for at most this long.
FREEZE_MS = 15_000
FREEZE_RENEWAL_S: Final = 5.0
_UPDATE_ATTEMPTS_MAX: Final = 10

AliasPlanner = Callable[[], Awaitable[Sequence[AliasChange]]]


async def plan_no_aliases() -> Sequence[AliasChange]:
    """Leave all aliases unchanged, so that they reach the account through its old name."""
    return ()


class AccountRename:
    """One run of an account rename, which begins or resumes it.

    `operator` is a client that may export passwords. `plan_aliases` returns the changes that point
    the aliases at the new account. It is called before and after the commit point.
    With `moves_anyone`, the rights of `anyone` are kept although the domain changes.
    """

    def __init__(
        self,
        client: AsyncClient,
        old: str,
        new: str,
        bar: ProgressBar | None = None,
        operator: AsyncClient | None = None,
        plan_aliases: AliasPlanner = plan_no_aliases,
        *,
        moves_anyone: bool = False,
    ) -> None:
        self._moves_anyone = moves_anyone
        self._client, self.old, self.new, self._bar = client, old, new, bar
        self._operator, self._plan_aliases = operator or client, plan_aliases
        self._mark = SourceMark(new, run_id=secrets.token_hex(8))
        self._level = 0
        self._incarnation = ""  # This is that of the old account, once this run has marked it.
        self._copy: account_pb2.Account | None = None
        self.alias_changes: list[AliasChange] = []
        # In these domains, the alias target `user@domain` refers to the account `user`.
        self.local_domains: Domains = ()
        self.renames_domain = False  # The aliases of the old domain move with the account.
        self.notes: list[str] = []
        self.former_address: FormerAddress | None = None

    async def check(self) -> account_pb2.Account:
        """Return the account that holds the mail at present, without changing anything.

        Raises AccountNotFoundError, AccountExistsError or RenameConflictError if the rename can be
        neither begun nor resumed.
        """
        source, copy = await self._inspect()
        account = source or copy
        assert account is not None
        return account

    async def has_begun(self) -> bool:
        """Return whether the old account or an account with the new name has this rename's mark."""
        source, copy = [await read_account(self._client, each) for each in (self.old, self.new)]
        source_mark, mark = source and SourceMark.read(source), copy and CopyMark.read(copy)
        return bool(
            (source_mark and source_mark.new == self.new) or (mark and mark.old == self.old)
        )

    async def prepare(self) -> None:
        """Take over the rename and create the copy. From now on, both names receive mail."""
        self._level = self._level or (await self._client.capabilities()).feature_level
        for _ in range(_UPDATE_ATTEMPTS_MAX):
            source, copy = await self._inspect()
            if source is None:
                return
            if earlier := CopyMark.read(source):  # The rename to this name was interrupted.
                await self._restore_alias(earlier.old, self.old)
                await self._release(source.account_id)
                continue
            # The old account has changed or was deleted since it was read, so the checks repeat.
            with contextlib.suppress(errors.EtagMismatchError, errors.AccountNotFoundError):
                await self._set_marks(source, self._mark.to_attribute())
                self._incarnation = source.incarnation
                try:
                    self._copy = await (
                        self._adopt_copy(copy) if copy else self._create_copy(source)
                    )
                except errors.AccountExistsError:
                    await self._withdraw()
                    raise
                return
        raise self._make_busy_error()

    async def run(self, *, keep_old_address: bool = True) -> int:
        """Rename the account and return the number of its messages.

        Raises the errors of `check`, RenameSupersededError, BusyAccountError or MailraftError.
        """
        if self._copy is None:
            await self.prepare()
        if self._copy is not None:
            try:
                await self._transfer(self._copy)
            except errors.AccountNotFoundError:
                raise RenameSupersededError(
                    f"{self.old} or its copy {self.new} was deleted during the rename",
                    "another run may have finished or abandoned it; see: mailraft account renames",
                ) from None
        return await self._finish(keep_old_address=keep_old_address)

    async def abandon(self) -> None:
        """Delete the copy. Its name becomes an alias, because mail for it may still be queued.

        If the old account was deleted by other means, the copy is kept as an ordinary account.
        Raises RenameConflictError if the rename has not begun or has passed its commit point.
        """
        self._level = (await self._client.capabilities()).feature_level
        for _ in range(_UPDATE_ATTEMPTS_MAX):
            with contextlib.suppress(
                errors.EtagMismatchError, errors.StateMismatchError, errors.AccountNotFoundError
            ):
                await self._try_to_abandon()
                return
        raise self._make_busy_error()

    async def stop(self, source: account_pb2.Account) -> None:
        """Keep any run from deleting the old account. Raises EtagMismatchError if it changed."""
        self._level = (await self._client.capabilities()).feature_level
        await self._set_marks(source, {})

    # ---- Before the copy -------------------------------------------------------------------------

    async def _inspect(self) -> tuple[account_pb2.Account | None, account_pb2.Account | None]:
        """Return the old account and its copy. The first is None after the commit point."""
        old, new = self.old, self.new
        if WEB_ACCOUNT in (old, new):
            raise RenameConflictError(f"the name {WEB_ACCOUNT} is reserved for the web process")
        if is_group_account(old) != is_group_account(new):
            raise RenameConflictError("a user cannot become a group, nor a group a user")
        try:
            source = await self._client.get_account(old, consistency=Consistency.LINEARIZABLE)
        except errors.AccountNotFoundError as error:
            copy = await read_account(self._client, new)
            if copy is None or not await self._has_taken_over(copy, error):
                raise
            return None, copy
        if (deletion := DeletionMark.read(source)) and deletion.is_recent():
            raise RenameConflictError(
                f"{old} is being deleted", "if the deletion was interrupted, wait for five minutes"
            )
        if (own := CopyMark.read(source)) and await self._is_copying(own):
            raise UnfinishedRenameError(own.old, old)
        if (mark := SourceMark.read(source)) and mark.new != new:
            raise UnfinishedRenameError(old, mark.new)
        copy = await read_account(self._client, new)
        if copy is None:
            await self._read_replaced_alias()
        elif not (of := CopyMark.read(copy)) or of[:2] != (old, source.incarnation):
            raise errors.AccountExistsError(f"the account {new} already exists")
        elif copy.usage.messages and not copy.documents:
            await self._require_journal()
        return source, copy

    async def _is_copying(self, mark: CopyMark) -> bool:
        return get_stage(mark, await read_account(self._client, mark.old)) is Stage.COPYING

    async def _has_taken_over(
        self, copy: account_pb2.Account, missing: errors.AccountNotFoundError
    ) -> bool:
        mark = CopyMark.read(copy)
        if mark is None or mark.old != self.old:
            was_account = "deleted_time_ms" in missing.metadata
            return was_account and await read_targets(self._client, self.old) == [self.new]
        if not mark.is_complete:
            raise RenameConflictError(
                f"{self.old} was deleted before its copy {self.new} was complete",
                "delete the copy, or keep it as it is with --abandon",
            )
        return True

    async def _require_journal(self) -> None:
        if (await self._client.capabilities()).feature_level < feature_levels.DOCUMENTS:
            raise RenameConflictError(
                f"{self.new} is an unfinished copy, and resuming it needs feature level "
                f"{feature_levels.DOCUMENTS}",
                "keep any mail that only the copy has, delete the copy, and repeat the command",
            )

    async def _read_replaced_alias(self) -> list[str]:
        """Return the targets of an alias with the new name, which must be replaceable.

        It must lead to the old account, or be the former name of another account.
        """
        self.former_address = None
        targets = following = await read_targets(self._client, self.new)
        for _ in range(DEPTH_MAX):
            if len(following) != 1:
                break
            if fold(following[0]) == fold(self.old):
                return targets
            with contextlib.suppress(errors.BadFieldError):  # A target may be too long for a name.
                following = await read_targets(self._client, following[0])
        if not targets:
            return []
        self.former_address = await FormerAddress.find(self._client, self.new, self.local_domains)
        if self.former_address is None:
            raise errors.AccountExistsError(
                f"{self.new} is an alias that does not deliver only to {self.old}"
            )
        return [self.former_address.target]

    async def _set_marks(self, account: account_pb2.Account, marks: dict[str, str]) -> None:
        """Replace the marks of an account, and end any freeze that an earlier run has left."""
        await self._client.update_account(
            account.account_id,
            attributes=without_marks(account.attributes) | marks,
            keep_reserved_attributes=False,
            etag=account.etag,
            freeze_ms=0 if self._level >= feature_levels.RENAMES else None,
        )

    async def _withdraw(self) -> None:
        """Remove this run's mark, which would block the account, if the new name was just taken."""
        copy = await read_account(self._client, self.new)
        mark = CopyMark.read(copy) if copy else None
        if mark is not None and mark.old == self.old:
            return  # Another run of this rename has made the copy.

        async def remove_mark() -> None:
            await self._set_marks(await self._read_source(), {})

        with contextlib.suppress(RenameSupersededError):
            await retry_on_conflict(self.old, remove_mark)

    async def _create_copy(self, source: account_pb2.Account) -> account_pb2.Account:
        replaced = await self._read_replaced_alias()
        if replaced and self._level < feature_levels.RENAMES:
            await self._client.delete_alias(self.new)
            replaced = []
        if former := self.former_address:
            await former.redirect_aliases(self._client)
        mark = CopyMark(self.old, source.incarnation)
        counters = await self._client.get_id_counters(self.old)
        copy = await self._client.create_account(
            self.new,
            max_bytes=0,  # The quota comes last, because the old account may exceed it.
            attributes=without_marks(source.attributes) | mark.to_attribute(),
            undelete_window_ms=source.undelete_window_ms,
            replaced_alias_targets=replaced,
            # With clock skew, this could also detach the targets that the rename writes next.
            new_owner=bool(former and (former.ambiguous or former.warnings)),
            source_counters=counters,
        )
        if source.disabled:
            await self._client.disable_account(self.new)
        return copy

    async def _adopt_copy(self, copy: account_pb2.Account) -> account_pb2.Account:
        """Change the state of the copy, so that the pending writes of an earlier run fail."""
        await self._client.update_account(
            self.new, attributes=copy.attributes, keep_reserved_attributes=False, etag=copy.etag
        )
        return copy

    # ---- Up to the commit point ------------------------------------------------------------------

    async def _transfer(self, copy: account_pb2.Account) -> None:
        source = await self._read_source()
        source_client = self._client.for_incarnation(self.old, self._incarnation)
        if self._level >= feature_levels.SUBMISSIONS:
            await preserve_floor(source_client, source)
        await self._record_start(source, copy)
        with AccountMirror(
            source_client, self.old, copy, on_progress=self._advance, operator=self._operator
        ) as mirror:
            await self._catch_up_online(mirror)
            # An alias that contains its own address needs its account, so aliases change first.
            await self._update_aliases(self._require_source)
            await self._catch_up_online(mirror)
            for _ in range(CATCH_UP_ROUNDS_MAX):
                if mirror.is_sending():
                    await asyncio.sleep(SENDING_POLL_S)
                    await self._read_source()
                    await mirror.catch_up()
                elif await self._try_to_commit(mirror):
                    self.notes += mirror.notes
                    return
        raise self._make_busy_error()

    async def _record_start(self, source: account_pb2.Account, copy: account_pb2.Account) -> None:
        if self._level < feature_levels.RENAME_HISTORY or is_group_account(self.old):
            return
        try:
            await history.record_start(
                self._operator, source, copy, renames_domain=self.renames_domain
            )
        except errors.PermissionDeniedError:  # A service may rename an account without submissions.
            self.notes.append(
                f"consumers of the feed do not follow {self.old} to its new name, because that "
                "requires a rename with the admin certificate"
            )

    def _advance(self, messages: int) -> None:
        if self._bar is not None:
            self._bar.advance(messages)

    async def _catch_up_online(self, mirror: AccountMirror) -> None:
        """Catch up until little is left, or until further rounds would not shorten the freeze."""
        previous_s = math.inf
        while True:
            started_s = time.monotonic()
            await mirror.catch_up()
            duration_s = time.monotonic() - started_s
            if not SHORT_CATCH_UP_S <= duration_s <= previous_s / 2:
                return
            previous_s = duration_s

    async def _try_to_commit(self, mirror: AccountMirror) -> bool:
        """Copy the last changes and delete the old account, or return False to be called again."""
        try:
            state = await self._catch_up_frozen(mirror)
            if mirror.is_sending():  # The gateway has to record the outcome of its attempt.
                await self._freeze(0)
                return False
            await mirror.transfer_lessons()
            await self._copy_settings(mirror)
            await mirror.schedule_fallback()
            try:
                await self._replace_with_alias(self.old, self.new, state)
            except errors.StateMismatchError:
                await mirror.cancel_fallback()
                return False
        except Exception:
            # The freeze would also expire, but the user need not wait for that.
            with contextlib.suppress(errors.MailraftError, RenameSupersededError):
                await self._freeze(0)
            raise
        return True

    async def _catch_up_frozen(self, mirror: AccountMirror) -> str:
        """Catch up while nothing else changes the old account, and return its state."""
        await self._freeze(FREEZE_MS)
        catching_up = asyncio.create_task(mirror.catch_up())
        try:
            while not (await asyncio.wait([catching_up], timeout=FREEZE_RENEWAL_S))[0]:
                await self._freeze(FREEZE_MS)
            return catching_up.result()
        finally:
            catching_up.cancel()
            await asyncio.gather(catching_up, return_exceptions=True)

    async def _freeze(self, duration_ms: int) -> None:
        async def attempt() -> None:
            # A run that has just been superseded could not lift its own freeze.
            source = await self._read_source()
            source_client = self._client.for_incarnation(self.old, self._incarnation)
            await source_client.update_account(self.old, freeze_ms=duration_ms, etag=source.etag)

        if self._level >= feature_levels.RENAMES:
            await retry_on_conflict(self.old, attempt)

    async def _read_source(self) -> account_pb2.Account:
        """Return the old account, or raise RenameSupersededError if another run has marked it.

        Marking changes the account's state. A run that passes this check after its last catch-up
        therefore cannot delete the account once another run has taken over.
        """
        source = await self._client.get_account(self.old, consistency=Consistency.LINEARIZABLE)
        if SourceMark.read(source) != self._mark or source.incarnation != self._incarnation:
            raise RenameSupersededError(
                f"another run has taken over or abandoned the rename of {self.old}",
                "see: mailraft account renames",
            )
        return source

    async def _copy_settings(self, mirror: AccountMirror) -> None:
        for _ in range(CATCH_UP_ROUNDS_MAX):
            state = await read_state(self._client, self.new)
            copy = await self._client.get_account(self.new, consistency=Consistency.LINEARIZABLE)
            assert self._copy is not None
            if copy.incarnation != self._copy.incarnation:
                raise errors.AccountNotFoundError("the copy was deleted")
            source = await self._read_source()
            with contextlib.suppress(errors.StateMismatchError):
                notes = await copy_grants(
                    self._client,
                    source,
                    copy,
                    mirror.mailbox_ids,
                    state,
                    moves_anyone=self._moves_anyone,
                )
                await copy_settings(self._client, self._operator, source, copy, state)
                self.notes += [each for each in notes if each not in self.notes]
                return
        raise self._make_busy_error()

    async def _replace_with_alias(self, name: str, target: str, state: str) -> None:
        """Delete an account if it is in the given state, and make its name an alias."""
        if self._level >= feature_levels.RENAMES:
            await self._client.delete_account(
                name, force=True, alias_target=target, if_in_state=state
            )
        else:
            await self._client.delete_account(name, force=True, if_in_state=state)
            await self._set_alias(name, target)

    async def _set_alias(self, name: str, target: str) -> None:
        if self._level >= feature_levels.LOGINS:
            await storage.create_if_unused(self._client, name, [target])

    async def _update_aliases(self, guard: ChangeGuard) -> None:
        reported = {each.holder.name for each in self.alias_changes}
        planned = await self._plan_aliases()
        cleanup = ReferenceCleanup(self._client, self.local_domains)
        for change in planned:
            await cleanup.apply(change, guard)
        self.alias_changes += [each for each in cleanup.changes if each.holder.name not in reported]

    async def _require_source(self, _: DirectoryEntry) -> bool:
        await self._read_source()
        return True

    async def _has_old_name(self, _: DirectoryEntry) -> bool:
        """Return whether a target with the old name still means the account, which still exists."""
        if await read_account(self._client, self.old) is not None:
            return False
        return await follow_renames(self._client, self.new) is not None

    # ---- After the commit point ------------------------------------------------------------------

    async def _finish(self, *, keep_old_address: bool) -> int:
        old, new = self.old, self.new
        if self._copy is None:  # Otherwise this run has made the alias, which may be deleted now.
            await self._restore_alias(old, new)
        # This includes forwarding addresses of the account that name the account itself.
        await self._update_aliases(self._has_old_name)
        account = await self._release(new)
        keep_old_address &= not is_group_account(old)  # A group has no address.
        if not keep_old_address:
            await self._drop_old_address()
        return account.usage.messages

    async def _restore_alias(self, old: str, new: str) -> None:
        """Create the alias that is missing if a run below level 5 was killed after the deletion."""
        if not await read_targets(self._client, old):
            await self._set_alias(old, new)

    async def _drop_old_address(self) -> None:
        alias = await storage.read_alias(self._client, self.old)
        if alias.targets != (self.new,):
            return
        with contextlib.suppress(errors.EtagMismatchError):  # The name has found another use.
            await storage.replace_targets(self._client, alias, ())
            # The old address was a valid target until now.
            await redirect_references(self._client, self.old, self.new, self.local_domains)

    async def _release(self, name: str) -> account_pb2.Account:
        """Turn a copy whose original no longer exists into an ordinary account, and return it."""
        for _ in range(_UPDATE_ATTEMPTS_MAX):
            account = await self._client.get_account(name, consistency=Consistency.LINEARIZABLE)
            mark = CopyMark.read(account)
            if mark is None or await self._is_copying(mark):  # That would be a newer rename.
                return account
            client = self._client.for_incarnation(name, account.incarnation)
            if account.documents:
                await finish_handover(client, name, self._operator)
                with contextlib.suppress(errors.PermissionDeniedError):  # See _record_start.
                    await history.record_end(self._operator, account)
            if mark.is_complete and self._level >= feature_levels.DOCUMENTS:
                await record_former_name(client, name, mark.old)
                await transfer_rights(self._client, account, mark)
                await self._move_identities(client, mark.old, name)
            with contextlib.suppress(errors.EtagMismatchError):
                await self._set_marks(account, {})
                return account
        raise self._make_busy_error()

    async def _move_identities(self, client: AsyncClient, old: str, new: str) -> None:
        table = DomainTable.coerce(self.local_domains)
        # An earlier, interrupted rename of the account is not part of this run's domain rename.
        renames_domain = self.renames_domain and old == self.old
        rename = partial(
            rename_address, old=old, new=new, table=table, renames_domain=renames_domain
        )
        await move_identities(client, new, rename)

    # ---- Abandoning ------------------------------------------------------------------------------

    async def _try_to_abandon(self) -> None:
        old, new = self.old, self.new
        # A run that takes over after the old account is read changes this state.
        copy, state = await read_account(self._client, new), ""
        if copy is not None:
            state = await read_state(self._client, new)
            copy = await read_account(self._client, new)
        mark = CopyMark.read(copy) if copy else None
        source = await read_account(self._client, old)
        source_mark = SourceMark.read(source) if source else None
        is_marked = source_mark is not None and source_mark.new == new
        stage = get_stage(mark, source) if mark and mark.old == old else None
        if stage is Stage.FINISHING and source is None:
            raise RenameConflictError(
                f"{new} has already replaced {old}",
                "finish the rename by repeating it without --abandon, and then rename it back",
            )
        if stage is None and not is_marked:
            raise RenameConflictError(
                f"there is no unfinished rename of {old} to {new}", "see: mailraft account renames"
            )
        if source is not None and is_marked:
            await self._set_marks(source, {})
        if stage is Stage.COPYING:
            if count := await count_own_messages(self._client, new):
                raise RenameConflictError(
                    f"{count} messages were stored directly in {new}, and would be lost",
                    "finish the rename by repeating it without --abandon, and then rename it back",
                )
            await self._replace_with_alias(new, old, state)
        elif stage is not None:
            await self._release(new)

    def _make_busy_error(self) -> BusyAccountError:
        return BusyAccountError(
            f"{self.old} keeps changing during the rename",
            "stop the clients that write to it, and repeat the command",
        )

"""Runs the scripts of one recipient, and fetches the data that they need. It writes nothing."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from importlib.metadata import version
from typing import Final, NamedTuple

from mailraft.accounts.addresses.resolver import LocalRecipient
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.scripts.memory import DUPLICATE, DeliveryMemory
from mailraft.client import AsyncClient
from mailraft.gateway.filtering.mailboxes import INBOX, AccountMailboxes, MailboxCache, MailboxRef
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.filtering.out_of_office import OutOfOfficeCache, add_reply
from mailraft.gateway.filtering.scheduler import Clock, MessageViews, ScriptScheduler
from mailraft.gateway.filtering.script_cache import CompileBudget, ScriptCache
from mailraft.gateway.filtering.shared_mailboxes import is_shared_id
from mailraft.gateway.mailboxes.shared_names import has_shared_form
from mailraft.sieve import (
    Context,
    Envelope,
    LimitExceededError,
    MailboxInfo,
    Message,
    Result,
    Script,
    ScriptError,
    Store,
    run,
)
from mailraft.sieve.actions import PERSONAL_INDEX
from mailraft.sieve.inclusions import INCLUDED_TOO_LARGE
from mailraft.sieve.limits import INCLUDED_MAX_BYTES

LOOKUPS_MAX: Final = 256
_VERSION: Final = version("mailraft")


class FilterResources:
    """The configuration, the worker threads and the caches that all deliveries share."""

    def __init__(self, options: FilterOptions) -> None:
        self.options = options
        self.scheduler = ScriptScheduler()
        self.scripts = ScriptCache(self.scheduler, options.cache_bytes)
        self.mailboxes = MailboxCache()
        self.replies = OutOfOfficeCache()


class FilterRecipient(NamedTuple):
    """A recipient whose mail is filtered. `keep` stores the message in `default_mailbox`.

    `is_shared` is true if other accounts receive the message through the same RCPT command.
    """

    local: LocalRecipient
    default_mailbox: MailboxRef = INBOX
    is_shared: bool = False


class _MissingDataError(Exception):
    """A script needs data from the store. It can run again once `fetch` has completed."""

    def __init__(self, fetch: Callable[[], Awaitable[object]]) -> None:
        super().__init__()
        self.fetch = fetch


class Evaluation:
    """The evaluation of the global and the personal scripts for one message and one recipient.

    `stored_flags` is None unless the message is already stored. Such a message has passed the
    global scripts, and is not a duplicate of its own delivery.
    """

    def __init__(
        self,
        client: AsyncClient,
        resources: FilterResources,
        views: MessageViews,
        sender: str,
        recipient: FilterRecipient,
        *,
        stored_flags: tuple[str, ...] | None = None,
        table: DomainTable | None = None,
    ) -> None:
        self._account = account = recipient.local.account
        self.client = client.for_incarnation(account.account_id, account.incarnation)
        table = table or DomainTable()
        self.mailboxes = AccountMailboxes(self.client, resources.mailboxes, account, table)
        self.memory = DeliveryMemory(self.client, account)
        self.options = resources.options
        self.time_s = time.time()
        self.user_script: Script | None = None
        self._resources, self._views = resources, views
        self._sender, self._recipient = sender, recipient
        self._global_scripts = resources.options.global_scripts.current
        self._stored_flags = stored_flags
        if stored_flags is not None:
            self._global_scripts = self._global_scripts._replace(before=(), after=())
        self._budget = CompileBudget(resources.options.limits.max_cpu_time_s)
        self._has_loaded_active = False
        # These are the sizes of the personal scripts that the current run has used, by name.
        self._used_bytes: dict[str, int] = {}
        self._personal: dict[str, Script | None] | None = None
        self._abandoned_cpu_time_s = 0.0
        self._accepting: dict[Store, bool] = {}

    async def run(self, user_script: Script | None = None) -> Result:
        """Return the actions of all scripts, and the out-of-office reply for a new message.

        `user_script` takes the place of the active script.
        """
        result = await self._run_scripts(user_script)
        if self._stored_flags is not None:
            return result
        reply = await self._resources.replies.load_active(self.client, self._account, self.time_s)
        if reply is None:
            return result
        return await add_reply(result, reply, self.mailboxes, self.options.settings)

    async def _run_scripts(self, user_script: Script | None) -> Result:
        resources, account = self._resources, self._account
        if user_script is not None:
            self.user_script = user_script
        elif (
            not self._has_loaded_active
        ):  # A delivery that is planned again must not compile again.
            self.user_script = await resources.scripts.load_active(
                self.client, account, self._budget
            )
            self._has_loaded_active = True
        self._abandoned_cpu_time_s = 0.0
        for _ in range(LOOKUPS_MAX + 1):
            try:
                return await resources.scheduler.run(
                    account.account_id, self._views, self._run_once
                )
            except _MissingDataError as missing:
                # Each run has the full limit, so a script could otherwise multiply it.
                if self._abandoned_cpu_time_s > resources.options.limits.max_cpu_time_s:
                    break
                await missing.fetch()
        error = ScriptError("the script needs too many lookups of scripts and duplicates")
        error.locate(self.user_script.name if self.user_script else "")
        return Result((Store(self._recipient.default_mailbox.path),), error)

    def is_users_script(self, script_index: int) -> bool:
        """Return whether the user, and not an administrator, controls the source of an action."""
        if script_index == PERSONAL_INDEX:
            return True
        return self.user_script is not None and script_index == len(self._global_scripts.before)

    async def run_in_worker[T](self, work: Callable[[], T]) -> T:
        """Call a function that may be slow in the worker thread of the account."""
        scheduler = self._resources.scheduler
        return await scheduler.run_in_worker(self._account.account_id, lambda _: work())

    def _run_once(self, message: Message, clock: Clock) -> Result:
        options = self.options
        local = self._recipient.local
        own = () if self.user_script is None else (self.user_script,)
        self._used_bytes = {script.name: script.size_bytes for script in own}
        context = Context(
            Envelope(self._sender, local.original_address, user=self._account.account_id),
            self.time_s,
            options.time_zone,
            {
                "host": options.hostname,
                "domain": options.hostname.partition(".")[2] or options.hostname,
                "version": _VERSION,
            },
            self._recipient.default_mailbox.path,
            options.settings,
            options.limits,
            initial_flags=self._stored_flags or (),
            used_cpu_time_s=self._budget.used_cpu_time_s,
            load_script=self._get_script,
            list_mailboxes=self._get_mailboxes,
            is_shared_mailbox=self._is_shared_mailbox,
            is_shared_mailbox_id=self._is_shared_mailbox_id,
            is_duplicate=self._is_duplicate,
            cpu_clock=clock,
            before_slow_operation=lambda: self._views.require_worker(message),
        )
        start_s = time.thread_time()
        try:
            scripts = (*self._global_scripts.before, *own, *self._global_scripts.after)
            return run(scripts, message, context)
        except _MissingDataError:
            self._abandoned_cpu_time_s += time.thread_time() - start_s
            raise

    # The following lookups may run in a worker thread, so they must not use the shared caches.

    def _get_script(self, name: str, is_global: bool) -> Script | None:
        if is_global:
            return self._global_scripts.includes.get(name)
        if self.user_script is not None and name == self.user_script.name:
            return self.user_script
        if self._personal is None or name not in self._personal:
            raise _MissingDataError(lambda: self._fetch_script(name))
        script = self._personal[name]
        self._used_bytes[name] = script.size_bytes if script else 0
        if sum(self._used_bytes.values()) > INCLUDED_MAX_BYTES:
            raise LimitExceededError(INCLUDED_TOO_LARGE)
        return script

    def _get_mailboxes(self) -> Sequence[MailboxInfo]:
        if self.mailboxes.listing is None:
            raise _MissingDataError(self.mailboxes.reload)
        return self.mailboxes.listing

    def _is_shared_mailbox(self, name: str) -> bool:
        return has_shared_form(name) and self._accepts_mail(Store(name))

    def _is_shared_mailbox_id(self, mailbox_id: str) -> bool:
        return is_shared_id(mailbox_id) and self._accepts_mail(Store("", mailbox_id=mailbox_id))

    def _accepts_mail(self, action: Store) -> bool:
        if action not in self._accepting:
            raise _MissingDataError(lambda: self._fetch_mailbox(action))
        return self._accepting[action]

    def _is_duplicate(self, key: str) -> bool:
        if self._stored_flags is not None:
            return False
        found = self.memory.peek(DUPLICATE, key)
        if found is None:
            raise _MissingDataError(lambda: self.memory.contains(DUPLICATE, key))
        return found

    async def _fetch_mailbox(self, action: Store) -> None:
        mailbox = await self.mailboxes.find(action)
        self._accepting[action] = mailbox is not None and mailbox.accepts_mail

    async def _fetch_script(self, name: str) -> None:
        cache = self._resources.scripts
        if self._personal is None:
            self._personal = cache.get_cached(self._account)
        if name not in self._personal:
            max_bytes = INCLUDED_MAX_BYTES - sum(self._used_bytes.values())
            self._personal[name] = await cache.load(
                self.client, self._account, name, self._budget, max_bytes
            )

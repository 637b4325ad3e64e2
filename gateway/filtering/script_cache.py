"""A bounded cache of the compiled scripts of accounts.

The account that RCPT reads has the etags of the collections that hold its scripts. The cache is
used only while those are unchanged, so it never hides a script that was saved before the RCPT.

A large script takes longer to compile than the CPU limit of a message allows, so its first
compilation is exempt from that limit. If the script is evicted and soon needed again, compiling it
counts. A cache that is too small therefore cannot make every message cost seconds.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import time
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn

from cachetools import LRUCache

from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_MAX, SCRIPTS_PREFIX
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.concurrency import wait_shielded
from mailraft.gateway.filtering.scheduler import Clock, ScriptScheduler, limit_wait
from mailraft.sieve import Script, ScriptError, compile_script, posix_regex
from mailraft.sieve.errors import Position
from mailraft.sieve.inclusions import INCLUDED_TOO_LARGE
from mailraft.v1 import account_pb2
from mailraft.wire.caches import BudgetedLruCache
from mailraft.wire.memory import process_budget

SCRIPTS_COLLECTION: Final = SCRIPTS_PREFIX.removesuffix("/")
ACTIVE_COLLECTION: Final = ACTIVE_DOCUMENT.partition("/")[0]
ACCOUNTS_MAX: Final = 20_000
CACHE_BYTES: Final = 256 * 1024 * 1024
# Depending on its rules, a compiled script takes about 10 to 40 times the size of its source.
COMPILED_SIZE_FACTOR: Final = 30
SCRIPT_OVERHEAD_BYTES: Final = 2_048
INLINE_COMPILE_MAX_BYTES: Final = 512
# A larger script can take longer to compile than any script may run, so it gets no worker.
WORKER_COMPILE_MAX_BYTES: Final = 128 * 1024
# The compilations of one script that are exempt from the CPU limit take this share of the time.
EXEMPT_TIME_SHARE: Final = 0.01
READ_ATTEMPTS_MAX: Final = 8
CACHED_PATTERNS_MIN: Final = 128  # The package re2 keeps as many expressions in any case.
PATTERN_BYTES: Final = 128 * 1024  # An expression grows with its matches, to at most 512 KiB.
_PAUSES_PER_CLOCK_READING: Final = 32
_TOO_EXPENSIVE: Final = (
    "compiling the script again would exceed the limit on CPU time; the gateway's cache is too "
    "small to retain it (the setting sieve_cache_bytes)"
)

# The name of a script and the hash of its source. Accounts with the same script share one entry.
_ScriptKey = tuple[str, bytes]


@dataclass(slots=True)
class _AccountEntry:
    """What is known about one version of an account's scripts. A missing script has no key."""

    etags: tuple[str, str]
    active: str
    keys: dict[str, _ScriptKey | None] = field(default_factory=dict)


class _Compilation(NamedTuple):
    """The cost of compiling a script, and the monotonic time from which it is exempt again."""

    cpu_time_s: float
    next_exempt_s: float


@dataclass(slots=True)
class CompileBudget:
    """The CPU limit of one recipient of a message, and how much of it compiling has used."""

    max_cpu_time_s: float
    used_cpu_time_s: float = 0.0


def _limit_regex_cache() -> None:
    """Put the interpreter's cache under the memory budget, which that package cannot import."""
    entries_max = process_budget.scale(posix_regex.CACHED_PATTERNS_MAX, CACHED_PATTERNS_MIN)
    posix_regex.resize_cache(entries_max)
    process_budget.register(
        "sieve_patterns",
        posix_regex,
        lambda module: module.count_cached_patterns() * PATTERN_BYTES,
        entries_max * PATTERN_BYTES,
    )


def has_scripts(account: account_pb2.Account) -> bool:
    """Return whether an account has any script, whether or not it is active."""
    return SCRIPTS_COLLECTION in account.document_collections


class ScriptCache:
    """Loads and compiles the scripts of accounts.

    A script that does not compile is returned as a script that raises its error when it runs.
    """

    def __init__(self, scheduler: ScriptScheduler, capacity_bytes: int = CACHE_BYTES) -> None:
        self._scheduler = scheduler
        self._accounts: BudgetedLruCache[tuple[str, str], _AccountEntry] = BudgetedLruCache(
            "sieve_accounts", ACCOUNTS_MAX, entry_bytes=1_000
        )
        self._compiled: LRUCache[_ScriptKey, tuple[Script, int]] = LRUCache(
            capacity_bytes, lambda entry: entry[1]
        )
        self._compiling: dict[_ScriptKey, asyncio.Task[Script]] = {}
        self._compilations: BudgetedLruCache[_ScriptKey, _Compilation] = BudgetedLruCache(
            "sieve_accounts", ACCOUNTS_MAX, entries_min=ACCOUNTS_MAX
        )
        process_budget.register(
            "sieve_cache", self, lambda self: self._compiled.currsize, capacity_bytes
        )
        _limit_regex_cache()

    async def load_active(
        self, client: AsyncClient, account: account_pb2.Account, budget: CompileBudget
    ) -> Script | None:
        """Return the active script of an account, or None if it has none."""
        if not has_scripts(account):
            return None
        cache_key, etags = (account.account_id, account.incarnation), _get_etags(account)
        entry = self._accounts.get(cache_key)
        if entry is not None and entry.etags == etags:
            if not entry.active:
                return None
            if script := self._find_compiled(entry, entry.active):
                return script
        name, source = await _read_active(client, account.account_id, entry.active if entry else "")
        if entry is None or (entry.etags, entry.active) != (etags, name):
            entry = self._accounts[cache_key] = _AccountEntry(etags, name)
        if not name:
            return None
        if source is None:  # Only another client of the API can leave the documents in this state.
            return _make_failing_script(name, ScriptError("the active script does not exist"))
        entry.keys[name] = key = name, hashlib.sha256(source).digest()
        return await self._compile(account.account_id, key, source, budget)

    def get_cached(self, account: account_pb2.Account) -> dict[str, Script | None]:
        """Return the cached scripts of an account by name. None marks a missing script."""
        entry = self._get_current_entry(account)
        if entry is None:
            return {}
        scripts = {name: self._find_compiled(entry, name) for name in entry.keys}
        return {name: each for name, each in scripts.items() if each or entry.keys[name] is None}

    async def load(
        self,
        client: AsyncClient,
        account: account_pb2.Account,
        name: str,
        budget: CompileBudget,
        max_bytes: int,
    ) -> Script | None:
        """Read a script for `include :personal`. Return None if it does not exist.

        A script of more than `max_bytes` is not compiled, and fails when it runs.
        """
        if not has_scripts(account):
            return None
        entry = self._get_current_entry(account)
        try:
            documents = await client.get_documents(
                account.account_id, [SCRIPTS_PREFIX + name], consistency=Consistency.LEASE
            )
        except errors.BadFieldError:  # No document can have this name.
            documents = {}
        document = documents.get(SCRIPTS_PREFIX + name)
        key = None if document is None else (name, hashlib.sha256(document.content).digest())
        if entry is not None and len(entry.keys) < SCRIPTS_MAX:
            entry.keys[name] = key
        if document is None or key is None:
            return None
        if len(document.content) > max_bytes:
            return _make_failing_script(name, ScriptError(INCLUDED_TOO_LARGE), document.content)
        return await self._compile(account.account_id, key, document.content, budget)

    def _get_current_entry(self, account: account_pb2.Account) -> _AccountEntry | None:
        entry = self._accounts.get((account.account_id, account.incarnation))
        return entry if entry is not None and entry.etags == _get_etags(account) else None

    def _find_compiled(self, entry: _AccountEntry, name: str) -> Script | None:
        key = entry.keys.get(name)
        cached = self._compiled.get(key) if key else None
        return cached[0] if cached else None

    async def _compile(
        self, account_id: str, key: _ScriptKey, source: bytes, budget: CompileBudget
    ) -> Script:
        if cached := self._compiled.get(key):
            return cached[0]
        # Even a short regular expression can take a long time to compile.
        if len(source) <= INLINE_COMPILE_MAX_BYTES and b":regex" not in source.lower():
            return self._store(key, *_compile_or_defer_error(source, key[0], time.thread_time))
        if key not in self._compiling:
            earlier = self._compilations.get(key)
            if earlier is not None and time.monotonic() < earlier.next_exempt_s:
                if budget.used_cpu_time_s + earlier.cpu_time_s > budget.max_cpu_time_s:
                    return _make_failing_script(key[0], ScriptError(_TOO_EXPENSIVE), source)
                budget.used_cpu_time_s += earlier.cpu_time_s
            # The task outlives a delivery that is deferred, so that the retry finds its result.
            task = asyncio.create_task(self._compile_in_thread(account_id, key, source))
            self._compiling[key] = task
            task.add_done_callback(lambda _: self._forget_task(key))
        async with limit_wait():
            return await wait_shielded(self._compiling[key])

    async def _compile_in_thread(self, account_id: str, key: _ScriptKey, source: bytes) -> Script:
        def compile_timed(clock: Clock) -> tuple[Script, int, float]:
            start_s = time.thread_time()
            return *_compile_or_defer_error(source, key[0], clock), time.thread_time() - start_s

        if len(source) <= WORKER_COMPILE_MAX_BYTES:
            result = await self._scheduler.run_in_worker(account_id, compile_timed)
        else:
            result = await self._scheduler.run_in_background(compile_timed)
        script, size_bytes, cpu_time_s = result
        now_s, earlier = time.monotonic(), self._compilations.get(key)
        next_exempt_s = now_s + cpu_time_s / EXEMPT_TIME_SHARE
        if earlier is not None and now_s < earlier.next_exempt_s:
            next_exempt_s = earlier.next_exempt_s
        self._compilations[key] = _Compilation(cpu_time_s, next_exempt_s)
        return self._store(key, script, size_bytes)

    def _forget_task(self, key: _ScriptKey) -> None:
        task = self._compiling.pop(key)
        if not task.cancelled():
            task.exception()  # The deliveries that would have retrieved it may have been deferred.

    def _store(self, key: _ScriptKey, script: Script, size_bytes: int) -> Script:
        if size_bytes <= self._compiled.maxsize:
            self._compiled[key] = script, size_bytes
        return script


def _get_etags(account: account_pb2.Account) -> tuple[str, str]:
    # Indexing a protobuf map with an absent key would insert it.
    collections = account.document_collections
    active, scripts = collections.get(ACTIVE_COLLECTION), collections.get(SCRIPTS_COLLECTION)
    return active.etag if active else "", scripts.etag if scripts else ""


async def _read_active(
    client: AsyncClient, account_id: str, expected_name: str
) -> tuple[str, bytes | None]:
    """Return the name and the source of the active script, as they were at one account state."""
    name = expected_name
    for _ in range(READ_ATTEMPTS_MAX):
        names = [ACTIVE_DOCUMENT, SCRIPTS_PREFIX + name] if name else [ACTIVE_DOCUMENT]
        try:
            documents = await client.get_documents(account_id, names, consistency=Consistency.LEASE)
        except errors.BadFieldError:  # No document can have this name.
            return name, None
        active, script = documents.get(ACTIVE_DOCUMENT), documents.get(SCRIPTS_PREFIX + name)
        expected_name, name = name, active.content.decode(errors="replace") if active else ""
        if not name or name == expected_name:
            return name, script.content if script else None
    raise errors.UnavailableError("the active Sieve script keeps changing")


def _compile_or_defer_error(source: bytes, name: str, clock: Clock) -> tuple[Script, int]:
    """Return a script and an estimate of its memory. Reading `clock` lets other threads run."""
    pauses = itertools.count(1)
    try:
        script = compile_script(
            source, name, pause=lambda: next(pauses) % _PAUSES_PER_CLOCK_READING or clock()
        )
    except ScriptError as error:
        return _make_failing_script(name, error, source), SCRIPT_OVERHEAD_BYTES
    return script, SCRIPT_OVERHEAD_BYTES + COMPILED_SIZE_FACTOR * len(source)


def _make_failing_script(name: str, error: ScriptError, source: bytes = b"") -> Script:
    cause, position = error.cause, Position(error.line, error.column)

    def fail(_runtime: object) -> NoReturn:
        failure = ScriptError(cause, position)
        failure.locate(name)
        raise failure

    return Script(name, fail, frozenset(), size_bytes=len(source))

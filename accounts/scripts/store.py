"""Lists, stores, activates, renames and deletes the Sieve scripts of an account.

Each script is the document `sieve/scripts/NAME`. The document `sieve/active` holds the name of the
active script, and is empty if there is none. Every change also rewrites `sieve/active`, on the
condition that it has not changed since the scripts were listed. That serializes the changes of all
sessions and gateways, so the active script always exists and the limits are exact.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from mailraft.accounts.retry import write_once
from mailraft.accounts.scripts.script_errors import (
    InvalidScriptError,
    InvalidScriptNameError,
    ScriptActiveError,
    ScriptExistsError,
    ScriptNotFoundError,
    ScriptQuotaError,
    TooManyScriptsError,
)
from mailraft.accounts.scripts.validation import (
    check_script_size,
    validate_active_script,
    validate_script,
)
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    DocumentChange,
    PutDocument,
    errors,
)
from mailraft.v1 import document_pb2
from mailraft.wire import feature_levels
from mailraft.wire.documents import SCRIPTS

SCRIPTS_PREFIX: Final = SCRIPTS.prefix
ACTIVE_DOCUMENT: Final = "sieve/active"
SCRIPTS_MAX: Final = 100
SCRIPTS_TOTAL_MAX_BYTES: Final = 8 * 1024 * 1024
NAME_MAX_BYTES: Final = 512  # RFC 5804 section 1.6 requires 128 characters of any length.
# An attempt fails only if another change succeeds, so this many concurrent changes all complete.
ATTEMPTS_MAX: Final = 32
BACKOFF_STEP_S: Final = 0.01
# RFC 5804 section 1.6 forbids the control characters. Dovecot also forbids the slash, which could
# not be part of the name of an exported file.
_FORBIDDEN_IN_NAME: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff/]")
_NEWER_CAPABILITIES: Final = frozenset({"enotify", "imapflags", "notify"})


class ScriptInfo(NamedTuple):
    """The name and size of a stored script, and whether it is the active one."""

    name: str
    size_bytes: int
    active: bool


def check_script_name(name: str) -> None:
    """Raise InvalidScriptNameError unless a script may have this name."""
    if not name:
        raise InvalidScriptNameError("the script name is empty")
    if forbidden := _FORBIDDEN_IN_NAME.search(name):
        character = '"/"' if forbidden[0] == "/" else f"the character U+{ord(forbidden[0]):04X}"
        raise InvalidScriptNameError(f"a script name must not contain {character}")
    if len(name.encode()) > NAME_MAX_BYTES:
        raise InvalidScriptNameError(f"the script name is longer than {NAME_MAX_BYTES} bytes")


@dataclass(slots=True)
class _ScriptSet:
    """The sizes of an account's scripts by name, the active name, and the etag that covers both."""

    sizes: dict[str, int]
    active: str
    etag: str | None

    def require(self, name: str) -> None:
        if name not in self.sizes:
            raise ScriptNotFoundError(name)

    def add(self, name: str, size_bytes: int) -> None:
        """Add or replace a script. Raises ScriptQuotaError if that exceeds a limit."""
        if name not in self.sizes and len(self.sizes) >= SCRIPTS_MAX:
            raise TooManyScriptsError(f"an account can have at most {SCRIPTS_MAX} scripts")
        self.sizes[name] = size_bytes
        if sum(self.sizes.values()) > SCRIPTS_TOTAL_MAX_BYTES:
            raise ScriptQuotaError(
                f"the scripts of an account can have at most {SCRIPTS_TOTAL_MAX_BYTES} bytes in "
                "total"
            )

    def build_guard(self) -> DocumentChange:
        """Return the change of `sieve/active` that fails if another change came first."""
        if not self.sizes and self.etag is not None:
            # Delivery is cheapest for an account without any documents.
            return DeleteDocument(ACTIVE_DOCUMENT, if_etag=self.etag)
        return PutDocument(
            ACTIVE_DOCUMENT, self.active.encode(), if_etag=self.etag, if_absent=self.etag is None
        )


class AccountScripts:
    """The Sieve scripts of one account.

    A method raises ScriptStoreError if it refuses an operation, and MailraftError if the store
    fails. Below feature level 4 there are no scripts, and `put` raises FeatureNotEnabledError.
    With `dry_run`, changes are checked but not written.
    """

    def __init__(self, client: AsyncClient, account_id: str, *, dry_run: bool = False) -> None:
        self._client, self._account_id, self._dry_run = client, account_id, dry_run

    async def list(self) -> Sequence[ScriptInfo]:
        """Return the scripts in the order of their names."""
        for attempt in range(ATTEMPTS_MAX):
            await _back_off(attempt)
            scripts = await self._read_set()
            if (await self._read_active())[1] == scripts.etag:
                return [
                    ScriptInfo(name, size_bytes, name == scripts.active)
                    for name, size_bytes in scripts.sizes.items()
                ]
        raise _build_contention_error()

    async def get(self, name: str) -> bytes:
        """Return the source of a script."""
        check_script_name(name)
        document = await self._read_document(SCRIPTS_PREFIX + name)
        if document is None:
            raise ScriptNotFoundError(name)
        return document.content

    async def get_active(self) -> tuple[str, bytes] | None:
        """Return the name and the source of the active script, or None if no script is active."""
        for attempt in range(ATTEMPTS_MAX):
            await _back_off(attempt)
            name, etag = await self._read_active()
            if not name:
                return None
            documents = await self._client.get_documents(
                self._account_id,
                [ACTIVE_DOCUMENT, SCRIPTS_PREFIX + name],
                consistency=Consistency.LINEARIZABLE,
            )
            if ACTIVE_DOCUMENT in documents and documents[ACTIVE_DOCUMENT].etag == etag:
                script = documents.get(SCRIPTS_PREFIX + name)
                return None if script is None else (name, script.content)
        raise _build_contention_error()

    async def check_space(self, name: str, size_bytes: int) -> None:
        """Raise ScriptQuotaError if a script with this name and size could not be stored now."""
        check_script_name(name)
        check_script_size(size_bytes)
        _refuse_empty_script(size_bytes)
        (await self._read_set()).add(name, size_bytes)

    async def put(
        self,
        name: str,
        source: bytes,
        *,
        activate: bool = False,
        validate: bool = True,
        replace: bool = True,
    ) -> Sequence[str]:
        """Store a script, and return the compiler's warnings.

        With `validate`, the script must compile, and is stored as UTF-8 without a byte order mark.
        Otherwise its bytes are stored as they are. Without `replace`, the name must be unused.
        """
        check_script_name(name)
        warnings: Sequence[str] = ()
        if validate:
            source, warnings, capabilities = await validate_script(source, name)
            await self._check_feature_level(capabilities)
            _refuse_empty_script(len(source))
        check_script_size(len(source))

        async def plan(scripts: _ScriptSet) -> Sequence[DocumentChange]:
            if not replace and name in scripts.sizes:
                raise ScriptExistsError(name)
            scripts.add(name, len(source))
            if activate:
                scripts.active = name
            if validate and scripts.active == name:
                await self._validate_active(scripts, name, source)
            return [PutDocument(SCRIPTS_PREFIX + name, source)]

        await self._change(plan)
        return warnings

    async def activate(self, name: str) -> None:
        """Make a script the active one. It and the scripts that it includes must compile."""
        check_script_name(name)

        async def plan(scripts: _ScriptSet) -> Sequence[DocumentChange]:
            scripts.require(name)
            await self._validate_active(scripts, name, await self.get(name))
            scripts.active = name
            return []

        await self._change(plan)

    async def deactivate(self) -> None:
        """Leave the account without an active script."""

        async def plan(scripts: _ScriptSet) -> Sequence[DocumentChange] | None:
            was_active, scripts.active = scripts.active, ""
            return [] if was_active else None

        await self._change(plan)

    async def rename(self, old_name: str, new_name: str) -> None:
        """Rename a script. The active script remains active."""
        check_script_name(old_name)
        check_script_name(new_name)

        async def plan(scripts: _ScriptSet) -> Sequence[DocumentChange]:
            scripts.require(old_name)
            if new_name in scripts.sizes:
                raise ScriptExistsError(new_name)
            source = await self.get(old_name)
            if scripts.active == old_name:
                scripts.active = new_name
            return [
                DeleteDocument(SCRIPTS_PREFIX + old_name),
                PutDocument(SCRIPTS_PREFIX + new_name, source),
            ]

        await self._change(plan)

    async def delete(self, name: str) -> None:
        """Delete a script, which must not be the active one."""
        check_script_name(name)

        async def plan(scripts: _ScriptSet) -> Sequence[DocumentChange]:
            scripts.require(name)
            if scripts.active == name:
                raise ScriptActiveError(name)
            del scripts.sizes[name]
            return [DeleteDocument(SCRIPTS_PREFIX + name)]

        await self._change(plan)

    async def _validate_active(self, scripts: _ScriptSet, name: str, source: bytes) -> None:
        async def read_script(included: str) -> bytes | None:
            return await self.get(included) if included in scripts.sizes else None

        await self._check_feature_level(await validate_active_script(source, name, read_script))

    async def _check_feature_level(self, capabilities: frozenset[str]) -> None:
        """Refuse an extension that would make the script fail on a gateway of the last release."""
        # With ihave, a script finds out for itself which extensions a gateway has.
        if "ihave" in capabilities or not (newer := capabilities & _NEWER_CAPABILITIES):
            return
        if (await self._client.capabilities()).feature_level < feature_levels.SIEVE_NOTIFY:
            raise InvalidScriptError(
                f"the extension {min(newer)} needs feature level {feature_levels.SIEVE_NOTIFY}; "
                "the administrator must run `mailraft upgrade finalize`"
            )

    async def _change(
        self, plan: Callable[[_ScriptSet], Awaitable[Sequence[DocumentChange] | None]]
    ) -> None:
        """Write the changes that `plan` returns, and plan again if another change came first.

        `plan` updates the set that it is given, and returns None if there is nothing to write.
        """
        for attempt in range(ATTEMPTS_MAX):
            await _back_off(attempt)
            scripts = await self._read_set()
            changes = await plan(scripts)
            if changes is None or self._dry_run:
                return
            try:
                await write_once(
                    self._client.write_documents,
                    self._account_id,
                    [*changes, scripts.build_guard()],
                )
            except errors.EtagMismatchError:
                continue
            return
        raise _build_contention_error()

    async def _read_set(self) -> _ScriptSet:
        # The etag is read first, so that it is outdated whenever the listing may be.
        active, etag = await self._read_active()
        documents = self._client.list_documents(
            self._account_id, SCRIPTS_PREFIX, consistency=Consistency.LINEARIZABLE
        )
        sizes = {
            each.name.removeprefix(SCRIPTS_PREFIX): each.size_bytes async for each in documents
        }
        return _ScriptSet(sizes, active, etag)

    async def _read_active(self) -> tuple[str, str | None]:
        """Return the name of the active script or "", and the etag of `sieve/active` or None."""
        document = await self._read_document(ACTIVE_DOCUMENT)
        if document is None:
            return "", None
        return document.content.decode(errors="replace"), document.etag

    async def _read_document(self, name: str) -> document_pb2.Document | None:
        documents = await self._client.get_documents(
            self._account_id, [name], consistency=Consistency.LINEARIZABLE
        )
        return documents.get(name)


async def _back_off(attempt: int) -> None:
    """Wait for a random time before a retry, so that competing sessions do not keep colliding."""
    if attempt:
        await asyncio.sleep(random.uniform(0, attempt * BACKOFF_STEP_S))


def _refuse_empty_script(size_bytes: int) -> None:
    """Refuse an empty upload, which is usually an accident (RFC 5804 section 2.6)."""
    if not size_bytes:
        raise InvalidScriptError("the script is empty")


def _build_contention_error() -> errors.OverloadedError:
    return errors.OverloadedError("other sessions keep changing the scripts; retry later")

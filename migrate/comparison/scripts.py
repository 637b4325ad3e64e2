"""Compares the Sieve scripts of an account with those on the old server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

from mailraft.accounts.scripts.mailbox_ids import translate_mailbox_ids
from mailraft.accounts.scripts.script_errors import ScriptStoreError
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.accounts.scripts.validation import validate_script
from mailraft.migrate.comparison.differences import Difference, DifferenceKind
from mailraft.migrate.imports.script_mailboxes import MailboxNameAdapter
from mailraft.migrate.sources.sieve_scripts import SourceScripts


async def compare_scripts(
    old: SourceScripts,
    store: AccountScripts,
    adapter: MailboxNameAdapter,
    new_ids: Mapping[str, str],
) -> AsyncIterator[Difference]:
    """Yield the differences in the scripts, and in the choice of the active one.

    `new_ids` has the ID of each mailbox by the ID that it has in an export.
    """
    for problem in old.problems:
        yield Difference(DifferenceKind.UNREADABLE, "Sieve script", problem)
    stored = await store.list()
    names = {each.name for each in stored}
    for name, source in old.sources.items():
        if name not in names:
            yield Difference(DifferenceKind.MISSING_SCRIPT, name, "only the old server has it")
        elif not await _has_same_rules(store, name, source, adapter, new_ids):
            yield Difference(DifferenceKind.CHANGED_SCRIPT, name, "its text differs")
    for name in names - old.paths.keys():
        yield Difference(DifferenceKind.EXTRA_SCRIPT, name, "it was not found on the old server")
    active = next((each.name for each in stored if each.active), "")
    if old.active is None or old.active == active:
        return
    if old.active:
        detail = "it is active only on the old server"
        yield Difference(DifferenceKind.INACTIVE_SCRIPT, old.active, detail)
    if active:
        yield Difference(DifferenceKind.ACTIVE_SCRIPT, active, "it is active only in mailraft")


async def _has_same_rules(
    store: AccountScripts,
    name: str,
    source: bytes,
    adapter: MailboxNameAdapter,
    new_ids: Mapping[str, str],
) -> bool:
    """Return whether a stored script equals its source, apart from what an import converts."""
    try:
        stored = await store.get(name)
        if stored == source:
            return True
        valid = await validate_script(source, name)
    except ScriptStoreError:
        return False
    adapted = adapter.adapt(valid.source).source
    return stored in (valid.source, adapted, translate_mailbox_ids(adapted, new_ids).source)

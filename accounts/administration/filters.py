"""Reports where the Sieve scripts of an account send mail, and turns the scripts off."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.retry import write_once
from mailraft.accounts.scripts.script_errors import ScriptStoreError
from mailraft.accounts.scripts.store import ACTIVE_DOCUMENT, SCRIPTS_PREFIX, AccountScripts
from mailraft.accounts.scripts.validation import analyze_in_thread
from mailraft.client import DeleteDocument
from mailraft.sieve.limits import INCLUDED_MAX_BYTES
from mailraft.sieve.outline import outline_script

RECIPIENTS_MAX: Final = 1_000
_RECIPIENT_MAX_CHARS: Final = 500


@dataclass(slots=True)
class FilterSummary:
    """What the active script and the scripts that it includes may do with some message.

    `is_complete` is false if a script is malformed, exceeds a limit, or is known only to gateways.
    """

    scripts: list[str] = field(default_factory=list)
    active: str = ""
    redirects: list[str] = field(default_factory=list)
    notifications: list[str] = field(default_factory=list)
    has_vacation: bool = False
    is_complete: bool = True


async def summarize_filters(context: AdminContext, account_id: str) -> FilterSummary:
    """Return the summary of the caller's own scripts, or of those of a managed account."""
    account = await context.find_account(account_id, allow_own=True)
    # Nodes of 0.6.0 do not let the web process read scripts, which most accounts do not have.
    if SCRIPTS_PREFIX.removesuffix("/") not in account.document_collections:
        return FilterSummary()
    store = AccountScripts(context.bind_client(account), account.account_id)
    scripts = await store.list()
    reached = [each.name for each in scripts if each.active]
    summary = FilterSummary([each.name for each in scripts], "".join(reached))
    size_bytes = 0
    for name in reached:  # The list grows in the loop.
        if size_bytes > INCLUDED_MAX_BYTES:
            summary.is_complete = False
            break
        try:
            source = await store.get(name)
            size_bytes += len(source)
            outline = await analyze_in_thread(partial(outline_script, source), len(source))
        except ScriptStoreError:
            summary.is_complete = False
            continue
        summary.is_complete &= _add_recipients(summary.redirects, outline.redirects)
        summary.is_complete &= _add_recipients(summary.notifications, outline.notifications)
        summary.is_complete &= not outline.has_global_include
        summary.has_vacation |= outline.has_vacation
        included = set(outline.includes).intersection(summary.scripts)
        reached.extend(sorted(included.difference(reached)))
    return summary


async def deactivate_filters(context: AdminContext, account_id: str) -> None:
    """Leave a managed account without an active script. Its scripts remain stored."""
    account = await context.find_changeable_account(account_id)
    # The web process may delete this document, but not write it, so it cannot activate a script.
    changes = [DeleteDocument(ACTIVE_DOCUMENT)]
    await write_once(context.bind_client(account).write_documents, account.account_id, changes)


def _add_recipients(known: list[str], found: list[str]) -> bool:
    """Add the new recipients to a list, and return whether all of them fit."""
    merged = list(dict.fromkeys(each[:_RECIPIENT_MAX_CHARS] for each in (*known, *found)))
    known[:] = merged[:RECIPIENTS_MAX]
    return len(merged) <= RECIPIENTS_MAX

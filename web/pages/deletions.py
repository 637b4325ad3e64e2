"""Presents the consequences of a deletion, before and after it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aiohttp import web

from mailraft.accounts.administration.deletion_effects import DeletionEffect
from mailraft.web.core.context import WebContext
from mailraft.web.pages.formats import format_sentence

# A notice travels in a cookie, and is shown as one paragraph.
_NOTICE_MAX_BYTES: Final = 600


def format_effects(effects: Sequence[DeletionEffect]) -> list[str]:
    """Return one sentence for each consequence."""
    return [format_sentence(each.description) for each in effects]


def report_deletion(
    context: WebContext, back: str, summary: str, effects: Sequence[DeletionEffect]
) -> web.Response:
    """Return to the page `back` with a notice, or show a page if the report is too long for one."""
    sentences = format_effects(effects)
    notice = " ".join([summary, *sentences])
    if len(notice.encode()) <= _NOTICE_MAX_BYTES:
        return context.redirect(back, notice)
    return context.render(
        "admin/deletion_report.html", summary=summary, effects=sentences, back=back
    )

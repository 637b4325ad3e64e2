"""The page on which admins import accounts from a CSV file, after a preview.

A web process stores nothing, so the preview hands the file back to the browser in encrypted form.
The import makes all checks again, with the authority that the admin has then.
"""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from typing import Final

from aiohttp import web

from mailraft.accounts.logins import csv_file
from mailraft.accounts.logins.csv_table import build_header_error
from mailraft.accounts.logins.importing import AccountImport
from mailraft.accounts.logins.passwords import DEFAULT_SCHEMES, PLAIN, parse_default_scheme
from mailraft.web.core.context import WebContext
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.pages.forms import FormError, redisplay, render_form
from mailraft.web.records.key import WebKey

ROUTES: Final = WebRoutes()
PATH: Final = "/admin/accounts/import"
# The encrypted file is 16/9 of this size, and must fit into the body of a request.
FILE_MAX_BYTES: Final = 128 * 1024
ROWS_MAX: Final = 500
# No row is begun after this time, so that the report arrives before the request is cancelled.
TIME_LIMIT_S = 45.0
PREVIEW_LIFETIME_MS: Final = 30 * 60_000
_KEY_CONTEXT: Final = "account import"
_SCHEME_OPTIONS: Final = (
    ("", "Not known"),
    *((each, "Plaintext" if each == PLAIN else f"Hashed with {each}") for each in DEFAULT_SCHEMES),
)


def seal_file(key: WebKey, session: str, content: bytes, now_ms: int, scheme: str = "") -> str:
    """Encrypt a file, so that only one session can import it, and only for a short time."""
    value = {
        "file": base64.b64encode(content).decode(),
        "expires_ms": now_ms + PREVIEW_LIFETIME_MS,
        "scheme": scheme,
    }
    return key.encrypt(value, _KEY_CONTEXT, session)


@ROUTES.get(PATH, RouteAccess.DOMAIN_ADMIN)
async def show_upload_form(context: WebContext, error: FormError | None = None) -> web.Response:
    return render_form(
        context,
        "admin/import_accounts.html",
        error,
        max_bytes=FILE_MAX_BYTES,
        max_rows=ROWS_MAX,
        schemes=_SCHEME_OPTIONS,
    )


@ROUTES.post(f"{PATH}/preview", RouteAccess.DOMAIN_ADMIN, read_only=True, takes_files=True)
@redisplay(show_upload_form)
async def preview_import(context: WebContext) -> web.Response:
    content = context.files.get("file", b"")
    if not content:
        raise FormError("", "Choose a file that is not empty.")
    if len(content) > FILE_MAX_BYTES:
        raise FormError("", f"The file is larger than {FILE_MAX_BYTES // 1024} KiB. Split it.")
    scheme = parse_default_scheme(context.form.get("default_scheme", ""))
    return await _run(context, content, scheme, dry_run=True)


@ROUTES.post(PATH, RouteAccess.DOMAIN_ADMIN)
@redisplay(show_upload_form)
async def import_accounts(context: WebContext) -> web.Response:
    sealed = context.form.get("sealed_file", "")
    value = context.services.key.decrypt(sealed, _KEY_CONTEXT, context.cookies.session)
    if value is None or value["expires_ms"] < context.records.now_ms():
        raise FormError("", "The preview has expired, so nothing was imported. Choose the file.")
    content = base64.b64decode(value["file"])
    # During an upgrade, a web process of 1.0.0 may have made the preview.
    return await _run(context, content, value.get("scheme", ""), dry_run=False)


async def _run(context: WebContext, content: bytes, scheme: str, *, dry_run: bool) -> web.Response:
    accounts = await asyncio.to_thread(csv_file.parse, content, ROWS_MAX, scheme)
    if accounts is None:
        raise build_header_error()
    importer = AccountImport(
        context.administration,
        create=True,
        dry_run=dry_run,
        # Nothing here records an earlier import, and users may have changed their passwords since.
        keeps_passwords=True,
        time_limit_s=TIME_LIMIT_S,
        on_change=context.audit,
    )
    report = await importer.run(accounts.entries)
    report.warnings += accounts.list_warnings("state the scheme when you choose the file")
    counts = Counter(each.action for each in report.accounts)
    sealed = ""
    if dry_run and (counts["create"] or counts["update"] or report.aliases):
        now_ms = context.records.now_ms()
        sealed = seal_file(context.services.key, context.cookies.session, content, now_ms, scheme)
    return context.render(
        "admin/import_report.html",
        200 if report.accounts else 422,
        report=report,
        counts=counts,
        remarks=sorted([*accounts.notices, *report.notices]),
        is_preview=dry_run,
        sealed_file=sealed,
    )

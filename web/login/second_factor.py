"""Enrols and verifies the second factor of an admin, and replaces the recovery codes."""

from __future__ import annotations

import base64
import math
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import segno
from aiohttp import web
from markupsafe import Markup

from mailraft.gateway.auth.logins import LoginAttempt, LoginOutcome
from mailraft.web.core.context import WebContext
from mailraft.web.core.dispatch import SECOND_FACTOR_PATH
from mailraft.web.core.errors import WebError
from mailraft.web.core.logins import PROTOCOL
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.records.second_factor import (
    SECRET_BYTES,
    SecondFactor,
    format_key_uri,
    generate_recovery_codes,
)

ROUTES: Final = WebRoutes()


@ROUTES.get(SECOND_FACTOR_PATH, RouteAccess.SECOND_FACTOR)
async def show_code_form(context: WebContext) -> web.Response:
    """Ask for a code. At an admin's first login, also show the key for the authenticator app."""
    return _render_code_form(context, 200, next=context.query.get("next", "/"))


@ROUTES.post(SECOND_FACTOR_PATH, RouteAccess.SECOND_FACTOR)
async def complete_login(context: WebContext) -> web.Response:
    """Verify the code, and replace the session with one that has the admin's authority."""
    assert context.admin is not None
    assert context.session is not None
    admin, target = context.admin, context.form.get("next", "/")
    codes = [] if admin.is_enrolled else generate_recovery_codes()
    try:
        factor = await _use_code(context, codes)
    except WebError as error:
        return _render_code_form(context, error.status, next=target, errors={"code": error.detail})
    await context.start_session(replace(context.session.login, awaits_second_factor=False))
    if codes:
        return context.render("login/recovery_codes.html", codes=codes)
    if (left := len(factor.recovery_digests)) < len(admin.factor.recovery_digests):
        return context.redirect(target, f"You have used a recovery code, and have {left} left.")
    return context.redirect(target)


@ROUTES.get("/second-factor", RouteAccess.ADMIN_ACCOUNT)
async def show_second_factor(context: WebContext) -> web.Response:
    """Show how many recovery codes are left."""
    return _render_overview(context, 200)


@ROUTES.post("/second-factor", RouteAccess.ADMIN_ACCOUNT)
async def replace_recovery_codes(context: WebContext) -> web.Response:
    """Replace the recovery codes. This needs a code, so that a stolen session cannot do it."""
    codes = generate_recovery_codes()
    try:
        await _use_code(context, codes)
    except WebError as error:
        return _render_overview(context, error.status, errors={"code": error.detail})
    return context.render("login/recovery_codes.html", codes=codes)


async def _use_code(context: WebContext, new_recovery_codes: Sequence[str]) -> SecondFactor:
    """Use up the submitted code and return the new state of the factor, or raise WebError."""
    assert context.admin is not None
    admin, now_ms = context.admin, context.services.records.now_ms()
    if wait_ms := admin.factor.compute_wait_ms(now_ms):
        _record_attempt(context, "limited")
        minutes = math.ceil(wait_ms / 60_000)
        wait = "a minute" if minutes == 1 else f"{minutes} minutes"
        raise WebError(429, f"Too many codes were wrong. Try again in {wait}.")
    factor = replace(admin.factor, secret=admin.factor.secret or _derive_new_secret(context))
    accepted = factor.accept(context.form.get("code", ""), now_ms)
    if accepted and new_recovery_codes:
        accepted = accepted.replace_recovery_codes(new_recovery_codes)
    # The verdict is revealed only after this conditional write. Of concurrent attempts in any
    # number of processes, one is therefore counted, and the others fail without a verdict.
    await context.services.admins.save_factor(admin, accepted or admin.factor.count_failure(now_ms))
    _record_attempt(context, "ok" if accepted else "wrong")
    if accepted is None:
        raise WebError(403, "This code is wrong or was already used. Enter the next one.")
    return accepted


def _derive_new_secret(context: WebContext) -> str:
    """Return the key for an enrolment. It survives a reload, and no other session sees it."""
    assert context.session is not None
    secret = context.services.key.derive("totp", context.session.secret)
    return base64.b32encode(secret[:SECRET_BYTES]).decode()


def _record_attempt(context: WebContext, outcome: LoginOutcome) -> None:
    context.services.logins.record(
        LoginAttempt(PROTOCOL, context.caller.account_id, context.peer, outcome, mechanism="TOTP")
    )


def _render_code_form(context: WebContext, status: int, **values: object) -> web.Response:
    assert context.admin is not None
    if context.admin.is_enrolled:
        return context.render("login/code.html", status, **values)
    secret = _derive_new_secret(context)
    image = segno.make_qr(format_key_uri(secret, context.caller.account_id))
    qr_code = Markup(image.svg_inline(omitsize=True, light="#fff"))  # noqa: S704  # It has no text.
    key = " ".join(textwrap.wrap(secret, 4))
    return context.render("login/enrol.html", status, qr_code=qr_code, key=key, **values)


def _render_overview(context: WebContext, status: int, **values: object) -> web.Response:
    assert context.admin is not None
    left = len(context.admin.factor.recovery_digests)
    return context.render("login/second_factor.html", status, codes_left=left, **values)

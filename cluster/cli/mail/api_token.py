"""The `mailraft token` commands, which manage the bearer tokens of the provisioning API."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli.mail.web_options import (
    ManagedDomainsOption,
    MaxAccountsOption,
    MaxAliasesOption,
    MaxQuotaOption,
    WebKeyOption,
    describe_authority,
    open_records,
)
from mailraft.cluster.cli.output import Output, emit, print_text, print_warnings
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.quantities import parse_duration_ms

if TYPE_CHECKING:
    from mailraft.web.records.tokens import ApiToken

app = typer.Typer(
    help="Tokens of the provisioning API: create, list, revoke.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="The name of the token, which the audit log shows.")
]
_LIFETIME_MAX_MS = 100 * 365 * 86_400_000


def _parse_lifetime_ms(text: str) -> int:
    try:
        lifetime_ms = parse_duration_ms(text)
    except ValueError:
        lifetime_ms = parse_time_ms(text) - round(dt.datetime.now(dt.UTC).timestamp() * 1000)
    if not 0 < lifetime_ms <= _LIFETIME_MAX_MS:
        raise typer.BadParameter(f"{text!r} is not within the next 100 years")
    return lifetime_ms


@app.command()
@admin_command
async def create(
    session: CommandSession,
    name: NameArgument,
    domains: ManagedDomainsOption = None,
    expires: Annotated[
        int | None,
        typer.Option(
            parser=_parse_lifetime_ms,
            metavar="WHEN",
            help="A duration such as 90d, or a date. By default, the token does not expire.",
        ),
    ] = None,
    max_accounts: MaxAccountsOption = None,
    max_aliases: MaxAliasesOption = None,
    max_quota: MaxQuotaOption = None,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Create a bearer token and print it. It cannot be shown again.

    Example: mailraft token create billing --domain example.org --expires 90d
    """
    from mailraft.accounts.administration.authority import AdminAuthority
    from mailraft.web.records.tokens import ApiTokens

    authority = AdminAuthority(tuple(domains or ()) or None, max_accounts, max_aliases, max_quota)
    tokens = ApiTokens(open_records(session, key_file))
    token, text = await tokens.create(name, authority, expires or 0, dry_run=dry_run)
    summary = f"created the token {name} for {describe_authority(authority)}"
    # Standard output holds only the token, so that a script can capture it.
    if session.output is Output.TABLE and not dry_run:
        print_text(f"{summary}; it cannot be shown again", err=True)
    session.print_result(text or summary, _to_json(token) | {"token": text}, dry=dry_run)


@app.command("list")
@admin_command
async def list_(session: CommandSession, key_file: WebKeyOption = None) -> None:
    """List the tokens with their domains and expiry times.

    Example: mailraft token list
    """
    from mailraft.web.records.tokens import ApiTokens

    tokens = ApiTokens(open_records(session, key_file))
    by_name = await tokens.list()
    valid = [each for each in by_name.values() if each is not None]
    rows = [
        (
            each.name,
            describe_authority(each.authority),
            _format_time(each.created_time_ms),
            _format_time(each.expire_time_ms) + (" (expired)" if tokens.is_expired(each) else ""),
        )
        for each in valid
    ]
    document = [_to_json(each) | {"expired": tokens.is_expired(each)} for each in valid]
    emit(session.output, document, ("NAME", "MANAGES", "CREATED", "EXPIRES"), rows)
    print_warnings(
        f"the token {name} is not valid under this web key; check the key, or revoke the token"
        for name, token in by_name.items()
        if token is None
    )


@app.command()
@admin_command
async def revoke(
    session: CommandSession,
    name: NameArgument,
    key_file: WebKeyOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Revoke a token. All web processes reject its next request.

    Example: mailraft token revoke billing
    """
    from mailraft.web.records.tokens import ApiTokens

    await ApiTokens(open_records(session, key_file)).revoke(name, dry_run=dry_run)
    session.print_result(f"revoked the token {name}", {"name": name}, dry=dry_run)


def _to_json(token: ApiToken) -> dict[str, object]:
    return {
        "name": token.name,
        **token.authority.to_json(),
        "created_time_ms": token.created_time_ms,
        "expire_time_ms": token.expire_time_ms,
    }


def _format_time(time_ms: int) -> str:
    return format_time(time_ms // 1000 * 1000) if time_ms else "never"

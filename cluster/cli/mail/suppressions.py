"""The command `mailraft account suppressions`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import typer

from mailraft.client.ids import request_ids
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli.mail.sessions import AccountArgument
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.v1 import submission_pb2 as pb

_HEADERS: Final = ("ADDRESS", "REASON", "SINCE", "STATUS", "DETAIL")


@client_command
async def suppressions(
    session: CommandSession,
    account: AccountArgument,
    addresses: Annotated[
        list[str] | None, typer.Argument(metavar="[ADDRESS]...", help="Show only these addresses.")
    ] = None,
    enabled: Annotated[
        bool | None, typer.Option("--enable/--disable", help="Turn the list on or off.")
    ] = None,
    add: Annotated[
        list[str] | None,
        typer.Option("--add", metavar="ADDRESS", help="Add an address; may be repeated."),
    ] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option("--remove", metavar="ADDRESS", help="Remove an address; may be repeated."),
    ] = None,
    detail: Annotated[
        str, typer.Option("--detail", metavar="TEXT", help="Why the addresses are added.")
    ] = "",
    dry_run: DryRunOption = False,
) -> None:
    """List or edit the addresses to which an account cannot send through the API.

    While the list is on, it gains the addresses that do not exist or have complained. The command
    needs a running gateway.

    Example: mailraft account suppressions news@example.org --enable
    """
    from mailraft.accounts.submissions.suppression_calls import plan_update

    if enabled is None and not add and not remove:
        await _show(session, account, addresses or [])
        return
    if addresses:
        raise typer.BadParameter("give each address after --add or --remove")
    added = add or []
    removed = remove or []
    if dry_run:
        await session.client.get_account(account)
        request = pb.UpdateSuppressionListRequest(
            request_id=request_ids.next(), add=added, remove=removed
        )
        plan_update(request)  # This refuses the arguments that the gateway would refuse.
    else:
        await session.client.update_suppression_list(
            account, enabled=enabled, add=added, remove=removed, detail=detail
        )
    verb = {True: "enabled", False: "disabled", None: "changed"}[enabled]
    line = f"{verb} the suppression list of {account}, added={len(added)} removed={len(removed)}"
    document = {"account": account, "enabled": enabled, "added": added, "removed": removed}
    session.print_result(line, document, dry=dry_run)


async def _show(session: CommandSession, account: str, addresses: list[str]) -> None:
    current = await session.client.get_suppression_list(account, addresses)
    entries: Sequence[pb.Suppression] = current.matches
    if not addresses:
        listed = [each async for each in session.client.list_suppressions(account)]
        entries = sorted(listed, key=lambda each: each.email)
    document = {
        "account": account,
        "enabled": current.enabled,
        "size": current.size,
        "entries": [_to_document(each) for each in entries],
    }
    state = "on" if current.enabled else "off"
    line = f"the suppression list of {account} is {state}, addresses={current.size}"
    session.print_result(line, document)
    session.print_table(_HEADERS, [_to_row(each) for each in entries])


def _format_reason(entry: pb.Suppression) -> str:
    return pb.SuppressionReason.Name(entry.reason).removeprefix("SUPPRESSION_REASON_").lower()


def _to_document(entry: pb.Suppression) -> dict[str, object]:
    return {
        "address": entry.email,
        "reason": _format_reason(entry),
        "created_time_ms": entry.created_time_ms,
        "submission_id": entry.submission_id,
        "status_code": entry.status_code,
        "detail": entry.detail,
    }


def _to_row(entry: pb.Suppression) -> tuple[object, ...]:
    since = format_time(entry.created_time_ms)
    return entry.email, _format_reason(entry), since, entry.status_code, entry.detail

"""The `mailraft group` commands, which manage the groups with which mailboxes are shared."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail import references
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.lookup import LocalDomainsOption
from mailraft.cluster.cli.mail.sharing_options import (
    AcrossDomainsOption,
    MembersOption,
    load_policy,
)
from mailraft.cluster.cli.output import emit, print_warnings
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command

if TYPE_CHECKING:
    from mailraft.v1.account_pb2 import Account

app = typer.Typer(
    help="Groups of users: create, add, remove, list, delete.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

GroupArgument = Annotated[
    str, typer.Argument(metavar="GROUP", help="Group name, for example sales@example.org.")
]
UsersArgument = Annotated[
    list[str], typer.Argument(metavar="ACCOUNT...", help="Account IDs or addresses.")
]


@app.command()
@client_command
async def create(
    session: CommandSession,
    name: GroupArgument,
    members: MembersOption = None,
    external: Annotated[
        bool, typer.Option("--external", help="Take the members from LDAP or from the login hook.")
    ] = False,
    across_domains: AcrossDomainsOption = False,
    domains: LocalDomainsOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Create a group. It has no address and no login.

    Example: mailraft group create sales@example.org --member alice --member bob
    """
    from mailraft.accounts.administration import groups

    policy = await load_policy(session, domains, across_domains=across_domains)
    context = await load_admin_context(session, policy)
    group, added = await groups.create_group(
        context, name, members or (), external=external, dry_run=dry_run
    )
    _print_change(session, "created", group, added, dry_run=dry_run)


@app.command()
@client_command
async def add(
    session: CommandSession,
    name: GroupArgument,
    members: UsersArgument,
    across_domains: AcrossDomainsOption = False,
    domains: LocalDomainsOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Add users to a local group.

    Example: mailraft group add sales@example.org carol
    """
    from mailraft.accounts.administration import groups

    policy = await load_policy(session, domains, across_domains=across_domains)
    context = await load_admin_context(session, policy)
    group, added = await groups.add_members(context, name, members, dry_run=dry_run)
    _print_change(session, "added to", group, added, dry_run=dry_run)


@app.command()
@client_command
async def remove(
    session: CommandSession,
    name: GroupArgument,
    members: UsersArgument,
    domains: LocalDomainsOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Remove users from a group.

    Their open connections lose the group's rights at once. A user joins an external group again if
    the login back end still reports the membership.

    Example: mailraft group remove sales@example.org bob
    """
    from mailraft.accounts.administration import groups

    policy = await load_policy(session, domains, across_domains=True)
    context = await load_admin_context(session, policy)
    group, removed = await groups.remove_members(context, name, members, dry_run=dry_run)
    _print_change(session, "removed from", group, removed, dry_run=dry_run)


@app.command("list")
@client_command
async def list_(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="GROUP", help="List only this group.")] = "",
) -> None:
    """List groups and their members.

    An external group has the users who were its members when they were last logged in.

    Example: mailraft group list
    """
    from mailraft.accounts.shares import groups

    client, documents, rows = session.client, [], []
    for each in (
        [await groups.get_group(client, name)] if name else await groups.list_groups(client)
    ):
        members = await _list_members(session, each)
        documents.append(document := _to_json(each, members))
        kind = "external" if document["external"] else "local"
        rows.append((document["group"], kind, " ".join(members)))
    emit(session.output, documents, ("GROUP", "KIND", "MEMBERS"), rows)


@app.command()
@client_command
async def delete(
    session: CommandSession,
    name: GroupArgument,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a group, which ends all its rights.

    Example: mailraft group delete sales@example.org
    """
    from mailraft.accounts.administration import deletion_effects, groups

    context = await load_admin_context(session)
    group, members = await groups.delete_group(context, name, dry_run=True)
    effects = await deletion_effects.describe_account(context, group)
    question = f"Delete the group {name} with {len(members)} members?"
    session.confirm(references.build_question(question, effects), yes=yes or dry_run)
    if not dry_run:
        # The confirmation does not cover a later group with the same name.
        await groups.delete_group(
            context.for_incarnation(group.account_id, group.incarnation), name
        )
    _print_change(session, "deleted", group, members, dry_run=dry_run)
    print_warnings([each.description for each in effects if each.kind != "membership"])


async def _list_members(session: CommandSession, group: Account) -> list[str]:
    from mailraft.accounts.shares import groups, names

    return [
        each.name for each in await groups.list_members(session.client, names.to_grantee(group))
    ]


def _to_json(group: Account, members: list[str]) -> dict[str, object]:
    from mailraft.accounts.shares import groups, names

    name = names.to_grantee(group).name
    return {"group": name, "external": groups.is_external(group), "members": members}


def _print_change(
    session: CommandSession, verb: str, group: Account, members: list[str], *, dry_run: bool
) -> None:
    document = _to_json(group, members)
    line = f"{verb} {document['group']} members={','.join(members)}"
    session.print_result(line, document, dry=dry_run)

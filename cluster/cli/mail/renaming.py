"""The `mailraft account rename` and `account renames` commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from mailraft.cluster.cli.international import ExactAccountArgument
from mailraft.cluster.cli.mail import references
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.domain_table import load_extended_table
from mailraft.cluster.cli.output import emit, print_text, print_warnings
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.errors import SettingsError
from mailraft.common.progress import show_progress

AbandonOption = Annotated[
    bool, typer.Option("--abandon", help="Give up the unfinished rename between these names.")
]


@client_command
async def rename(
    session: CommandSession,
    account: ExactAccountArgument,
    new: Annotated[str, typer.Argument(metavar="NEW", help="The new account ID.")],
    domains: references.DomainsOption = None,
    drop_old_address: Annotated[
        bool, typer.Option("--drop-old-address", help="Do not keep the old name as an alias.")
    ] = False,
    abandon: AbandonOption = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Rename an account.

    Mailboxes, messages, flags, dates, quota, passwords, Sieve scripts and queued outgoing mail are
    copied, but expunged messages are not. The old account stays online until the copy is complete.
    Its name then becomes an alias, so it still receives mail and serves as a login name, and other
    aliases are updated. Most IMAP clients download the mail again. Copying passwords requires the
    admin certificate. Run the command again to resume after an interruption.

    Example: mailraft account rename alice alice.miller
    """
    from mailraft.accounts.administration.domain_renames import admit_renamed_account
    from mailraft.accounts.administration.names import check_renamed_name
    from mailraft.accounts.administration.sender_effects import SenderChange, report_stranded_mail
    from mailraft.accounts.renaming import account as renaming

    await session.require_commits()
    client = session.client
    local = await load_extended_table(session, domains)
    operator = session.find_admin_client()
    if abandon:
        confirm_abandoning(session, account, new, yes=yes, has_options=dry_run or drop_old_address)
        await renaming.abandon_account_rename(
            client, account, new, domains=local, operator=operator
        )
        session.print_result(f"abandoned {account}→{new}", {"account": account, "abandoned": new})
        return
    check_temporary_files()
    result = await renaming.preview_account_rename(
        client, account, new, operator=operator, domains=local
    )
    print_warnings(result.notes)
    context = await load_admin_context(session)
    check_renamed_name(context, account, new)
    print_warnings(await admit_renamed_account(context, account, new, dry_run=True))
    question = f"Rename {account} with {result.messages} messages to {new}?"
    context.report_suspensions(new)
    if drop_old_address:
        await report_stranded_mail(context, SenderChange(old_id=account, new_id=new))
        question = f"Mail for {account} will no longer reach this account. {question}"
    session.confirm(question, yes=yes or dry_run)
    if not dry_run:
        await admit_renamed_account(context, account, new)
        with show_progress("copied", result.messages, in_bytes=False) as bar, explain_resuming():
            result = await renaming.rename_account(
                client,
                account,
                new,
                operator=operator,
                domains=local,
                keep_old_address=not drop_old_address,
                bar=bar,
            )
        print_warnings(result.notes)
    document = {
        "account": new,
        "before": account,
        "messages": result.messages,
        "aliases": references.describe(result.alias_changes),
        "old_address_kept": not drop_old_address,
    }
    session.print_result(
        f"renamed {account}→{new} messages={result.messages}", document, dry=dry_run
    )
    references.show(session, result.alias_changes)


@client_command
async def list_renames(session: CommandSession) -> None:
    """List the account and domain renames that are running or were interrupted.

    Repeat a rename to finish it, or add --abandon to give it up. The stage is "copying" while the
    old name is in use, "finishing" once the new account has taken over, and "orphaned" if the old
    account was deleted before its copy was complete.

    Example: mailraft account renames
    """
    from mailraft.accounts.renaming.intents import list_unfinished

    renames = await list_unfinished(session.client)
    emit(
        session.output,
        [each._asdict() for each in renames],
        ("KIND", "OLD", "NEW", "STAGE"),
        [tuple(each) for each in renames],
    )


def confirm_abandoning(
    session: CommandSession, old: str, new: str, *, yes: bool, has_options: bool
) -> None:
    """Ask whether to abandon a rename. `has_options` is true if other options contradict that."""
    if has_options:
        raise SettingsError(
            "--abandon cannot be combined with --dry-run or with dropping addresses"
        )
    session.confirm(f"Abandon the rename of {old} to {new}?", yes=yes)


@contextmanager
def explain_resuming() -> Iterator[None]:
    """Say how to continue if the rename in this block fails or is interrupted."""
    try:
        yield
    except BaseException:
        print_text(
            "the rename is unfinished; repeat the command to resume it, or add --abandon", err=True
        )
        raise

"""Runs a mail command for all accounts, or for those that match a pattern."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Annotated

import typer

from mailraft.cluster.cli.mail.query import MessageQuery, parse
from mailraft.cluster.cli.output import Output, fail, print_text
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.errors import ClusterError, ExitCode, SettingsError, UnreachableError
from mailraft.common.concurrency import run_concurrently
from mailraft.common.progress import show_progress
from mailraft.wire import errors

# This hides the latency of the calls, and leaves most of the cluster's capacity to the users.
CONCURRENT_ACCOUNTS = 8
# During an outage, every further account would wait for the deadline of its call.
UNAVAILABLE_ACCOUNTS_MAX = 32

# An account ID may contain any character, so ACCOUNT is never a pattern. Otherwise a script that
# passes on a user's input could change the mail of everyone.
OptionalAccountArgument = Annotated[
    str | None,
    typer.Argument(metavar="ACCOUNT", help="Account ID. Omit it with --all or --match."),
]
AllOption = Annotated[bool, typer.Option("--all", help="Run the command for all accounts.")]
MatchOption = Annotated[
    str | None,
    typer.Option(
        "--match",
        metavar="PATTERN",
        help="Run the command for the accounts whose names match this pattern; * is a wildcard.",
    ),
]


class NoMatchingAccountError(ClusterError):
    """A pattern matches no account."""

    exit_code = ExitCode.NOT_FOUND
    reason = "ACCOUNT_NOT_FOUND"

    def __init__(self, pattern: str) -> None:
        super().__init__(f"no account matches {pattern}", "see: mailraft account list")


def choose_pattern(*, every: bool, match: str | None) -> str | None:
    """Return the pattern of --all or --match, or None if the command is for one account."""
    if every and match is not None:
        raise SettingsError("--all and --match cannot be combined", "omit one of them")
    return "*" if every else match


def require_account(account: str | None) -> str:
    """Return the ACCOUNT argument of a command that has neither --all nor --match."""
    if account is None:
        raise SettingsError("no account was specified", "specify an account, --all or --match")
    return account


def parse_query(account: str | None, words: Sequence[str]) -> MessageQuery:
    """Parse the query of --all or --match, whose first word is in the place of ACCOUNT."""
    query = parse([] if account is None else [account, *words])
    if query.ids or query.uids:
        raise SettingsError(
            "message IDs and UIDs belong to one account",
            "use search conditions, or name an account",
        )
    return query


async def list_matching_accounts(session: CommandSession, pattern: str) -> list[str]:
    """Return the sorted IDs of the accounts that match a pattern."""
    from mailraft.accounts.listing import list_accounts

    return [each.account_id for each in await list_accounts(session.client, pattern)]


async def require_accounts(session: CommandSession, pattern: str) -> list[str]:
    """Return the accounts that match a pattern. Raises NoMatchingAccountError if there are none."""
    if accounts := await list_matching_accounts(session, pattern):
        return accounts
    raise NoMatchingAccountError(pattern)


class BulkRun:
    """Runs steps for many accounts. A failing account is reported and does not stop the rest."""

    def __init__(self, session: CommandSession) -> None:
        self._session = session
        self._unavailable_accounts = 0
        self.failures: dict[str, str] = {}

    async def run[T](
        self,
        label: str,
        accounts: Sequence[str],
        step: Callable[[str], Awaitable[T]],
        concurrency: int = CONCURRENT_ACCOUNTS,
    ) -> dict[str, T]:
        """Return the result of `step` for each account that did not fail, in the given order."""
        results: dict[str, T] = {}

        async def run_one(account: str) -> None:
            if self._unavailable_accounts >= UNAVAILABLE_ACCOUNTS_MAX:
                return
            try:
                results[account] = await step(account)
            except (errors.UnavailableError, errors.TimedOutError, UnreachableError) as error:
                self._unavailable_accounts += 1
                self.record_failure(account, error.message)
            except errors.MailraftError as error:
                self.record_failure(account, error.message)
            except ClusterError as error:
                hint = f"; {error.hint}" if error.hint else ""
                self.record_failure(account, error.message + hint)
            except OSError as error:
                self.record_failure(account, str(error))
            bar.advance(1)

        with show_progress(label, len(accounts), in_bytes=False) as bar:
            await run_concurrently((partial(run_one, each) for each in accounts), concurrency)
        for account in accounts:
            if account not in results:
                self.failures.setdefault(account, "not tried, because a server is unavailable")
        return {each: results[each] for each in accounts if each in results}

    def record_failure(self, account: str, reason: str) -> None:
        self.failures[account] = reason

    def describe_failures(self) -> list[dict[str, str]]:
        """Return the failures in the form used for JSON output."""
        return [{"account": name, "error": text} for name, text in sorted(self.failures.items())]

    def exit_if_failed(self) -> None:
        """List the accounts that failed, and exit with an error if there are any."""
        if not self.failures:
            return
        if self._session.output is Output.TABLE:
            for account, reason in sorted(self.failures.items()):
                print_text(f"{account}: {reason}", err=True)
        fail(
            self._session.output,
            "ACCOUNTS_FAILED",
            f"the command failed for {len(self.failures)} accounts",
            "remove the causes, and run it again",
            ExitCode.UNAVAILABLE if self._unavailable_accounts else ExitCode.FAILED,
        )


class MailboxNames:
    """Finds the mailbox names of a query that exist in none of the accounts.

    Such a name is probably misspelled, and `not mailbox NAME` would then match all mail.
    """

    def __init__(self) -> None:
        self._missing_everywhere: set[str] | None = None

    def add_account(self, missing: Iterable[str]) -> None:
        """Record the names that one account lacks."""
        names = set(missing)
        previous = self._missing_everywhere
        self._missing_everywhere = names if previous is None else previous & names

    def require_all_exist(self) -> None:
        """Raise MailboxNotFoundError if no account has one of the mailboxes."""
        if self._missing_everywhere:
            names = ", ".join(sorted(self._missing_everywhere))
            raise errors.MailboxNotFoundError(f"none of the accounts has the mailbox {names}")

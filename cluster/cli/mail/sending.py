"""The commands `mailraft mail send` and `mailraft account sending-limits`."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from mailraft.accounts.dry_run import check_quota
from mailraft.client import SendingState
from mailraft.client.calls import to_time_ms
from mailraft.client.ids import request_ids
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.sessions import AccountArgument
from mailraft.cluster.cli.output import emit, fail, print_dry_run_notice
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import (
    CommandSession,
    DryRunOption,
    admin_command,
    client_command,
)
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.quantities import parse_duration_ms
from mailraft.v1 import submission_pb2 as pb


@client_command
async def send(
    session: CommandSession,
    account: AccountArgument,
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="File with one raw message, or - for standard input."),
    ],
    to: Annotated[
        list[str] | None,
        typer.Option(
            "--to",
            metavar="ADDRESS",
            help="An envelope recipient instead of To, Cc and Bcc; may be repeated.",
        ),
    ] = None,
    sender: Annotated[
        str, typer.Option("--from", metavar="ADDRESS", help="The envelope sender instead of From.")
    ] = "",
    at: Annotated[
        str,
        typer.Option(
            "--at",
            metavar="TIME",
            help="Send after a delay such as 2h, or at an ISO 8601 time (by default in UTC).",
        ),
    ] = "",
    expire: Annotated[
        str,
        typer.Option(
            "--expire",
            metavar="TIME",
            help="Give up after a delay from now, or at an ISO 8601 time.",
        ),
    ] = "",
    skip_sent_copy: Annotated[
        bool, typer.Option("--skip-sent-copy", help="Store neither a copy nor its bounces.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Send a message from an account, and store a copy in its Sent mailbox.

    The command ends when the message is queued, and fails if a recipient is refused at once. It
    needs a running gateway, and a client certificate with the permission send. A dry run checks
    the message, its sender, the suppression list and the quota.

    Example: mailraft mail send alice@example.org message.eml
    """
    from mailraft.accounts.submissions.preparing import lacks_charset
    from mailraft.cluster.cli.mail.mail import read_message_file

    send_at = _parse_future_time(at, "--at") if at else None
    expire_at = _parse_future_time(expire, "--expire") if expire else None
    if send_at and expire_at and expire_at <= send_at:
        raise typer.BadParameter("must be after the time of --at", param_hint="--expire")
    raw = read_message_file(file)
    if lacks_charset(raw):
        session.warn(
            "the body is not UTF-8 and declares no charset, so recipients may see garbled text; "
            "save the file as UTF-8, or add a field such as "
            "`Content-Type: text/plain; charset=windows-1252`"
        )
    if dry_run:
        request = pb.SendMessageRequest(
            account_id=account,
            raw=raw,
            mail_from=sender,
            rcpt_to=to,
            send_time_ms=to_time_ms(send_at),
            skip_sent_copy=skip_sent_copy,
        )
        submission = await _predict_submission(session, request)
        print_dry_run_notice(session.output)
    else:
        submission = await session.client.send(
            account,
            raw,
            mail_from=sender,
            rcpt_to=to or (),
            send_at=send_at,
            expire_at=expire_at,
            skip_sent_copy=skip_sent_copy,
        )
    recipients = [
        {
            "address": each.email,
            "state": SendingState(each.state).name.lower(),
            "detail": each.detail,
        }
        for each in submission.recipients
    ]
    document = {
        "account": account,
        "submission_id": submission.id,
        "message_id": submission.message_id,
        "send_time_ms": submission.send_time_ms,
        "recipients": recipients,
    }
    rows = [(each["address"], each["state"], submission.id) for each in recipients]
    emit(session.output, document, ("RECIPIENT", "STATE", "SUBMISSION"), rows)
    if failed := [each for each in recipients if each["state"] == "failed"]:
        addresses = ", ".join(each["address"] for each in failed)
        message = f"not sent to {addresses}, but queued for the other recipients"
        fail(session.output, "NOT_SENT", message, failed[0]["detail"], ExitCode.FAILED)


def _parse_future_time(text: str, option: str) -> datetime:
    try:
        time_s = time.time() + parse_duration_ms(text) / 1000
    except ValueError:
        time_s = parse_time_ms(text) / 1000
        if time_s < time.time():
            raise typer.BadParameter(f"{text!r} is in the past", param_hint=option) from None
    try:
        return datetime.fromtimestamp(time_s, UTC)
    except ValueError, OverflowError:
        raise typer.BadParameter(f"{text!r} is too far ahead", param_hint=option) from None


async def _predict_submission(
    session: CommandSession, request: pb.SendMessageRequest
) -> pb.Submission:
    from mailraft.accounts.addresses.resolver import AddressResolver
    from mailraft.accounts.submissions import (
        composing,
        preparing,
        records,
        senders,
        status,
        suppressions,
    )
    from mailraft.accounts.submissions.reply_recipients import ReplyIdentity

    account = await session.client.get_account(request.account_id)
    table = (await load_admin_context(session)).domain_table
    rules = senders.SenderRules(session.client, AddressResolver(session.client, table))
    address = await rules.find_own_address(account.account_id)
    authorship = composing.Authorship(address, ReplyIdentity(), request_ids.next(), time.time())
    message = preparing.prepare_message(request.raw, request, authorship, is_redated=False)
    record = records.SubmissionRecord(
        submission_id="",
        sender=message.sender,
        recipients=tuple(map(records.RecipientRecord, message.recipients)),
        authors=message.authors,
        send_at_ms=request.send_time_ms,
    )
    await rules.check_record(account.account_id, record)
    record = await suppressions.refuse_recipients(session.client, account, record)
    if not request.skip_sent_copy:
        check_quota(account, 1, len(message.copy))
    return status.format_record(record)


@admin_command
async def sending_limits(
    session: CommandSession,
    account: AccountArgument,
    per_hour: Annotated[
        str, typer.Option("--per-hour", metavar="N", help="Recipients per hour, or default.")
    ] = "",
    per_day: Annotated[
        str, typer.Option("--per-day", metavar="N", help="Recipients per day, or default.")
    ] = "",
    dry_run: DryRunOption = False,
) -> None:
    """Show or change how many recipients an account may send to.

    The defaults are the cluster settings send_recipients_per_hour and send_recipients_per_day. A
    limit of 0 refuses all new mail. A limit that you set applies to the API, JMAP, SMTP submission
    and Sieve together, whereas the built-in defaults apply only to the API and JMAP.

    Example: mailraft account sending-limits alice --per-hour 5000
    """
    from mailraft.accounts.submissions import limits
    from mailraft.wire.submissions import LIMITS_DOCUMENT

    given = {"per_hour": per_hour, "per_day": per_day}
    changes = {name: _parse_limit(text) for name, text in given.items() if text}
    if dry_run:
        print_dry_run_notice(session.output)
    elif changes:
        await limits.set_limits(session.client, account, changes)
    found = await session.client.get_documents(account, [LIMITS_DOCUMENT, limits.USAGE_DOCUMENT])
    own = limits.SendingLimits.decode(found.get(LIMITS_DOCUMENT)).change(changes)
    policy = (await session.client.cluster_map()).policy
    effective = own.resolve(policy)
    for_all_mail = own.resolve_for_all_mail(policy)
    usage = limits.SendingUsage(found.get(limits.USAGE_DOCUMENT), round(time.time() * 1000))
    periods = (("hour", limits.HOUR_MS, own.per_hour), ("day", limits.DAY_MS, own.per_day))
    results = [
        {
            "period": period,
            "used": usage.count(window_ms),
            "limit": effective[window_ms],
            "source": "cluster" if own_limit is None else "account",
            "scope": "all" if window_ms in for_all_mail else "api",
        }
        for period, window_ms, own_limit in periods
    ]
    rows = [tuple(each.values()) for each in results]
    emit(session.output, results, ("PERIOD", "USED", "LIMIT", "SOURCE", "SCOPE"), rows)


def _parse_limit(text: str) -> int | None:
    if text == "default":
        return None
    if not text.isdecimal():
        raise typer.BadParameter(f"{text!r} is neither a number of recipients nor `default`")
    return int(text)

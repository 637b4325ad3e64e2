"""The output of `mailraft sieve test`."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

from mailraft.cluster.cli.output import Output, emit_json, print_text, print_warnings
from mailraft.gateway.filtering.dry_run import DryRun
from mailraft.sieve import Action, MarkDuplicate, Notify, Redirect, Reject, Store, Vacation


def print_dry_run(output: Output, run: DryRun, sender: str, recipient: str) -> None:
    """Print the actions of a dry run, one per line or as one JSON document."""
    actions = [_describe_action(each, run.missing_mailboxes) for each in run.result.actions]
    if all(isinstance(each, Vacation | Notify | MarkDuplicate) for each in run.result.actions):
        actions.append({"action": "discard"})
    print_warnings(run.refusals)
    if output is Output.JSON:
        envelope = {"from": sender, "to": recipient}
        emit_json({"script": run.script_name, "envelope": envelope, "actions": actions})
        return
    if run.script_name is None and run.result.error is None:
        print_text("note: the account has no active script", err=True)
    for action in actions:
        print_text(_format_action(action))


def _describe_action(action: Action, missing_mailboxes: Collection[Store]) -> dict[str, Any]:
    """Return the name and the arguments of an action as a JSON object."""
    match action:
        case Store():
            return {
                "action": "keep" if action.mailbox.upper() == "INBOX" else "fileinto",
                "mailbox": action.mailbox,
                "flags": list(action.flags),
                "create": action.create,
                "mailbox_id": action.mailbox_id,
                "special_use": action.special_use,
                "mailbox_missing": action in missing_mailboxes,
                "header_edited": action.header is not None,
            }
        case Redirect():
            return {
                "action": "redirect",
                "address": action.address,
                "header_edited": action.header is not None,
            }
        case Reject():
            return {
                "action": "ereject" if action.in_protocol else "reject",
                "reason": action.reason,
            }
        case Vacation():
            return {
                "action": "vacation",
                "subject": action.subject,
                "from": action.sender,
                "interval_s": action.interval_s,
                "reason": action.reason,
            }
        case Notify():
            return {
                "action": "notify",
                "address": action.recipient,
                "subject": action.notification.subject,
                "from": action.notification.author,
                "importance": action.notification.importance,
                "body": action.notification.body,
            }
        case MarkDuplicate():
            return {"action": "duplicate", "lifetime_s": action.lifetime_s}


def _format_action(description: dict[str, Any]) -> str:
    """Return the description of an action as one line, without the arguments that are not set."""
    arguments = (
        f"{name}={json.dumps(value, ensure_ascii=False)}"
        for name, value in description.items()
        if value and name != "action"
    )
    return " ".join([description["action"], *arguments])

"""Runs scripts with mailraft's interpreter, and describes the outcome as `sieve-test` would."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from tests.compat.sieve import site
from tests.compat.sieve.outcome import (
    COMPILE_ERROR,
    RUNTIME_ERROR,
    SUCCESS,
    Job,
    Outcome,
    describe_edits,
    describe_store,
)

from mailraft import sieve
from mailraft.sieve.scanners import Scanner
from mailraft.sieve.text import to_octets

_MAILBOXES = (
    sieve.MailboxInfo("INBOX"),
    *(
        sieve.MailboxInfo(name, f"{name}-id", (use,) if use else ())
        for name, use in site.MAILBOXES.items()
    ),
)


def build_context(
    envelope: site.Envelope, included: dict[str, sieve.Script], spam: Scanner = site.SPAM_SCORE
) -> sieve.Context:
    """Return the context of a delivery at the common site."""
    return sieve.Context(
        envelope=sieve.Envelope(*envelope),
        time_s=time.time(),
        time_zone=site.ZONE,
        environment=site.ENVIRONMENT,
        settings=sieve.Settings(spam_scanners=(spam,), virus_scanners=(site.VIRUS_SCANNER,)),
        load_script=lambda name, _is_global: included.get(name),
        list_mailboxes=lambda: _MAILBOXES,
    )


def run_job(job: Job, spam: Scanner = site.SPAM_SCORE) -> Outcome:
    """Filter the message and return the outcome."""
    try:
        scripts = [sieve.compile_script(source) for source in job.scripts]
        included = {name: sieve.compile_script(text, name) for name, text in job.included.items()}
    except sieve.ScriptError as error:
        return Outcome(COMPILE_ERROR, error=str(error))
    message = sieve.Message.from_bytes(job.sample.raw)
    result = sieve.run(scripts, message, build_context(job.envelope, included, spam))
    if result.error is not None:
        return Outcome(RUNTIME_ERROR, error=str(result.error))
    if job.execute:
        descriptions = _describe_stored(result.actions, job.sample.raw, message)
    else:
        descriptions = _describe_actions(result.actions)
    return Outcome(SUCCESS, tuple(sorted(set(descriptions))))


def _describe_actions(actions: Sequence[sieve.Action]) -> Iterator[str]:
    for action in actions:
        match action:
            case sieve.Store():
                options = ["create"] if action.create else []
                yield describe_store(action.mailbox, action.flags, *options)
            case sieve.Redirect():
                yield f"redirect {action.address}"
            case sieve.Reject():
                yield f"reject {action.reason}"
            case sieve.Vacation():
                reason = to_octets(action.reason).decode(errors="replace")
                yield f"vacation {(action.interval_s, action.subject, action.sender, reason)}"
            case sieve.Notify(recipient, notification):
                yield f"notify {(recipient, notification.importance, notification.subject)}"
            case sieve.MarkDuplicate():
                yield "track duplicate"


def _describe_stored(
    actions: Sequence[sieve.Action], raw: bytes, message: sieve.Message
) -> Iterator[str]:
    uses = {use: name for name, use in site.MAILBOXES.items() if use}
    for action in actions:
        if isinstance(action, sieve.Store):
            body = raw[len(message.original_header) :]
            edits = [] if action.header is None else describe_edits(raw, action.header + body)
            yield describe_store(uses.get(action.special_use, action.mailbox), action.flags, *edits)

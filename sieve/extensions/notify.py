"""The deprecated commands `notify` and `denotify` (draft-martin-sieve-notify-01).

They come from Cyrus, and behave as they do in Pigeonhole 0.5. RFC 5435 has replaced them.
"""

from __future__ import annotations

import re
from typing import Final

from mailraft.sieve.actions import Notification
from mailraft.sieve.addresses import normalize_outgoing_address
from mailraft.sieve.call import Call
from mailraft.sieve.comparators import OCTET
from mailraft.sieve.definitions import Definition, Extension, Kind, Tag
from mailraft.sieve.errors import quote
from mailraft.sieve.matching import MATCH_TYPE, Matcher
from mailraft.sieve.runtime import CHARS_PER_STEP, SieveRuntime, Statement
from mailraft.sieve.text import replace_invalid_octets, truncate

BODY_MAX_BYTES: Final = 64 * 1024

_SUBJECT: Final = "[SIEVE] New mail notification"
_PRIORITY: Final = "priority"
_IMPORTANCES: Final = {":high": 1, ":normal": 2, ":low": 3}
_PRIORITY_TAGS: Final = tuple(Tag(name, group=_PRIORITY) for name in _IMPORTANCES)
_NOTIFY_TAGS: Final = (
    Tag(":method", Kind.STRING),
    Tag(":id", Kind.STRING),
    Tag(":options", Kind.STRING_LIST),
    Tag(":message", Kind.STRING),
)
# Unlike those of a test, each of these match types is followed by its key.
_MATCH_TAGS: Final = (
    *(Tag(name, Kind.STRING, MATCH_TYPE) for name in (":is", ":contains", ":matches")),
    Tag(":regex", Kind.STRING, MATCH_TYPE, capability="regex"),
)
_PLACEHOLDER: Final = re.compile(
    r"\$(?:(?P<name>from|env-from|subject)|text(?:\[(?P<size>[0-9]{0,9})\])?)\$",
    re.ASCII | re.IGNORECASE,
)
_STEPS_PER_RECIPIENT: Final = 20


def _compile_notify(call: Call) -> Statement:
    if (method := call.literal(":method", "mailto")).lower() != "mailto":
        cause = f'the notification method {quote(method)} is not supported; use "mailto"'
        raise call.error(cause, ":method")
    if not call.has(":options"):
        call.warn("notify has no recipients in :options, so nothing is sent")
    recipients = call.strings(":options")
    for each in recipients.constant or ():
        normalize_outgoing_address(each)
    template, identifier = call.string(":message", "$from$: $subject$"), call.string(":id")
    # The draft's default is :normal, but Pigeonhole's is :high.
    importance = _IMPORTANCES[call.choice(_PRIORITY, ":high")]

    def notify(runtime: SieveRuntime) -> None:
        addresses: dict[str, None] = {}
        for text in recipients.get(runtime):
            runtime.charge(_STEPS_PER_RECIPIENT + len(text))
            addresses[normalize_outgoing_address(text)] = None
        notification = Notification(
            (*addresses,),
            subject=_SUBJECT,
            body=_expand(runtime, template.get(runtime)),
            importance=importance,
            legacy_id=identifier.get(runtime),
        )
        runtime.actions.notify(notification, runtime.script_index)

    return notify


def _expand(runtime: SieveRuntime, template: str) -> str:
    """Replace placeholders such as "$subject$" with the parts of the message that they name."""
    body, position = "", 0
    for placeholder in _PLACEHOLDER.finditer(template):
        body += template[position : placeholder.start()] + _look_up(runtime, placeholder)
        position = placeholder.end()
        runtime.charge(1 + len(body) // CHARS_PER_STEP)
        if len(body) >= BODY_MAX_BYTES:
            break
    return replace_invalid_octets(truncate(body + template[position:], BODY_MAX_BYTES))


def _look_up(runtime: SieveRuntime, placeholder: re.Match[str]) -> str:
    name = (placeholder["name"] or "text").lower()
    if name == "env-from":
        return runtime.context.envelope.sender.strip("<>")
    if name != "text":
        return next(iter(runtime.message.header.get_values(name)), "")
    max_bytes = min(int(placeholder["size"] or 0) or BODY_MAX_BYTES, BODY_MAX_BYTES)
    text = ""
    for part in runtime.message.body.get_root().walk():
        runtime.charge(1)
        if part.is_text and part.has_body and len(text) < max_bytes:
            text += part.get_text()[:max_bytes]
            runtime.charge(part.content_size_bytes // CHARS_PER_STEP)
    return truncate(text, max_bytes)


def _compile_denotify(call: Call) -> Statement:
    importance = _IMPORTANCES.get(call.choice(_PRIORITY))
    matcher = None
    if match_type := call.choice(MATCH_TYPE):
        keys = call.strings(match_type)
        matcher = Matcher(call, keys, sets_match_variables=False, default_comparator=OCTET)

    def denotify(runtime: SieveRuntime) -> None:
        def is_cancelled(notification: Notification) -> bool:
            runtime.charge(1)
            return (
                notification.legacy_id is not None
                and importance in (None, notification.importance)
                and (matcher is None or matcher.test(runtime, (notification.legacy_id,)))
            )

        runtime.actions.cancel_notifications(is_cancelled)

    return denotify


NOTIFY: Final = Extension(
    "notify",
    commands=(
        Definition("notify", _compile_notify, tags=_NOTIFY_TAGS + _PRIORITY_TAGS),
        Definition("denotify", _compile_denotify, tags=_MATCH_TAGS + _PRIORITY_TAGS),
    ),
    replaced_by="enotify",
)

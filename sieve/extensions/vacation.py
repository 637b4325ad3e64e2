"""The `vacation` command (RFC 5230) and its `:seconds` tag (RFC 6131).

The command only records the action. The caller decides whether the sender gets a reply.
"""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.sieve.actions import Vacation
from mailraft.sieve.addresses import check_author, normalize_outgoing_address
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import ScriptError
from mailraft.sieve.runtime import SieveRuntime, Statement
from mailraft.sieve.text import replace_invalid_octets, to_octets
from mailraft.sieve.values import Value

_DAY_S: Final = 86_400
_TAGS: Final = (
    Tag(":days", Kind.NUMBER, group="period"),
    Tag(":seconds", Kind.NUMBER, group="period", capability="vacation-seconds"),
    Tag(":subject", Kind.STRING),
    Tag(":from", Kind.STRING),
    Tag(":addresses", Kind.STRING_LIST),
    Tag(":mime"),
    Tag(":handle", Kind.STRING),
)


def _compile_vacation(call: Call) -> Statement:
    reason = call.string("reason").map(replace_invalid_octets)
    handle = call.string(":handle", _derive_handle(call)).map(replace_invalid_octets)
    subject = call.string(":subject").map(replace_invalid_octets) if call.has(":subject") else None
    sender = call.string(":from").map(check_author) if call.has(":from") else None
    addresses = call.strings(":addresses").map(lambda texts: tuple(map(_extract_address, texts)))
    is_mime = call.has(":mime")
    period_s = None
    if call.has(":days"):
        period_s = max(call.number(":days"), 1) * _DAY_S
    elif call.has(":seconds"):
        period_s = call.number(":seconds")

    def vacation(runtime: SieveRuntime) -> None:
        settings = runtime.context.settings
        interval_s = settings.vacation_default_period_s if period_s is None else period_s
        interval_s = max(interval_s, settings.vacation_min_period_s)
        runtime.actions.add(
            Vacation(
                reason=reason.get(runtime),
                handle=handle.get(runtime),
                interval_s=min(interval_s, settings.vacation_max_period_s),
                subject=_get_optional(subject, runtime),
                sender=_get_optional(sender, runtime),
                addresses=addresses.get(runtime),
                is_mime=is_mime,
                script_index=runtime.script_index,
            )
        )

    return vacation


def _derive_handle(call: Call) -> str:
    """Hash the arguments before variables are expanded (section 4.2).

    A reply that quotes the subject of each message is therefore still sent only once.
    """
    digest = hashlib.sha256(b"mime" if call.has(":mime") else b"text")
    for name in (":subject", ":from", "reason"):
        octets = to_octets(call.unexpanded(name))
        digest.update(b"%d:%s" % (len(octets), octets) if call.has(name) else b"-")
    return digest.hexdigest()


def _extract_address(text: str) -> str:
    try:
        return normalize_outgoing_address(text)
    except ScriptError:
        # These addresses are only compared with those in the message, so any text is harmless.
        return replace_invalid_octets(text)


def _get_optional(value: Value[str] | None, runtime: SieveRuntime) -> str | None:
    return None if value is None else value.get(runtime)


VACATION: Final = Extension(
    "vacation",
    (Definition("vacation", _compile_vacation, (Parameter("reason", Kind.STRING),), _TAGS),),
)
VACATION_SECONDS: Final = Extension("vacation-seconds", implies=("vacation",))

"""The `notify` command and its tests (RFC 5435), with the method mailto (RFC 5436).

The command only records the action. The caller decides whether the message allows a notification.
"""

from __future__ import annotations

import re
from typing import Final

from mailraft.sieve.actions import Notification
from mailraft.sieve.addresses import check_author
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.mailto import MailtoUri, is_mailto, parse_mailto
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime, Statement
from mailraft.sieve.text import replace_invalid_octets

# ManageSieve announces these URI schemes (RFC 5804 section 1.7).
NOTIFY_METHODS: Final = ("mailto",)

_TAGS: Final = (
    Tag(":from", Kind.STRING),
    Tag(":importance", Kind.STRING),
    Tag(":options", Kind.STRING_LIST),
    Tag(":message", Kind.STRING),
)
_OPTION: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*+=[^\0\r\n]*+")  # Section 3.5.
_URI_CHARS_PER_STEP: Final = 2
_STEPS_PER_URI: Final = 100


def _compile_notify(call: Call) -> Statement:
    method = call.string("method")
    # A portable script uses another method only after a test has found it (section 4).
    is_guarded = call.compiler.has_tested_notify_method
    if method.constant is not None and (is_mailto(method.constant) or not is_guarded):
        _warn_about_uri(call, parse_mailto(method.constant))
    message = call.string(":message").map(replace_invalid_octets) if call.has(":message") else None
    author = call.string(":from").map(check_author) if call.has(":from") else None
    importance = call.string(":importance", "2").map(_parse_importance)
    options = call.strings(":options").map(_check_options)

    def notify(runtime: SieveRuntime) -> None:
        uri = parse_mailto(_charge_for_uri(runtime, method.get(runtime)))
        options.get(runtime)  # The method mailto has no options, but their syntax is checked.
        notification = Notification(
            uri.to,
            uri.cc,
            subject=uri.subject if message is None else message.get(runtime),
            body=uri.body,
            author=None if author is None else author.get(runtime),
            importance=importance.get(runtime),
            fields=uri.fields,
        )
        runtime.actions.notify(notification, runtime.script_index)

    return notify


def _warn_about_uri(call: Call, uri: MailtoUri) -> None:
    if not uri.to and not uri.cc:
        call.warn("the mailto URI has no recipient, so nothing is sent", "method")
    for name in uri.ignored_field_names:
        call.warn(f"the field {quote(name)} is reserved or repeated, so it is ignored", "method")


def _parse_importance(text: str) -> int:
    if text not in ("1", "2", "3"):
        raise ScriptError(f'the importance must be "1", "2" or "3", not {quote(text)}')
    return int(text)


def _check_options(options: tuple[str, ...]) -> tuple[str, ...]:
    for option in options:
        if not _OPTION.fullmatch(option):
            raise ScriptError(f"the option {quote(option)} is not of the form name=value")
    return options


def _charge_for_uri(runtime: SieveRuntime, uri: str) -> str:
    runtime.charge(_STEPS_PER_URI + len(uri) // _URI_CHARS_PER_STEP)
    return uri


def _is_valid_method(runtime: SieveRuntime, uri: str) -> bool:
    _charge_for_uri(runtime, uri)  # An exceeded limit must not be taken for an invalid URI.
    try:
        parse_mailto(uri)
    except ScriptError:
        return False
    return True


def _compile_valid_notify_method(call: Call) -> Condition:
    call.compiler.has_tested_notify_method = True
    get_uris = call.strings("methods").get
    return lambda runtime: all(_is_valid_method(runtime, uri) for uri in get_uris(runtime))


def _compile_notify_method_capability(call: Call) -> Condition:
    call.compiler.has_tested_notify_method = True
    get_uri, get_capability = call.string("method").get, call.string("capability").get
    matcher = Matcher(call)

    def test(runtime: SieveRuntime) -> bool:
        # Mail cannot tell whether its recipient is online (RFC 5436 section 2.2).
        return (
            get_capability(runtime).lower() == "online"
            and _is_valid_method(runtime, get_uri(runtime))
            and matcher.test(runtime, ("maybe",))
        )

    return test


ENOTIFY: Final = Extension(
    "enotify",
    commands=(Definition("notify", _compile_notify, (Parameter("method", Kind.STRING),), _TAGS),),
    tests=(
        Definition(
            "valid_notify_method",
            _compile_valid_notify_method,
            (Parameter("methods", Kind.STRING_LIST),),
        ),
        Definition(
            "notify_method_capability",
            _compile_notify_method_capability,
            (Parameter("method", Kind.STRING), Parameter("capability", Kind.STRING), KEYS),
            MATCH_TAGS,
        ),
    ),
)

"""The `fileinto` command and the extensions that find mailboxes.

They are mailbox (RFC 5490), special-use (RFC 8579) and mailboxid (RFC 9042).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from mailraft.mime import utf7
from mailraft.sieve.actions import Store
from mailraft.sieve.base_language import COPY_TAG
from mailraft.sieve.call import Call
from mailraft.sieve.context import MailboxInfo
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.flags import FLAGS_TAG, compile_stored_flags
from mailraft.sieve.runtime import Condition, SieveRuntime, Statement
from mailraft.sieve.text import is_valid_unicode, replace_invalid_octets

_SPECIAL_USE: Final = re.compile(r"\\[!#$&'+-\[^-z|-~]+")  # A backslash and an atom (RFC 6154).


def _compile_fileinto(call: Call) -> Statement:
    get_mailbox = call.string("mailbox").map(_check_mailbox_name).get
    get_flags = compile_stored_flags(call)
    get_mailbox_id = call.string(":mailboxid").map(replace_invalid_octets).get
    special_use = call.string(":specialuse")
    if call.has(":specialuse"):
        special_use = special_use.map(_check_special_use)
    creates, cancels_keep = call.has(":create"), not call.has(COPY_TAG.name)

    def fileinto(runtime: SieveRuntime) -> None:
        action = Store(
            get_mailbox(runtime),
            get_flags(runtime),
            creates,
            get_mailbox_id(runtime),
            special_use.get(runtime),
            runtime.snapshot_header(),
        )
        runtime.actions.add(action, cancels_keep=cancels_keep)

    return fileinto


def _compile_mailboxexists(call: Call) -> Condition:
    get_names = call.strings("mailboxes").get

    def test(runtime: SieveRuntime) -> bool:
        names = get_names(runtime)
        steps = sum(1 + 4 * name.count("&") for name in names)
        paths = {mailbox.path for mailbox in _list_mailboxes(runtime, steps)}
        # Delivery also finds a mailbox under its name in modified UTF-7.
        return all(
            name in paths
            or utf7.decode_leniently(name) in paths
            or runtime.context.is_shared_mailbox(name)
            for name in map(_normalize_inbox, names)
        )

    return test


def _compile_mailboxidexists(call: Call) -> Condition:
    get_ids = call.strings("mailbox ids").get

    def test(runtime: SieveRuntime) -> bool:
        ids = get_ids(runtime)
        existing = {mailbox.mailbox_id for mailbox in _list_mailboxes(runtime, len(ids))}
        is_shared = runtime.context.is_shared_mailbox_id
        return all(ids) and all(each in existing or is_shared(each) for each in ids)

    return test


def _compile_specialuse_exists(call: Call) -> Condition:
    name = call.string("mailbox").map(_normalize_inbox) if call.has("mailbox") else None
    attributes = call.strings("special-use attributes").map(
        lambda texts: frozenset(_check_special_use(text).lower() for text in texts)
    )

    def test(runtime: SieveRuntime) -> bool:
        wanted = attributes.get(runtime)
        path = None if name is None else name.get(runtime)
        return wanted <= {
            special_use.lower()
            for mailbox in _list_mailboxes(runtime, len(wanted))
            if path in (None, mailbox.path)
            for special_use in mailbox.special_uses
        }

    return test


def _list_mailboxes(runtime: SieveRuntime, steps: int) -> Sequence[MailboxInfo]:
    mailboxes = runtime.context.list_mailboxes()
    runtime.charge(steps + len(mailboxes) // 8)
    return mailboxes


def _check_mailbox_name(name: str) -> str:
    if not is_valid_unicode(name):
        raise ScriptError(f"the mailbox name {quote(name)} is not valid UTF-8")
    return _normalize_inbox(name)


def _normalize_inbox(name: str) -> str:
    first, separator, rest = name.partition("/")
    return f"INBOX{separator}{rest}" if first.lower() == "inbox" else name


def _check_special_use(attribute: str) -> str:
    if not _SPECIAL_USE.fullmatch(attribute):
        raise ScriptError(
            f'{quote(attribute)} is not a special-use attribute such as "\\\\Junk" or "\\\\Archive"'
        )
    return attribute


FILEINTO: Final = Extension(
    "fileinto",
    commands=(
        Definition(
            "fileinto",
            _compile_fileinto,
            (Parameter("mailbox", Kind.STRING),),
            (
                COPY_TAG,
                FLAGS_TAG,
                Tag(":create", capability="mailbox"),
                Tag(":mailboxid", Kind.STRING, capability="mailboxid"),
                Tag(":specialuse", Kind.STRING, capability="special-use"),
            ),
        ),
    ),
)
MAILBOX: Final = Extension(
    "mailbox",
    tests=(
        Definition(
            "mailboxexists", _compile_mailboxexists, (Parameter("mailboxes", Kind.STRING_LIST),)
        ),
    ),
)
MAILBOX_ID: Final = Extension(
    "mailboxid",
    tests=(
        Definition(
            "mailboxidexists",
            _compile_mailboxidexists,
            (Parameter("mailbox ids", Kind.STRING_LIST),),
        ),
    ),
)
SPECIAL_USE: Final = Extension(
    "special-use",
    tests=(
        Definition(
            "specialuse_exists",
            _compile_specialuse_exists,
            (
                Parameter("mailbox", Kind.STRING, is_optional=True),
                Parameter("special-use attributes", Kind.STRING_LIST),
            ),
        ),
    ),
)

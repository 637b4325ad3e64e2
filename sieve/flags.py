"""Lists of IMAP flags (RFC 5232 section 2), and the flags with which a message is stored."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Kind, Tag
from mailraft.sieve.errors import quote
from mailraft.sieve.runtime import SieveRuntime

FLAGS_TAG: Final = Tag(
    ":flags", Kind.STRING_LIST, capability="imap4flags", deprecated_capability="imapflags"
)

_SYSTEM_FLAGS: Final = {
    flag.lower(): flag for flag in ("\\Answered", "\\Deleted", "\\Draft", "\\Flagged", "\\Seen")
}
_KEYWORD: Final = re.compile(r"[!#$&'+-\[^-z|-~]+")  # An atom of RFC 9051.


def split_flags(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the words in strings that each hold any number of flags, separated by spaces."""
    return tuple(word for text in texts for word in text.split(" ") if word)


def parse_flags(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the valid flags in strings, without duplicates, which may differ in case.

    RFC 5232 section 2 requires that invalid flags are ignored.
    """
    flags: dict[str, str] = {}
    for word in split_flags(texts):
        if _is_valid_flag(word):
            flags.setdefault(word.lower(), word)
    return tuple(flags.values())


def compile_flags(call: Call, name: str) -> Callable[[SieveRuntime], tuple[str, ...]]:
    """Compile an argument that is a list of flags, with a warning for each invalid constant one."""
    texts = call.strings(name)
    if texts.constant is not None:
        for word in split_flags(texts.constant):
            if not _is_valid_flag(word):
                call.warn(f"{quote(word)} is not a valid IMAP flag, so it is ignored", name)
    constant = None if texts.constant is None else parse_flags(texts.constant)

    def get_flags(runtime: SieveRuntime) -> tuple[str, ...]:
        if constant is not None:
            runtime.charge(len(constant))
            return constant
        expanded = texts.get(runtime)
        runtime.charge(sum(text.count(" ") + 1 for text in expanded))
        return parse_flags(expanded)

    return get_flags


def compile_stored_flags(call: Call) -> Callable[[SieveRuntime], tuple[str, ...]]:
    """Compile the flags of `keep` or `fileinto`, which default to the internal variable."""
    if not call.has(FLAGS_TAG.name):
        return get_default_flags
    get_flags = compile_flags(call, FLAGS_TAG.name)
    return lambda runtime: _canonicalize(get_flags(runtime))


def get_default_flags(runtime: SieveRuntime) -> tuple[str, ...]:
    """Return the flags of the internal variable in the form that a Store has."""
    if not runtime.flags:
        return ()
    runtime.charge(len(runtime.flags))
    return _canonicalize(runtime.flags)


def _canonicalize(flags: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(_SYSTEM_FLAGS.get(flag.lower(), flag) for flag in flags)


def _is_valid_flag(word: str) -> bool:
    return bool(_KEYWORD.fullmatch(word)) or (word.isascii() and word.lower() in _SYSTEM_FLAGS)

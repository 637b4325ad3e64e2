r"""Runs POSIX extended regular expressions on RE2, which takes time linear in the text.

Like Pigeonhole, which uses the GNU C library in the C locale, the patterns match octets, ignore
only the case of ASCII letters, and have the GNU escapes such as "\w" and "\b". Back-references
are not supported, because no algorithm matches them in linear time.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Final

import re2

from mailraft.sieve.errors import LimitExceededError, ScriptError, quote
from mailraft.sieve.limits import MATCH_VARIABLE_MAX_INDEX
from mailraft.sieve.runtime import Runtime
from mailraft.sieve.text import from_octets, to_octets

_PATTERN_MAX_CHARS: Final = 32 * 1024
_PROGRAM_MAX_BYTES: Final = 512 * 1024  # The memory of one expression, including its DFA cache.
_CACHED_PATTERNS_MAX: Final = 512
_FAST_PATTERN_MAX_CHARS: Final = 256
# A match cannot be interrupted. At worst, it visits every instruction for every octet of the text.
_VISITS_MAX: Final = 1 << 29
_FAST_VISITS_MAX: Final = 1 << 19
_VISITS_PER_STEP: Final = 16 * 1024
_OCTETS_PER_STEP: Final = 128

# RE2 would apply Unicode case folding to the octets above 127. They are therefore represented by
# box-drawing characters, which have no case and are in the same order.
_HIDE_OCTETS: Final = {octet: 0x2480 + octet for octet in range(128, 256)}
_RESTORE_OCTETS: Final = {hidden: octet for octet, hidden in _HIDE_OCTETS.items()}

_TOKEN: Final = re.compile(
    r"\\(?P<escaped>.)"
    r"|\[(?P<negation>\^?+)(?P<members>\]?+(?>(?:\[:[a-z]++:\]|\[\..\.\]|\[=.=\]|[^\]])*))\]"
    r"|\{,(?P<maximum>[0-9]*+)\}"
    r"|(?P<other>.)",
    re.DOTALL,
)
_MEMBER: Final = re.compile(r"(\[:[a-z]++:\])|\[[.=](.)[.=]\]|(.)", re.DOTALL)
_ESCAPES: Final = {
    **{letter: "\\" + letter for letter in "wWbB"},
    "s": "[[:space:]]",
    "S": "[^[:space:]]",
    "<": r"\b",
    ">": r"\b",
    "`": "^",
    "'": "$",
}


class Regex:
    """A compiled expression."""

    def __init__(self, pattern: str, ignores_case: bool) -> None:
        options = re2.Options()
        options.posix_syntax = options.longest_match = True
        options.perl_classes = options.word_boundary = True
        options.one_line = options.dot_nl = True
        options.case_sensitive = not ignores_case
        options.max_mem = _PROGRAM_MAX_BYTES
        options.log_errors = False
        try:
            self._program = re2.compile(_translate(_hide_octets(pattern)).encode(), options)
        except (re2.error, ValueError) as error:
            reason = error.args[0]
            # RE2 appends the offending part of the translated pattern after a colon.
            text = reason.decode(errors="replace") if isinstance(reason, bytes) else str(reason)
            raise ScriptError(
                f"invalid regular expression {quote(pattern)}: {text.partition(':')[0]}"
            ) from None
        self.instructions: int = self._program.programsize

    def search(self, text: str, runtime: Runtime) -> list[str] | None:
        """Return the leftmost longest match and its groups, or None if there is no match."""
        subject = _hide_octets(text).encode()
        visits = len(subject) * self.instructions
        if visits > _VISITS_MAX:
            raise LimitExceededError("the regular expression is too complex for a text this long")
        runtime.charge(4 + len(subject) // _OCTETS_PER_STEP + visits // _VISITS_PER_STEP)
        if visits > _FAST_VISITS_MAX:
            runtime.context.before_slow_operation()
        match = self._program.search(subject)
        if match is None:
            return None
        groups = range(min(self._program.groups, MATCH_VARIABLE_MAX_INDEX) + 1)
        return [_restore_octets((match[group] or b"").decode()) for group in groups]


def compile_regex(
    pattern: str, ignores_case: bool, before_slow_operation: Callable[[], None] = lambda: None
) -> Regex:
    """Return a compiled expression from a cache, which bounds the memory of all scripts."""
    if len(pattern) > _PATTERN_MAX_CHARS:
        raise LimitExceededError(
            f"the regular expression is longer than {_PATTERN_MAX_CHARS} characters"
        )
    entry = _get_cache_entry(pattern, ignores_case)
    if not entry:
        # RE2 writes out counted repetitions, which can be slow even for a short pattern.
        if "{" in pattern or len(pattern) > _FAST_PATTERN_MAX_CHARS:
            before_slow_operation()
        entry[:] = [Regex(pattern, ignores_case)]
    return entry[0]


@functools.lru_cache(maxsize=_CACHED_PATTERNS_MAX)
def _get_cache_entry(_pattern: str, _ignores_case: bool) -> list[Regex]:
    """Return the list that holds the compiled expression, and is empty until it is compiled."""
    return []


def _hide_octets(text: str) -> str:
    return text if text.isascii() else to_octets(text).decode("latin-1").translate(_HIDE_OCTETS)


def _restore_octets(text: str) -> str:
    if text.isascii():
        return text
    return from_octets(text.translate(_RESTORE_OCTETS).encode("latin-1"))


def _translate(pattern: str) -> str:
    """Rewrite the constructs that mean something else to RE2 than to POSIX."""
    pieces = []
    depth = 0
    for token in _TOKEN.finditer(pattern):
        if (escaped := token["escaped"]) is not None:
            if escaped in "123456789":
                raise ValueError("back-references are not supported")
            pieces.append(_ESCAPES.get(escaped) or _escape(escaped))
        elif token["members"] is not None:
            pieces.append(
                f"[{token['negation']}{_MEMBER.sub(_translate_member, token['members'])}]"
            )
        elif token["maximum"] is not None:
            pieces.append(f"{{0,{token['maximum']}}}")
        elif token[0] == "[":
            raise ValueError("missing ]")
        elif token[0] == ")" and not depth:
            pieces.append(r"\)")
        else:
            depth += (token[0] == "(") - (token[0] == ")")
            pieces.append(token[0])
    return "".join(pieces)


def _translate_member(member: re.Match[str]) -> str:
    character_class, collating_element, character = member.groups()
    if character_class or character == "-":
        return member[0]
    return _escape(collating_element or character)


def _escape(character: str) -> str:
    return f"\\x{{{ord(character):x}}}"

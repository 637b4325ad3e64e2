"""Reads the explanation of a bounce that has no machine-readable fields.

There are no rules for single products. The text has to say that delivery has failed or is delayed,
and the addresses that it lists are only candidates, which the caller compares with the recipients
of the returned message. In doubt, a text reports a delay or nothing, because a service may stop
writing to an address that has failed.

The library flufl.bounce was rejected. It returns neither the Message-ID nor a status code or
diagnostic, reports a bounce that a person has pasted into a message, and does not limit its input.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

_ADDRESSES_MAX: Final = 2_000
_DIAGNOSTIC_MAX_CHARS: Final = 1_000
_CONTEXT_CHARS: Final = 60

_DELAY: Final = re.compile(
    r"warning (?:message )?only|only a (?:warning|temporary)|just a warning|\(delay\)"
    r"|(?:is|was|been) delayed|delayed mail|delivery (?:delayed|incomplete)"
    r"|not yet been delivered|(?:not|n't) been delivered yet|could not send \w+ for past"
    r"|will (?:be retried|retry|keep trying|continue to (?:try|attempt))|attempts will continue"
    r"|still (?:being retried|trying)|(?:not|no) need to re-?send|\A\W*+warning\b"
)
_FAILURE: Final = re.compile(
    r"undeliver|non-?deliver|not deliverable|returned mail|failure notice|mail failed"
    r"|(?:not|n't) (?:be |been )?delivered|(?:unable|n't able|not able|failed) to deliver"
    r"|(?:could|can) ?not deliver|(?:error|trouble) delivering|did not reach"
    r"|delivery (?:has )?(?:fail|error|problem)|fail(?:ed|ure) delivery|failed permanently"
    r"|permanent (?:\w+ )?(?:error|failure)|fatal error|(?:was|been) (?:automatically )?rejected"
    r"|while (?:trying|attempting) to deliver|user unknown|unknown user|no such user"
    r"|following (?:recipient|address)\S{0,4} (?:has |have |was )?(?:failed|aborted)|\(failure\)"
    r"|(?<![\w.-])5[05][0-9][ -]#?5\.[0-7]\.[0-9]"
)
_SUCCESS: Final = re.compile(
    r"(?<!not )(?<!not be )(?<!not been )(?:successfully (?:delivered|relayed)|delivered success)"
    r"|\bsuccessful delivery|\((?:success|relay)\)|(?:has been|was) (?:delivered|relayed)"
)
# Some servers repeat fields of the message, which also name the recipients who have received it.
_REPEATED_FIELD: Final = re.compile(
    r"^([ \t]*+)(?:to|b?cc|from|sender|subject|reply-to|references|in-reply-to|delivered-to"
    r"|(?:x|list|resent)-[\w-]++):.*+(?:(?:(?<=[,;])\n|\n(?=\1[ \t]++\S|[ \t].*[,;]$)).*+)*",
    re.IGNORECASE | re.MULTILINE,
)
_ADDRESS: Final = re.compile(
    r"(?<![\w.+=%'&#$~-])'?(?i:smtp[:=])?"  # Exchange puts its type before an address.
    r"(?P<address>\w[\w.+=%'&#$~-]{0,63}+@(?:[\w-]|\.(?=\w)){1,255})"
)
_LIST_MARKER: Final = re.compile(r"\n[ \t]*+(?:\*|--?|>>>|[45][0-9]{2})?[ \t]*+[<\"]?\Z")
_OTHER_ROLE: Final = re.compile(
    r"(?:from|sender|contact|(?:write|reply) to|mailto|\b(?:if|try|such as|us at))"
    r"[\s:=<(\[\"']*+\Z"
)
_RECIPIENT_ROLE: Final = re.compile(
    r"\b(?:to|for|recipients?|address(?:es)?|user|mailbox|errors?|failed)[\s:=<(\[\"']++\Z"
    # The reason can precede the address. An X.400 address has it as a domain-defined attribute.
    r"|\b(?:fail|invalid|unknown|mailbox|not receive)[\w ']*+:[\s<>]*+\Z|;dda:\Z"
)
_ALIAS: Final = re.compile(
    r"(?:(?:generated|expanded)\s++(?:by|from)|originally addressed to)[\s:<]*+\Z"
)
_ADVICE: Final = re.compile(
    r"\b(?:(?:please|try) (?:send|e?-?mail|report|forward)(?:ing)?"
    r"|contact|questions|assistance|help|write to)\b[\w\s,'-]*+[\s:<(]*+\Z"
)
_QUOTED_BOUNCE: Final = re.compile(
    r"^[> \t]*+from:.{0,100}(?:daemon|postmaster)", re.IGNORECASE | re.MULTILINE
)


class ListedRecipients(NamedTuple):
    """The recipients in an explanation, by address in lower case."""

    diagnostics: dict[str, str]
    # These addresses have led to another one, which is "" if the text does not disclose it.
    aliases: dict[str, str]
    beginning: str  # This is the beginning of the whole text, without the repeated fields.


def find_action(subject: str, explanation: str) -> str:
    """Return "failed" or "delayed" as in RFC 3464, or "" if the text reports neither clearly."""
    body = _normalize(_REPEATED_FIELD.sub("", explanation))
    # The subject can include that of the returned message, which follows a colon.
    title = "".join(_normalize(subject).partition(":")[:2])
    text = f"{title}\n{body}"
    if _DELAY.search(text):
        return "delayed"
    if _FAILURE.search(text) and not _SUCCESS.search(text):
        return "failed"
    return ""


def is_rejection(explanation: str) -> bool:
    """Return whether a disposition notification comes from Sieve's reject (RFC 5429)."""
    return "was automatically rejected" in _normalize(_REPEATED_FIELD.sub("", explanation))


def quotes_bounce(explanation: str) -> bool:
    """Return whether a text includes the header of a bounce, as a person's message would."""
    return _QUOTED_BOUNCE.search(explanation) is not None


def find_recipients(explanation: str) -> ListedRecipients:
    """Return the recipients that a text lists, each with the text that concerns it."""
    text = "\n" + _REPEATED_FIELD.sub("", explanation)
    listed: dict[str, int] = {}
    mentioned: dict[str, int] = {}
    aliases: dict[str, str] = {}
    for address, start, before in _locate_addresses(text):
        if _ALIAS.search(before):
            target = next(reversed(listed), "")
            if target != address:
                aliases[address] = target
            mentioned.setdefault(address, start)
        elif _OTHER_ROLE.search(before):
            continue
        elif _LIST_MARKER.search(before):
            listed.setdefault(address, start)
        elif _RECIPIENT_ROLE.search(before) and not _ADVICE.search(before):
            mentioned.setdefault(address, start)
    # If the text has a list, an address within a sentence is part of a diagnostic or of advice.
    starts = listed or mentioned
    ends = [*starts.values(), len(text)][1:]
    diagnostics = {
        address: _shorten(text[start:end].removeprefix(address).lstrip('>":. \n'))
        for (address, start), end in zip(starts.items(), ends, strict=True)
    }
    return ListedRecipients(diagnostics, aliases, _shorten(text))


def list_blamed_addresses(diagnostic: str) -> list[str]:
    """Return the addresses in a diagnostic, except those at which it offers help."""
    return [
        address
        for address, _, before in _locate_addresses(diagnostic)
        if not _ADVICE.search(before)
    ]


def _locate_addresses(text: str) -> Iterator[tuple[str, int, str]]:
    """Yield each address, its offset and the text before it. Both texts are in lower case."""
    for match in islice(_ADDRESS.finditer(text), _ADDRESSES_MAX):
        address = match["address"].rstrip("-").lower()
        before = text[max(match.start() - _CONTEXT_CHARS, 0) : match.start()].lower()
        yield address, match.start("address"), before


def _shorten(text: str) -> str:
    """Return the beginning of a text as one line, without a disclaimer below a rule."""
    beginning = text[:_DIAGNOSTIC_MAX_CHARS].partition("_" * 20)[0]
    return " ".join(beginning.split())


def _normalize(text: str) -> str:
    return " ".join(text.lower().replace("\u2019", "'").split())

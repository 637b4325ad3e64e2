"""Reads the explanation of a bounce that has no machine-readable fields.

There are no rules for single products. The text has to say that delivery has failed or is delayed,
and the addresses that it lists are only candidates, which the caller compares with the recipients
of the returned message. In doubt, a text reports a delay or nothing, because a service may stop
writing to an address that has failed.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

_ADDRESSES_MAX: Final = 2_000
_DIAGNOSTIC_MAX_CHARS: Final = 1_000
_CONTEXT_CHARS: Final = 40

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
    r"|(?<![\w.-])5[05][0-9][ -]#?5\.[0-7]\.[0-9]"
)
_SUCCESS: Final = re.compile(
    r"(?<!not )(?<!not be )(?<!not been )(?:successfully (?:delivered|relayed)|delivered success)"
    r"|\bsuccessful delivery|\((?:success|relay)\)|(?:has been|was) (?:delivered|relayed)"
)
# Some servers repeat fields of the message, which also name the recipients who have received it.
_REPEATED_FIELD: Final = re.compile(
    r"^[ \t]*+(?:to|b?cc|from|sender|subject|reply-to|references|in-reply-to|delivered-to"
    r"|(?:x|list|resent)-[\w-]++):(?:.*+(?:(?<=[,;])\n|\n(?=[ \t].*[,;]$)))*+.*+",
    re.IGNORECASE | re.MULTILINE,
)
_ADDRESS: Final = re.compile(r"(?<![\w.+=%'&#$~-])\w[\w.+=%'&#$~-]{0,63}+@[\w.-]{1,255}+")
_LIST_MARKER: Final = re.compile(r"\n[ \t]*+(?:[*-]|>>>|[45][0-9]{2})?[ \t]*+[<\"]?\Z")
_OTHER_ROLE: Final = re.compile(
    r"(?:(?<!generated )(?<!expanded )from|sender|contact|(?:write|reply) to|mailto)"
    r"[\s:=<(\[\"']*+\Z"
)
_RECIPIENT_ROLE: Final = re.compile(
    r"\b(?:to|for|recipients?|address(?:es)?|user|mailbox|errors?|failed)[\s:=<(\[\"']++\Z"
)
_ALIAS: Final = re.compile(r"(?:generated|expanded) (?:by|from) <?\Z")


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


def find_diagnostics(explanation: str) -> dict[str, str]:
    """Return the text that concerns each listed recipient, by address in lower case."""
    text = "\n" + _REPEATED_FIELD.sub("", explanation)
    listed: dict[str, int] = {}
    mentioned: dict[str, int] = {}
    aliases: dict[str, str] = {}
    for match in islice(_ADDRESS.finditer(text), _ADDRESSES_MAX):
        address = match[0].rstrip(".-").lower()
        before = text[max(match.start() - _CONTEXT_CHARS, 0) : match.start()].lower()
        if _OTHER_ROLE.search(before):
            continue
        if _LIST_MARKER.search(before):
            listed.setdefault(address, match.start())
        elif listed and _ALIAS.search(before):
            aliases[address] = next(reversed(listed))
        elif _RECIPIENT_ROLE.search(before):
            mentioned.setdefault(address, match.start())
    # If the text has a list, an address within a sentence is part of a diagnostic or of advice.
    starts = listed or mentioned
    ends = [*starts.values(), len(text)][1:]
    diagnostics = {
        address: shorten(text[start:end].removeprefix(address).lstrip('>":. \n'))
        for (address, start), end in zip(starts.items(), ends, strict=True)
    }
    return {alias: diagnostics[target] for alias, target in aliases.items()} | diagnostics


def shorten(text: str) -> str:
    """Return the beginning of a text as one line."""
    return " ".join(text[:_DIAGNOSTIC_MAX_CHARS].split())


def _normalize(text: str) -> str:
    return " ".join(text.lower().replace("\u2019", "'").split())

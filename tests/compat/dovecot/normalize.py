"""Reduces a response to its meaning, without the choices that the RFCs leave to a server.

Order, quoting, human-readable text, the grouping of FETCH items and sequence sets, and the values
of UIDVALIDITY and MODSEQ are such choices. So is the session that sees a message as recent.
"""

from __future__ import annotations

from typing import Any

from tests.compat.dovecot.protocol import Response

Facts = dict[tuple[Any, ...], Any]
"""The content of a response, keyed by tuples such as ("FETCH", 3, "FLAGS") or ("LIST", "INBOX")."""

_OPAQUE_ITEMS = ("UIDVALIDITY", "HIGHESTMODSEQ", "MODSEQ")
# Clients act on these codes. All others only explain a failure (RFC 5530).
_REQUIRED_CODES = (
    "TRYCREATE",
    "HASCHILDREN",
    "READ-WRITE",
    "READ-ONLY",
    "CLOSED",
    "UIDNEXT",
    "UNSEEN",
)


def expand(sequence_set: str) -> list[int]:
    """Return the numbers of a sequence set in their order."""
    numbers: list[int] = []
    for part in sequence_set.split(","):
        ends = [int(each) for each in part.split(":")]
        numbers += range(min(ends), max(ends) + 1)
    return numbers


class Normalizer:
    """Converts the responses of one IMAP session into comparable facts.

    It tracks the message count, because EXPUNGE and EXISTS have a meaning only in sequence.
    """

    def __init__(self) -> None:
        self.exists = 0

    def extract_facts(self, response: Response) -> Facts:
        """Return the content of an IMAP response as a mapping that can be compared between
        servers.
        """
        collected: Facts = {("status",): response.status}
        for code in (*response.untagged_codes, response.code):
            if code and (response.status == "OK" or code[0] in ("TRYCREATE", "HASCHILDREN")):
                collected |= _code_facts(code)
        # Messages that arrive during the command get numbers after the existing ones.
        survivors = list(range(1, self.exists + 1000))
        for data in response.data:
            match data:
                case [count, "EXISTS"]:
                    self.exists = int(count)
                case [number, "EXPUNGE"]:
                    collected["EXPUNGE", survivors.pop(int(number) - 1)] = True
                    self.exists -= 1
                case ["VANISHED", uids]:
                    collected |= {("VANISHED", uid): True for uid in expand(uids)}
                    self.exists -= len(expand(uids))
                case [number, "FETCH", items]:
                    collected |= _fetch_facts(survivors[int(number) - 1], items)
                case _:
                    collected |= _data_facts(data)
        return collected | {("EXISTS",): self.exists}


class RightsNormalizer(Normalizer):
    """A Normalizer for shared mailboxes, which also reports the flags that a user may change.

    It omits the names that are only levels of the hierarchy, since LIST * may or may not list them.
    """

    def extract_facts(self, response: Response) -> Facts:
        facts = {
            key: value
            for key, value in super().extract_facts(response).items()
            if key[0] != "LIST" or {"\\Noselect", "\\NonExistent"}.isdisjoint(value)
        }
        for code in response.untagged_codes:
            if code[:1] == ["PERMANENTFLAGS"]:
                facts["PERMANENTFLAGS",] = sorted(each for each in code[1] if each[0] == "\\")
        return facts


def _normalize_rights(rights: str) -> str:
    """Sort rights, without the obsolete and the site-defined ones (RFC 4314 section 2.1)."""
    return "".join(sorted(set(rights) - set("cd0123456789")))


def _pairs(items: list[Any]) -> list[tuple[str, Any]]:
    pairs = zip(items[::2], items[1::2], strict=True)
    return [(name.upper(), True if name in _OPAQUE_ITEMS else value) for name, value in pairs]


def _code_facts(code: list[Any]) -> Facts:
    if code[0] in ("APPENDUID", "COPYUID"):
        return {(code[0],): sorted(zip(*map(expand, code[2:]), strict=True))}
    return {(code[0],): code[1:]} if code[0] in _REQUIRED_CODES else {}


def _normalize_mailbox_name(name: str) -> str:
    return "INBOX" + name[5:] if name.upper().partition("/")[0] == "INBOX" else name


def _data_facts(data: list[Any]) -> Facts:
    match data:
        case ["LIST" | "LSUB" as verb, attributes, _, name, *extended]:
            kept = set(attributes) - {"\\Marked", "\\UnMarked"}
            return {
                (verb, _normalize_mailbox_name(name)): sorted(kept) + ["CHILDINFO"] * bool(extended)
            }
        case ["STATUS", name, items]:
            return {
                ("STATUS", _normalize_mailbox_name(name), item): value
                for item, value in _pairs(items)
            }
        case ["ESEARCH", _, *items]:
            by_uid = items[:1] == ["UID"]
            return {("ESEARCH",): by_uid} | {
                ("ESEARCH", item): expand(value) for item, value in _pairs(items[by_uid:])
            }
        case ["ACL" | "MYRIGHTS" | "LISTRIGHTS", *_]:
            return _rights_facts(data)
        case ["SEARCH", *numbers]:
            return {("SEARCH",): sorted(map(int, numbers))}
        case ["FLAGS", _] | [_, "RECENT"]:
            return {}  # A server may or may not list keywords that are no longer in use.
    return {(data[0],): data[1:]}


def _rights_facts(data: list[Any]) -> Facts:
    match data:
        case ["ACL", name, *entries]:
            pairs = zip(entries[::2], map(_normalize_rights, entries[1::2]), strict=True)
            return {("ACL", name, identifier): rights for identifier, rights in pairs if rights}
        case ["MYRIGHTS", name, rights]:
            return {("MYRIGHTS", name): _normalize_rights(rights)}
        case ["LISTRIGHTS", name, identifier, required, *optional]:
            groups = sorted(filter(None, map(_normalize_rights, optional)))
            return {("LISTRIGHTS", name, identifier): [_normalize_rights(required), *groups]}
    raise ValueError(f"invalid response {data}")


def _fetch_facts(number: int, items: list[Any]) -> Facts:
    facts: Facts = {}
    for item, value in _pairs(items):
        if item == "FLAGS":
            facts["FETCH", number, item] = sorted(set(value) - {"\\Recent"})
        elif item in ("BODY", "BODYSTRUCTURE"):
            facts["FETCH", number, item] = _lowercase(value)
        else:
            facts["FETCH", number, item] = value
    return facts


def _lowercase(value: Any) -> Any:
    """Fold the case of a body structure, since media types and parameter names ignore it."""
    if isinstance(value, list):
        return [_lowercase(each) for each in value]
    return value and value.lower()

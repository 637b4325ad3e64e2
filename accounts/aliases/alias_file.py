"""Parses the source files of Postfix's alias tables: aliases(5) and virtual(5)."""

from __future__ import annotations

import codecs
import enum
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from mailraft.common.file_status import exists, is_file
from mailraft.wire.addresses import MailAddress, ascii_domain, is_valid_domain

INCLUDE_DEPTH_MAX: Final = 10
INCLUDE_FILES_MAX: Final = 1_000
INCLUDE_MAX_BYTES: Final = 1 << 20

_QUOTED = r'"(?:[^"\\]|\\.)*"'
_ALIASES_LINE = re.compile(rf'((?:{_QUOTED}|\\.|[^ \t:"\\])+)[ \t]*:[ \t]*(.*)')
_VIRTUAL_LINE = re.compile(rf'((?:{_QUOTED}|\\.|[^ \t"\\])+)[ \t]+(.*)')
_TOKEN = re.compile(
    rf"(?P<space>[ \t]+)|(?P<separator>[,;])|(?P<open>\()|(?P<include>(?i::include:)[ \t]*)"
    rf'|<(?P<bracketed>(?:{_QUOTED}|[^<>"])*)>'
    rf'|(?P<word>(?:{_QUOTED}|\\.|\[[^\]]*\]|[^ \t,;:()<>"\\])+)'
)
# Postfix would take the first word of `Sales <sales@example.org> anna` for the name of the alias.
_DISPLAY_NAME_FIRST = re.compile(r"[^@<>,]+<[^<>]+>[ \t]+[^ \t,;(<]")
_INCLUDE: Final = ":include:"
# Postfix ignores the value of a line that declares a domain. These values are customary.
_DOMAIN_VALUES: Final = frozenset({"anything", "domain", "ok", "virtual"})


class AliasFormat(enum.StrEnum):
    """The syntax of an alias file, named after its manual page."""

    ALIASES = "aliases"
    VIRTUAL = "virtual"


@dataclass(slots=True)
class AliasLine:
    """One logical line of an alias file that is neither blank nor a comment."""

    line: int
    name: str = ""
    targets: list[str] = field(default_factory=list)
    # The files whose addresses were copied into `targets`.
    included: list[Path] = field(default_factory=list)
    # Whether the line declares the virtual alias domain `name` instead of an alias.
    is_domain: bool = False
    # Why the line cannot be imported.
    error: str = ""
    # Whether the name is in quotation marks.
    is_quoted: bool = False


def parse(content: bytes, syntax: AliasFormat | None = None) -> list[AliasLine]:
    """Return the entries of a file in order, including invalid and duplicate ones.

    Without `syntax`, the form that most lines have decides. The files that `:include:` names are
    read.
    """
    lines = list(_join_lines(content))
    syntax = syntax or _detect_format([text for _, text in lines])
    entries, values = [], []
    for number, text in lines:
        entry, value = AliasLine(number, is_quoted=text.startswith('"')), ""
        try:
            entry.name, value = _split_line(text, syntax)
            entry.targets = _parse_targets(value, entry, syntax)
        except ValueError as error:
            entry.error = str(error)
        entries.append(entry)
        values.append(value)
    if syntax is AliasFormat.VIRTUAL:
        _mark_domains(entries, values)
    return entries


def _join_lines(content: bytes) -> Iterator[tuple[int, str]]:
    """Yield each logical line with the number of its first physical line."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = content.decode("utf-16", "replace")
    else:  # Postfix reads bytes, so comments may be in any encoding.
        text = content.decode("utf-8-sig", "surrogateescape")
    start, parts = 0, list[str]()
    for number, raw in enumerate(re.split(r"\r\n|[\r\n]", text), 1):
        line = raw.removeprefix("\ufeff")  # Each of several concatenated files can have a BOM.
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        if parts and line[0] not in " \t":
            yield start, "".join(parts).rstrip(" \t")
            parts = []
        if not parts:
            start = number
        parts.append(line)
    if parts:
        yield start, "".join(parts).rstrip(" \t")


def _detect_format(lines: list[str]) -> AliasFormat:
    with_colon = sum(bool(_ALIASES_LINE.fullmatch(each)) for each in lines)
    return AliasFormat.ALIASES if 2 * with_colon > len(lines) else AliasFormat.VIRTUAL


def _split_line(text: str, syntax: AliasFormat) -> tuple[str, str]:
    if text[0] in " \t":
        raise ValueError("the line begins with white space, but there is no line to continue")
    if re.search("[\udc80-\udcff\ufffd]", text):
        raise ValueError("the line is not valid UTF-8")
    if hidden := next((each for each in text if not each.isprintable() and each != "\t"), ""):
        raise ValueError(f"the line contains the invisible character U+{ord(hidden):04X}")
    if syntax is AliasFormat.ALIASES:
        if not (match := _ALIASES_LINE.fullmatch(text)):
            raise ValueError("the line does not have the form NAME: TARGET, ...")
    elif re.match(r"!?/|if\s+!?/|endif$", text):
        raise ValueError("regexp and pcre tables are not supported")
    elif not (match := _VIRTUAL_LINE.fullmatch(text)):
        raise ValueError("the line does not have the form ADDRESS TARGET, ...")
    elif match[1].endswith(":") or match[2].startswith(": "):
        raise ValueError("the line has a colon as in aliases(5), but the file is in virtual(5)")
    elif _DISPLAY_NAME_FIRST.match(text):
        raise ValueError(
            "the line must begin with an address without a display name, and a comma must follow "
            "a target in angle brackets"
        )
    return _to_stored_form(match[1]), match[2]


def _parse_targets(
    value: str, entry: AliasLine, syntax: AliasFormat, parents: tuple[Path, ...] = ()
) -> list[str]:
    targets = []
    for word in _split_addresses(value):
        text = _unquote(word)
        if text.startswith("|"):
            raise ValueError("delivery to a command is not supported; keep this alias in Postfix")
        if text.startswith("/"):
            raise ValueError("delivery to a file is not supported; keep this alias in Postfix")
        if word.startswith("#"):
            raise ValueError("Postfix reads # after a target as an address; move the comment")
        if not text.lower().startswith(_INCLUDE):
            targets.append(_to_stored_form(word))
        elif syntax is AliasFormat.VIRTUAL:
            raise ValueError(":include: is valid only in aliases(5)")
        else:
            targets += _include(Path(text[len(_INCLUDE) :].strip()), entry, parents)
    if not targets and not parents:
        raise ValueError("the alias has no target")
    return list(dict.fromkeys(targets))


def _include(path: Path, entry: AliasLine, parents: tuple[Path, ...]) -> list[str]:
    if not path.is_absolute():
        raise ValueError(f"the path of :include:{path} is not absolute")
    if path in entry.included:  # Postfix also reads each file only once.
        return []
    if len(parents) >= INCLUDE_DEPTH_MAX or len(entry.included) >= INCLUDE_FILES_MAX:
        raise ValueError(f"too many files are included at :include:{path}")
    entry.included.append(path)
    try:
        if exists(path) and not is_file(path):
            raise ValueError(f":include:{path} is not a regular file")
        with path.open("rb") as file:
            content = file.read(INCLUDE_MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"cannot read :include:{path}: {error.strerror}") from None
    if len(content) > INCLUDE_MAX_BYTES:
        raise ValueError(f":include:{path} is larger than {INCLUDE_MAX_BYTES} bytes")
    targets = []
    for number, text in _join_lines(content):
        try:
            targets += _parse_targets(text, entry, AliasFormat.ALIASES, (*parents, path))
        except ValueError as error:
            raise ValueError(f"{path}, line {number}: {error}") from None
    return targets


def _split_addresses(value: str) -> list[str]:
    """Split a list at commas and white space as Postfix does, and drop display names and comments.

    The addresses keep their quoting.
    """
    addresses, words, position, prefix = list[str](), list[str](), 0, ""
    while position < len(value):
        if not (token := _TOKEN.match(value, position)):
            raise ValueError(f"the targets have an unexpected or unmatched {value[position]}")
        position = token.end()
        match token.lastgroup:
            case "open":
                position = _skip_comment(value, position)
            case "include":
                prefix = _INCLUDE
            case "word":
                words.append(prefix + token[0])
                prefix = ""
            case "bracketed":
                # The words before the bracket are a display name, unless they are addresses.
                addresses += [each for each in words if "@" in each and not each.endswith('"')]
                addresses.append(token["bracketed"].strip())
                words = []
            case "separator":
                addresses += words
                words = []
            case _:  # White space only ends a word.
                pass
    if prefix:
        raise ValueError(":include: is not followed by a path")
    return addresses + words


def _skip_comment(value: str, position: int) -> int:
    """Return the position after the comment whose opening parenthesis has just been read."""
    depth = 1
    for match in re.compile(r"\\.|[()]").finditer(value, position):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if not depth:
            return match.end()
    raise ValueError("the targets have an unexpected or unmatched (")


def _unquote(word: str) -> str:
    return re.sub(r'\\(.)|"', lambda match: match[1] or "", word)


def _to_stored_form(word: str) -> str:
    """Return an address without quoting, unless it needs the quoting to be parsed correctly."""
    text = _unquote(word)
    return word if text.count("@") > 1 or text.startswith('"') else text


def _mark_domains(entries: list[AliasLine], values: list[str]) -> None:
    """Mark the lines that declare a domain. They have the same form as an alias `john.doe`."""
    domains = {ascii_domain(MailAddress.parse(each.name).domain) for each in entries}
    for entry, value in zip(entries, values, strict=True):
        name = entry.name
        looks_like_domain = "." in name and is_valid_domain(name)
        if looks_like_domain and (ascii_domain(name) in domains or value.lower() in _DOMAIN_VALUES):
            entry.is_domain, entry.targets, entry.error = True, [], ""

"""What a list of messages shows of a body: the start of its text, and whether files are attached.

Reads no more than it needs: of a text its beginning, of the parts behind only their headers.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from mailraft.mime import charsets, html_text, transfer
from mailraft.mime.fields import boundary_of, read_header, split_value
from mailraft.mime.multipart import split_multipart

PREVIEW_MAX_CHARS: Final = 256  # RFC 8621 section 4.1.4
PARTS_MAX: Final = 100  # looked at
DELIMITERS_MAX: Final = 1_000  # of one multipart, true and false ones
LEVELS_MAX: Final = 16

FIELDS: Final = ("content-type", "content-transfer-encoding", "content-disposition", "content-id")
_Fields = dict[str, list[str]]

# Of the text, still encoded: more is read where quotes, or styles and scripts, come first.
_TEXT_BYTES: Final = (2 * 1024, 16 * 1024)
_HTML_BYTES: Final = (8 * 1024, 64 * 1024)
_TOKENS_MAX: Final = 5_000  # of HTML: about 2 ms
_ENOUGH_CHARS: Final = PREVIEW_MAX_CHARS * 3 // 2  # before blanks are taken out
_ENOUGH_BEFORE_QUOTE_CHARS: Final = 20  # of what stands before the first quote

# What has a preview: a multipart too whose boundary never comes.
_READ: Final = frozenset(
    (
        "text/plain",
        "text/html",
        "text/enriched",
        "multipart/mixed",
        "multipart/alternative",
        "multipart/related",
    )
)

# Signatures, what is encrypted, and the key to it.
_NO_FILES: Final = frozenset(
    f"application/{kind}"
    for bare in ("pgp-signature", "pgp-encrypted", "pkcs7-signature", "pkcs7-mime")
    for kind in (bare, f"x-{bare}")
)
_NO_FILES_WITHIN: Final = frozenset(("encrypted", "report"))
# The header of a part that is text and has no name: most parts behind the first.
_BARE_TEXT = re.compile(
    rb"(?:content-type:\s*text/(?:plain|(html))(?:;\s*(?:charset|format)=[^\s;]+)*[ \t;]*\r?\n"
    rb"|content-transfer-encoding:[^\n]*\n)+\r?\n",
    re.IGNORECASE,
)
_NAME = re.compile(r";\s*(?:file)?name[\d*]*\s*=", re.IGNORECASE)
_CHARSET = re.compile(r"\bcharset\s*=\s*\"?([^\s;\"]+)", re.IGNORECASE)
_DIGIT = re.compile(r"\d")

_TO_TAG_END = r'[^<>"]*(?:"[^"<]*"[^<>"]*)*[^<>]*>?'  # a > in a value ends no tag
# A step through HTML: what nobody reads, a quote, a tag that parts no words, another, or text.
_TOKEN = re.compile(
    r"<(?:(!--|(?:style|script|title|xml)(?=[\s>])(?!\s?/))|(/?blockquote\b)[^<>]*>?"
    r"|(/?(?:a|abbr|b|bd[io]|big|cite|code|del|em|font|i|ins|kbd|mark|nobr|q|s|samp|small|span|strike"
    rf"|strong|su[bp]|tt|u|var|wbr|o:p)\b){_TO_TAG_END}|[/!?a-z]{_TO_TAG_END}\s*)|([^<]+|<)",
    re.IGNORECASE,
)
_UNREAD, _QUOTE, _INLINE, _TEXT = 1, 2, 3, 4  # its groups
_END_OF_UNREAD: Final = {
    "!--": re.compile("-->"),
    **{
        name: re.compile(f"</{name}[^<>]*>?", re.IGNORECASE)
        for name in ("style", "script", "title", "xml")
    },
}
# Soft hyphens and blanks of no width: newsletters fill their first lines with them.
_UNSEEN: Final = dict.fromkeys((0xAD, 0x34F, 0x200B, 0x200C, 0x200D, 0x2060, 0xFEFF))


class Part(NamedTuple):
    """One that is no multipart."""

    kind: str  # its type: text/plain
    rest: str  # and the parameters of that
    fields: _Fields
    within: str  # what kind of multipart it is in; empty: it is the whole message
    start: int  # of its body
    end: int


class Seen(NamedTuple):
    preview: str
    has_attachment: bool
    charset: str  # the first that the mail names


def look(raw: bytes, fields: _Fields, body: int) -> Seen:
    """fields: FIELDS of the message's header. body: where it ends."""
    found = _Look(raw)
    found.part(fields, body, len(raw), "", 0)
    return Seen(found.preview, found.attached, found.charset)


class _Look:
    """Through the parts in their order, for as long as there is something to find."""

    __slots__ = ("attached", "charset", "is_html", "preview", "raw", "seen_text")

    def __init__(self, raw: bytes) -> None:
        self.raw, self.preview, self.charset = raw, "", ""
        self.attached = self.seen_text = self.is_html = False

    def part(self, fields: _Fields, start: int, end: int, within: str, level: int) -> None:
        kind, rest = "text/plain", ""
        if "content-type" in fields:
            kind, rest = split_value(fields["content-type"][0])
        if kind.startswith("multipart/") and level < LEVELS_MAX:
            if self._parts(kind[10:], boundary_of(rest), start, end, level):
                return
        elif "/" not in kind:
            kind = "text/plain"
        part = Part(kind, rest, fields, within, start, end)
        if _is_attachment(part, first=not self.seen_text, is_html=self.is_html):
            self.attached = True
            if kind != "multipart/mixed":
                return
        if kind in _READ:
            self.seen_text = True
            self.is_html |= kind == "text/html"
            charset = _charset_of(rest)
            self.charset = self.charset or charset
            self.preview = self.preview or _preview(self.raw, part, charset)

    def _parts(self, within: str, boundary: bytes, start: int, end: int, level: int) -> bool:
        """Of a multipart: whether it has any."""
        found = False
        for first, last in split_multipart(self.raw, boundary, start, end, DELIMITERS_MAX):
            found = True
            if self.preview and (bare := _BARE_TEXT.match(self.raw, first, last)) is not None:
                self.is_html |= bare[1] is not None
                continue
            header, body = read_header(self.raw, first, last, FIELDS)
            if within == "digest":
                header.fields.setdefault("content-type", ["message/rfc822"])
            self.part(header.fields, body, last, within, level + 1)
            if self.preview and (self.attached or within in _NO_FILES_WITHIN):
                break
        return found


def _is_attachment(part: Part, *, first: bool, is_html: bool) -> bool:
    """As people mean it: a file that came with the mail. Not what the text shows within it, nor a
    signature, nor the footer of a mailing list.

    first: no text came before. is_html: some did that can show pictures.
    """
    kind, main = part.kind, part.kind.partition("/")[0]
    disposition = named = ""
    if "content-disposition" in part.fields:
        disposition, named = split_value(part.fields["content-disposition"][0])
    attached = disposition == "attachment"
    has_id = "content-id" in part.fields
    if kind in _NO_FILES or part.within in _NO_FILES_WITHIN:
        return False
    if part.within == "related" and main in ("image", "text", "font"):
        return attached and not has_id
    match main:
        case "multipart":  # its parts are not there: it is taken at its word
            return kind == "multipart/mixed"
        case "text" if kind in ("text/plain", "text/html"):
            if first or part.within == "alternative":
                return attached
            return attached or _NAME.search(part.rest + named) is not None
        case "text" | "message":
            is_file = not part.within and _NAME.search(part.rest + named) is not None
            return attached or is_file or part.within not in ("", "alternative", "digest")
        case "image" if disposition == "inline" and has_id:
            return not is_html
        case _:
            return True


# ---- the start of the text


def _preview(raw: bytes, part: Part, charset: str) -> str:
    is_html = part.kind in ("text/html", "text/enriched")
    text = found = ""
    for size in _HTML_BYTES if is_html else _TEXT_BYTES:
        content = raw[part.start : min(part.end, part.start + size)]
        if "content-transfer-encoding" in part.fields:
            encoding = split_value(part.fields["content-transfer-encoding"][0])[0]
            content = transfer.decoded(content, encoding)
        text = charsets.guessed(content, charset or (charsets.of_html(content) if is_html else ""))
        if is_html:
            text = _of_html(text)
        found, enough = _without_quotes(text)
        if enough or part.start + size >= part.end:
            break
    return _shortened(found or text.replace(">", " "))  # it may be nothing but a quote


def _charset_of(rest: str) -> str:
    match = _CHARSET.search(rest) if rest else None
    return match[1] if match is not None else ""


def _shortened(text: str) -> str:
    if not text.isascii():
        text = text.translate(_UNSEEN)
    return " ".join(text.replace("\0", "").split())[:PREVIEW_MAX_CHARS]


def _without_quotes(text: str) -> tuple[str, bool]:
    """Nor with what announces them, nor with what is below a line like ---- Original ----. Whether
    no more needs to be read.
    """
    kept: list[str] = []
    size = 0
    in_quote = enough = False
    for line in text.split("\n") if "\n" in text else text.split("\r"):
        if line.startswith(">"):
            if not in_quote:
                _drop_announcement(kept)
                if kept and size > _ENOUGH_BEFORE_QUOTE_CHARS:
                    enough = True
                    break
            in_quote = True
        elif line.startswith(("-----", "_____")):
            if size:
                enough = True
                break
        elif line := line.strip():
            in_quote = False
            kept.append(line)
            size += len(line)
            if size > _ENOUGH_CHARS:
                enough = True
                break
    return " ".join(kept), enough


def _drop_announcement(kept: list[str]) -> None:
    """On 2 March 2010 Ann <ann@example.org> wrote: - in one line or two, in any language."""
    if kept and kept[-1].endswith(":"):
        if _DIGIT.search(kept[-1]):
            kept.pop()
        elif len(kept) > 1 and _DIGIT.search(kept[-2]):
            del kept[-2:]


def _of_html(markup: str) -> str:
    """Its lines as they are read, without styles, scripts and comments. Those of a quote begin as
    in plain text.
    """
    parts: list[str] = []
    size = depth = 0  # depth: of quotes
    line_end = "\n"
    at = max(markup.find("<body"), markup.find("<BODY"), 0)
    for _ in range(_TOKENS_MAX):
        match = _TOKEN.match(markup, at)
        if match is None or size > _ENOUGH_CHARS:
            break
        at, kind = match.end(), match.lastindex
        if kind is None:
            parts.append(line_end)
        elif kind == _TEXT:
            parts.append(match[0].replace("\n", " "))
            size += 0 if depth else len(match[0].strip())
        elif kind == _QUOTE:
            depth = max(0, depth + (-1 if match[_QUOTE].startswith("/") else 1))
            line_end = "\n>" if depth else "\n"
            parts.append(line_end)
        elif kind == _UNREAD:
            end = _END_OF_UNREAD[match[_UNREAD].lower()].search(markup, at)
            at = len(markup) if end is None else end.end()
    return html_text.unescaped("".join(parts))

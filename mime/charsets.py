"""Maps the charset names used in mail to Python codecs, and decodes text.

Names are looked up in a fixed table, because Python looks up a codec by importing a module of that
name and caches every name that it fails to find. Where senders confuse a charset with its superset,
the superset is used, as in the WHATWG Encoding Standard. All labels of that standard are
recognized.
"""

from __future__ import annotations

import codecs
import functools
import itertools
import re
from contextlib import suppress
from typing import Final

# Each Python codec maps to its charset names, in lower case and without punctuation.
_NAMES: Final = {
    "utf-8": "utf8 usascii ascii us 646 iso646us isoir6 ansix341968 ansix341986 unicode11utf8"
    " unicode20utf8 utf8mb4 unknown8bit",
    "cp1252": "iso88591 88591 latin1 l1 isoir100 isolatin1 iso88591windows31latin1 userdefined ansi"
    " western",
    "iso8859-2": "iso88592 latin2 l2 isoir101 isolatin2",
    "iso8859-3": "iso88593 latin3 l3 isoir109 isolatin3",
    "iso8859-4": "iso88594 latin4 l4 isoir110 isolatin4",
    "iso8859-5": "iso88595 cyrillic isoir144 isolatincyrillic",
    "iso8859-6": "iso88596 iso88596e iso88596i arabic asmo708 ecma114 isoir127 isolatinarabic",
    "iso8859-7": "iso88597 greek greek8 ecma118 elot928 isoir126 isolatingreek suneugreek",
    "iso8859-8": "iso88598 iso88598e iso88598i hebrew isoir138 isolatinhebrew logical visual",
    "cp1254": "iso88599 latin5 l5 isoir148 isolatin5 turkish",
    "iso8859-10": "iso885910 latin6 l6 isoir157 isolatin6",
    "cp874": "iso885911 tis620 dos874 thai",
    "iso8859-13": "iso885913 latin7 l7",
    "iso8859-14": "iso885914 latin8 l8",
    "iso8859-15": "iso885915 latin9 latin0 l9 isolatin9",
    "iso8859-16": "iso885916 latin10 l10",
    "koi8-r": "koi8r koi koi8",
    "koi8-u": "koi8u koi8ru",
    "koi8-t": "koi8t",
    "mac-roman": "macintosh mac macroman",
    "mac-cyrillic": "maccyrillic macukrainian",
    "mac-latin2": "macce maccentraleurope maccentraleurroman maclatin2",
    "mac-greek": "macgreek",
    "mac-turkish": "macturkish",
    "mac-iceland": "macicelandic",
    "gb18030": "gb18030 gbk gb2312 gb231280 chinese euccn isoir58 iso58gb231280",
    "hz": "hzgb2312 hz",
    "big5hkscs": "big5 big5hkscs cnbig5 xbig5 big5eten",
    "cp932": "shiftjis sjis mskanji ms932 windows31j",
    "euc_jp": "eucjp ujis eucpkdfmtjapanese",
    "iso2022_jp_ext": "iso2022jp iso2022jp1 iso2022jpms jis",
    "iso2022_jp_2": "iso2022jp2",
    "iso2022_jp_3": "iso2022jp3",
    "iso2022_jp_2004": "iso2022jp2004",
    "cp949": "euckr ksc56011987 ksc56011989 ksc5601 korean isoir149 uhc",
    "iso2022_kr": "iso2022kr",
    "johab": "johab ksc56011992",
    "utf-7": "utf7 unicode11utf7",
    "utf-16": "utf16 unicode ucs2 iso10646ucs2 unicodefeff",
    "utf-16-be": "utf16be unicodefffe",
    "utf-16-le": "utf16le",
    "utf-32": "utf32 ucs4 iso10646ucs4",
    "utf-32-be": "utf32be",
    "utf-32-le": "utf32le",
}
_CODECS: Final = {name: codec for codec, names in _NAMES.items() for name in names.split()}

# Windows code page numbers appear in names such as windows-1251, cp1251, ibm850 and 1251.
_CODE_PAGES: Final = {
    **{
        number: f"cp{number}"
        for number in (437, 720, 737, 775, 850, 852, 855, 857, 858, *range(860, 867), 869, 874)
    },
    **{number: f"cp{number}" for number in (932, 949, 1125, *range(1250, 1259))},
    **{28590 + part: f"iso8859-{part}" for part in (2, 3, 4, 5, 6, 7, 8, 10, 13, 14, 15, 16)},
    **dict.fromkeys((50220, 50221, 50222), "iso2022_jp_ext"),
    **dict.fromkeys((936, 54936), "gb18030"),
    367: "utf-8",
    819: "cp1252",
    950: "big5hkscs",
    1200: "utf-16-le",
    1201: "utf-16-be",
    10000: "mac-roman",
    10007: "mac-cyrillic",
    20127: "utf-8",
    20866: "koi8-r",
    21866: "koi8-u",
    28591: "cp1252",
    28599: "cp1254",
    38598: "iso8859-8",
    51932: "euc_jp",
    51949: "cp949",
    52936: "hz",
    65000: "utf-7",
    65001: "utf-8",
}
_CODE_PAGE_NAME = re.compile(r"(?:windows|win|cp|ibm|ms|dos|ansi|pc|ccsid)?0{0,2}([1-9]\d{2,4})")
_META_CHARSET = re.compile(rb"<meta[^>]{1,200}charset=[\"' ]*([\w-]{1,40})", re.IGNORECASE)
_NON_ASCII = re.compile("[\x80-\ufffc\U00010000-\U0010ffff]")
_NAME_MAX_CHARS = 60
_STEP_BYTES = 32 * 1024
_REMOVE_PUNCTUATION = str.maketrans("", "", " \t\"'-_.,;+()")


def find_codec(charset: str) -> str:
    """Return the Python codec for a MIME charset name, or an empty string if it is unknown."""
    return _look_up_codec(charset) if len(charset) <= _NAME_MAX_CHARS else ""


@functools.lru_cache(maxsize=256)
def _look_up_codec(charset: str) -> str:
    # A language may follow "*" (RFC 2231 section 5), and a year may follow ":".
    name = charset.lower().partition("*")[0].partition(":")[0].translate(_REMOVE_PUNCTUATION)
    for candidate in (name, name.removeprefix("x"), name.removeprefix("cs")):
        if candidate in _CODECS:
            return _CODECS[candidate]
        page = _CODE_PAGE_NAME.fullmatch(candidate)
        if page is not None and int(page[1]) in _CODE_PAGES:
            return _CODE_PAGES[int(page[1])]
    return ""


def decode_text(content: bytes, charset: str) -> str:
    """Decode bytes in a MIME charset, replacing undecodable bytes with U+FFFD.

    An empty charset means UTF-8. With an unknown charset, the bytes are decoded as UTF-8 if they
    are valid UTF-8, and otherwise as Windows-1252.
    """
    codec = find_codec(charset) if charset else "utf-8"
    try:
        return decode(content, codec) if codec else content.decode("utf-8")
    except UnicodeError, LookupError:
        return content.decode("cp1252", "replace")


def decode_with_guess(content: bytes, charset: str, *, in_steps: bool = False) -> str:
    """Decode bytes whose MIME charset may be missing or wrong, replacing undecodable bytes.

    If the charset is missing, unknown, ASCII or UTF-8, the bytes are decoded as UTF-8. They are
    decoded as Windows-1252 instead if none of their non-ASCII sequences is valid UTF-8.

    Replacing bytes is slow, so a thread that decodes megabytes sets `in_steps` to release the GIL.
    """
    codec = find_codec(charset) or "utf-8"
    convert = _decode_in_steps if in_steps and len(content) > _STEP_BYTES else decode
    try:
        text = convert(content, codec)
    except LookupError, ValueError:
        return content.decode("utf-8", "replace")
    if codec == "utf-8" and "\ufffd" in text and not _NON_ASCII.search(text):
        return convert(content, "cp1252")
    return text


def _decode_in_steps(content: bytes, codec: str) -> str:
    if codec in ("utf-16", "utf-32"):  # Their incremental decoders require a byte order mark.
        codec += "-be" if content.startswith("\ufeff".encode(f"{codec}-be")) else "-le"
        content = content.removeprefix("\ufeff".encode(codec))
    steps = (content[at : at + _STEP_BYTES] for at in range(0, len(content), _STEP_BYTES))
    try:
        texts = codecs.iterdecode(steps, codec, _choose_handler(codec, "replace"))
        return "".join(text.encode("utf-8", "replace").decode() for text in texts)
    except RuntimeError:  # See decode().
        return content.decode("ascii", "replace")


def find_html_charset(content: bytes) -> str:
    """Return the charset that an HTML document declares in a meta tag, or an empty string."""
    declared = _META_CHARSET.search(content, 0, 4096)
    return declared[1].decode() if declared else ""


def decode(content: bytes, codec: str, errors: str = "replace") -> str:
    """Decode bytes with a Python codec, and replace the unpaired surrogates that UTF-7 can
    yield.
    """
    try:
        text = content.decode(codec, _choose_handler(codec, errors))
    except RuntimeError:
        # The ISO-2022-JP-2 codec bypasses the error handler for some invalid escape sequences.
        return content.decode("ascii", errors)
    return text.encode("utf-8", "replace").decode() if codec == "utf-7" else text


def _choose_handler(codec: str, errors: str) -> str:
    return f"mailraft-jis-{errors}" if codec in ("iso2022_jp_ext", "euc_jp") else errors


def _decode_vendor_character(errors: str, error: UnicodeError) -> tuple[str | bytes, int]:
    """Decode a character that Windows adds to JIS X 0208, such as a circled digit."""
    assert isinstance(error, UnicodeDecodeError | UnicodeEncodeError)
    if isinstance(error, UnicodeDecodeError):
        pair = error.object[error.start : error.start + 2]
        first_byte = 0xA1 if error.encoding == "euc_jp" else 0x21
        if character := _load_vendor_characters(first_byte).get(pair):
            return character, error.start + 2
    return codecs.lookup_error(errors)(error)


@functools.cache
def _load_vendor_characters(first_byte: int) -> dict[bytes, str]:
    """Return the characters in the rows of NEC, which Python has only for Shift JIS."""
    characters = {}
    for row, cell in itertools.product((12, 88, 89, 90, 91), range(94)):
        lead, trail = divmod(row * 94 + cell, 188)
        lead += 0x81 if lead < 0x1F else 0xC1
        trail += 0x40 if trail < 0x3F else 0x41
        pair = bytes((first_byte + row, first_byte + cell))
        with suppress(UnicodeDecodeError):
            characters[pair] = bytes((lead, trail)).decode("cp932")
    return characters


codecs.register_error("mailraft-jis-strict", functools.partial(_decode_vendor_character, "strict"))
codecs.register_error(
    "mailraft-jis-replace", functools.partial(_decode_vendor_character, "replace")
)

"""Reads the flags, keywords and labels that mail software writes into the headers of an mbox.

Dovecot, mutt, Pine and procmail use Status, X-Status and X-Keywords. Thunderbird uses the
hexadecimal X-Mozilla-Status and X-Mozilla-Keys. Gmail Takeout uses X-Gmail-Labels.
"""

from __future__ import annotations

import csv
import hashlib
import re
from dataclasses import dataclass
from email.errors import HeaderParseError
from email.header import decode_header, make_header

from mailraft.client import MailboxRole
from mailraft.migrate import folders, header

LABELS_MAX_CHARS = 64 * 1024

# Mail software modifies these fields in a stored message.
_VOLATILE_FIELDS = re.compile(
    rb"^(?:content-length|lines|status|x-(?:status|keywords|uid|imap|imapbase|evolution|gmail-labels"
    rb"|mozilla-status2?|mozilla-keys))[ \t]*:.*(?:\n[ \t].*)*(?:\n|\Z)",
    re.IGNORECASE | re.MULTILINE,
)
_QUOTES = re.compile(rb"^>+(?=From )", re.MULTILINE)
_FLAG_FIELD = rb"(?=(?:X-Former-)*(?i:status|x-status|x-keywords|x-mozilla-(?:status2?|keys)):)"
_TO_MASK = re.compile(rb"^" + _FLAG_FIELD, re.MULTILINE)
_MASKED = re.compile(rb"^X-Former-" + _FLAG_FIELD, re.MULTILINE)
# Ticket systems and filters use the same field names for words, which must not be read as flags.
_STATUS = re.compile(r"[ROAFTDNUr ]*")
# Dovecot, mutt, elm and UW IMAP agree on these letters.
_LETTERS = {"R": "$seen", "A": "$answered", "F": "$flagged", "T": "$draft", "r": "$answered"}
_MOZILLA = {0x0001: "$seen", 0x0002: "$answered", 0x0004: "$flagged", 0x1000: "$forwarded"}
_MOZILLA_EXPUNGED = 0x0008
_MOZILLA_DELETED = 0x0020_0000  # In X-Mozilla-Status2.
_NOT_IN_KEYWORDS = re.compile(r"[^!-~]|[(){\]%*\"\\]")
_IMAP_BASE = re.compile(rb"\d+ +\d+")
_PINE_SUBJECT = b"DON'T DELETE THIS MESSAGE -- FOLDER INTERNAL DATA"

# These are Gmail's labels that are not folders, and its inbox, in the most common languages.
_OPENED = "opened; geöffnet; ouvert; abierto; abiertos; aberto; aperto; aperti; geopend; öppnade"
_UNREAD = (
    "unread; ungelesen; non lus; non lu; no leídos; no leído; não lidas; da leggere; ongelezen"
)
_STARRED = (
    "starred; markiert; suivis; messages suivis; destacados; com estrela; speciali; met ster; "
    "stjärnmärkt"
)
_IMPORTANT = "important; wichtig; importants; importante; importantes; importanti; belangrijk"
_ARCHIVED = "archived; archiviert; archivé; archivado; arquivado; archiviato; gearchiveerd"
_INBOX = (
    "inbox; posteingang; boîte de réception; recibidos; caixa de entrada; entrada; "
    "posta in arrivo; postvak in; inkorgen; входящие; 受信トレイ; 收件箱; 收件匣; 받은편지함"
)
_CATEGORY = ("category ", "kategorie", "catégorie", "categoría", "categoria", "categorie")


@dataclass(frozen=True, slots=True)
class MboxFlags:
    """The flags and folders that the header fields of a message in an mbox file record.

    `left_out` is the reason why the mail client hides the message, or empty if it shows it.
    `folders` holds the paths derived from Gmail labels, if there are any.
    """

    keywords: tuple[str, ...] = ()
    deleted: bool = False
    left_out: str = ""
    folders: tuple[tuple[str, ...], ...] = ()


def compute_digest(raw: bytes) -> bytes:
    """Hash a message without the header fields and "From " quoting that mail software modifies.

    The result is the same in every version of the file that contains the message.
    """
    end = header.find_header_end(raw)
    stable = _VOLATILE_FIELDS.sub(b"", raw[:end]) + raw[end:]
    if b">From " in stable:
        stable = _QUOTES.sub(b"", stable)
    return hashlib.sha256(stable).digest()[:16]


def mask_flag_fields(raw: bytes) -> bytes:
    """Prefix the flag header fields of a message with "X-Former-", so that clients ignore them."""
    end = header.find_header_end(raw)
    return _TO_MASK.sub(b"X-Former-", raw[:end]) + raw[end:]


def unmask_flag_fields(raw: bytes) -> bytes:
    end = header.find_header_end(raw)
    return _MASKED.sub(b"", raw[:end]) + raw[end:]


def read_uid_base(fields: dict[bytes, bytes]) -> tuple[int, int]:
    """Return the UIDVALIDITY and UIDNEXT that Dovecot and Pine store in an mbox's first message.

    Both are 0 if the header has neither X-IMAPbase nor X-IMAP.
    """
    base = (fields.get(b"x-imapbase") or fields.get(b"x-imap", b"")).split()
    return (parse_uid(base[0]), parse_uid(base[1]) + 1) if len(base) > 1 else (0, 0)


def parse_uid(text: str | bytes) -> int:
    """Parse a UID or UIDVALIDITY, and return 0 if it is invalid."""
    number = int(text) if text.isascii() and text.isdigit() and len(text) <= 10 else 0
    return number if number < 2**32 - 1 else 0


def read_flags(fields: dict[bytes, bytes]) -> MboxFlags:
    """Return the flags and labels recorded in header fields, which are given by lower-case name."""
    if fields.get(b"subject", b"") == _PINE_SUBJECT or _IMAP_BASE.match(fields.get(b"x-imap", b"")):
        return MboxFlags(left_out="internal folder data of a mail client")
    status_values = (_read_text_field(fields, b"status"), _read_text_field(fields, b"x-status"))
    status = "".join(filter(_STATUS.fullmatch, status_values))
    keywords = {keyword for letter, keyword in _LETTERS.items() if letter in status}
    mozilla = _read_hex_field(fields, b"x-mozilla-status")
    if mozilla & _MOZILLA_EXPUNGED:
        return MboxFlags(left_out="deleted in Thunderbird")
    keywords |= {keyword for bit, keyword in _MOZILLA.items() if mozilla & bit}
    label = _read_hex_field(fields, b"x-mozilla-status2") >> 25 & 7
    keyword_names = (
        f"{_read_text_field(fields, b'x-keywords')} {_read_text_field(fields, b'x-mozilla-keys')}"
    )
    keywords |= {to_keyword(name) for name in keyword_names.replace(",", " ").split()}
    keywords |= {f"$label{label}"} if label else set()
    paths: tuple[tuple[str, ...], ...] = ()
    if b"x-gmail-labels" in fields:
        label_keywords, paths = _parse_gmail_labels(_read_text_field(fields, b"x-gmail-labels"))
        keywords |= label_keywords
    deleted = "D" in status or bool(
        _read_hex_field(fields, b"x-mozilla-status2") & _MOZILLA_DELETED
    )
    return MboxFlags(tuple(sorted(keywords)), deleted, folders=paths)


def to_keyword(name: str) -> str:
    """Convert a tag name into an IMAP keyword, replacing the characters that IMAP does not
    allow.
    """
    # Mail clients know a valid keyword by its spelling, and may have encoded it themselves.
    if not _NOT_IN_KEYWORDS.search(name):
        return name
    return _NOT_IN_KEYWORDS.sub("_", folders.encode_name(name))


def _parse_gmail_labels(text: str) -> tuple[set[str], tuple[tuple[str, ...], ...]]:
    """Convert an X-Gmail-Labels value into keywords and mailbox paths. Slashes separate levels."""
    labels = [
        each.strip() for each in next(csv.reader([" ".join(text.split())[:LABELS_MAX_CHARS]]), [])
    ]
    lower = {each.lower() for each in labels}
    keywords = set() if lower & _split_names(_UNREAD) else {"$seen"}
    keywords |= {"$flagged"} if lower & _split_names(_STARRED) else set()
    keywords |= {"$important"} if lower & _split_names(_IMPORTANT) else set()
    non_folder_labels = _split_names(f"{_OPENED};{_UNREAD};{_STARRED};{_IMPORTANT};{_ARCHIVED}")
    paths: dict[tuple[str, ...], None] = {}
    for label in labels:
        if label.lower() in _split_names(_INBOX):
            paths[folders.INBOX,] = None
        elif (
            label.strip("/")
            and label.lower() not in non_folder_labels
            and not label.lower().startswith(_CATEGORY)
        ):
            paths[tuple(part for part in label.split("/") if part)] = None
    if any(folders.infer_role(path) is MailboxRole.DRAFTS for path in paths):
        keywords.add("$draft")
    return keywords, tuple(paths) or (("Archive",),)


def _split_names(names: str) -> set[str]:
    return {each.strip() for each in names.split(";")}


def _read_hex_field(fields: dict[bytes, bytes], name: bytes) -> int:
    try:
        return int(fields.get(name, b"0"), 16)
    except ValueError:
        return 0


def _read_text_field(fields: dict[bytes, bytes], name: bytes) -> str:
    text = fields.get(name, b"").decode("utf-8", "replace")
    try:
        return str(make_header(decode_header(text))) if "=?" in text else text
    except HeaderParseError, LookupError, UnicodeError:
        return text

"""Identifies files that an import cannot read, and decides whether they may contain mail."""

from __future__ import annotations

import re

# Mail software, including mailraft, keeps these metadata files next to the messages.
METADATA_FILE = re.compile(
    r"\..*|.*\.(?:msf|plist|import\.(?:db(?:-wal)?|jsonl))|table_of_contents|maildir(?:folder|size)"
    r"|(?:dovecot|courier).*|subscriptions|index\.jsonl|:list",
    re.IGNORECASE,
)
# A folder may also be called ".Work" or "dovecot-users", so an entry whose content is unknown is
# harmless only under one of these names.
NEVER_MAIL = re.compile(
    r".*\.(?:msf|plist|lock|svbin)|maildir(?:folder|size)|\.DS_Store|\.?dovecot\.[\w.-]+"
    r"|dovecot-(?:acl(?:-list)?|keywords|quota|uidlist|uidvalidity.*)|courierimap\w+"
)
# Dovecot creates these files for a user who has no mailbox yet.
UNUSED_MAILDIR_FILE = re.compile(
    r"dovecot(?:\.list\.index.*|\.mailbox\.log.*|-acl-list|-quota|-uidvalidity.*)"
    r"|maildirsize|subscriptions"
)

_OVER_IMAP = "import it from the server, with imaps://user@host"
# These signatures identify files that contain mail but must first be converted by another program.
_MAIL_SIGNATURES = {
    b"!BDN": "an Outlook data file: export its folders as .eml, or to an IMAP server",
    b"\xcf\xad\x12\xfe": "an Outlook Express folder: save its messages as .eml",
    b"2 M1e C": f"a Dovecot dbox file: {_OVER_IMAP}",
    b"CRYPTED\x03\x07": f"encrypted by Dovecot: {_OVER_IMAP}",
    b"Dovecot-LZ4": f"compressed by Dovecot with LZ4: {_OVER_IMAP}",
    b"*mbx*": "a Pine mbx file: convert it to an mbox with mailutil",
    b"\x01\x01\x01\x01\n": "an MMDF folder: save it as an mbox with mutt",
    b"BABYL OPTIONS": "a Babyl file: convert it to an mbox with unrmail",
    b"\x1f\x8b": "compressed with gzip: decompress it first",
    b"BZh9": "compressed with bzip2: decompress it first",
    b"\xfd7zXZ": "compressed with xz: decompress it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: decompress it first",
}
# Office documents have the same signatures, so the file name decides whether these may be mail.
_AMBIGUOUS_SIGNATURES = {
    b"PK\x03\x04": "a zip archive: extract it first",
    b"\xd0\xcf\x11\xe0": "an Outlook file: save it as .eml",
}
_SUFFIXES = (".pst", ".ost", ".msg", ".dbx", ".olm", ".nsf", ".zip", ".tar", ".7z", ".rar")
# This matches an mbox that has other text before its first message.
_EMBEDDED_MBOX = re.compile(rb"^From \S+ .*\d:\d\d.*\n[!-9;-~]+:", re.MULTILINE)


def identify_format(start: bytes) -> str:
    """Describe an unsupported file format by its first bytes, or return "" if none matches."""
    kinds = (*_MAIL_SIGNATURES.items(), *_AMBIGUOUS_SIGNATURES.items())
    return next(
        (description for signature, description in kinds if start.startswith(signature)), ""
    )


def describe_file(start: bytes) -> str:
    text = start[:40].split(b"\n")[0].decode("utf-8", "replace")
    if description := identify_format(start):
        return description
    if embedded := _EMBEDDED_MBOX.search(start):
        line = start.count(b"\n", 0, embedded.start()) + 1
        return f"an mbox starts at line {line}, but the file starts with {text!r}"
    return f"not mail: the file starts with {text!r}" if start else "empty"


def may_hold_mail(name: str, start: bytes) -> bool:
    return (
        name.lower().endswith(_SUFFIXES)
        or start.startswith(tuple(_MAIL_SIGNATURES))
        or _EMBEDDED_MBOX.search(start) is not None
    )

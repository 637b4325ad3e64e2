"""What a file is that holds no mail that can be read, and whether somebody would miss it."""

from __future__ import annotations

import re

# What mail programs, and this one, keep for themselves beside the mail.
OF_PROGRAMS = re.compile(
    r"\..*|.*\.(?:msf|plist|import\.(?:db(?:-wal)?|jsonl))|table_of_contents|maildir(?:folder|size)"
    r"|(?:dovecot|courier).*|subscriptions|index\.jsonl|:list",
    re.IGNORECASE,
)

_OVER_IMAP = "import it from the server, with imaps://user@host"
# How files begin that hold mail, but have to be opened elsewhere first.
_MAIL = {
    b"!BDN": "an Outlook data file: export its folders as .eml, or to an IMAP server",
    b"\xcf\xad\x12\xfe": "a folder of Outlook Express: save its messages as .eml",
    b"2 M1e C": f"Dovecot's dbox: {_OVER_IMAP}",
    b"CRYPTED\x03\x07": f"encrypted by Dovecot: {_OVER_IMAP}",
    b"Dovecot-LZ4": f"compressed by Dovecot with LZ4: {_OVER_IMAP}",
    b"*mbx*": "Pine's mbx: convert it to an mbox with mailutil",
    b"\x01\x01\x01\x01\n": "an MMDF folder: save it as an mbox with mutt",
    b"BABYL OPTIONS": "a Babyl file: convert it to an mbox with unrmail",
    b"\x1f\x8b": "compressed with gzip: unpack it first",
    b"BZh9": "compressed with bzip2: unpack it first",
    b"\xfd7zXZ": "compressed with xz: unpack it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: unpack it first",
}
# Documents begin so too: the name decides.
_PERHAPS = {
    b"PK\x03\x04": "a zip archive: unpack it first",
    b"\xd0\xcf\x11\xe0": "a file of Outlook: save it as .eml",
}
_SUFFIXES = (".pst", ".ost", ".msg", ".dbx", ".olm", ".nsf", ".zip", ".tar", ".7z", ".rar")
# An mbox with something before its first message.
_MBOX_WITHIN = re.compile(rb"^From \S+ .*\d:\d\d.*\n[!-9;-~]+:", re.MULTILINE)


def known(start: bytes) -> str:
    """What a file is that begins so, if it is surely no message."""
    kinds = (*_MAIL.items(), *_PERHAPS.items())
    return next((what for begin, what in kinds if start.startswith(begin)), "")


def described(start: bytes) -> str:
    text = start[:40].split(b"\n")[0].decode("utf-8", "replace")
    if found := known(start):
        return found
    if within := _MBOX_WITHIN.search(start):
        line = start.count(b"\n", 0, within.start()) + 1
        return f"an mbox from line {line} on, but it begins with {text!r}"
    return f"no mail: it begins with {text!r}" if start else "empty"


def may_hold_mail(name: str, start: bytes) -> bool:
    return (
        name.lower().endswith(_SUFFIXES)
        or start.startswith(tuple(_MAIL))
        or _MBOX_WITHIN.search(start) is not None
    )

"""The corpus is imported identically from every file format and encoding of other mail software."""

import codecs
import gzip
import plistlib
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.compat.migration.store import ComparedMessage, MigrationCluster, compare, load_corpus
from tests.unit.migrate.test_reading import write

pytestmark = pytest.mark.timeout(1800)

NODES = 1
FIRST_S = 1_200_000_000
SEEN = frozenset({"$seen"})
PINE = (
    b"From MAILER-DAEMON Wed Jul  4 08:30:00 2007\nX-IMAP: 1183537800 0000000002\n"
    b"Subject: DON'T DELETE THIS MESSAGE -- FOLDER INTERNAL DATA\n\nIts own.\n\n"
)
# Mail software replaces these fields with its own when it stores a message.
OWN_FIELDS = re.compile(
    rb"(?im)^(content-length|status|x-(status|keywords|imap|mozilla-[\w]+|gmail-labels)):.*\n"
)


class MboxStyle(NamedTuple):
    """The way in which one program writes an mbox file.

    `quoted` matches the lines that get a ">". `fields` holds the header fields that the program
    prepends.
    """

    file: str = "Work.mbox"
    quoted: bytes = rb">*From "
    fields: bytes = b"Status: RO\n"
    counted: bool = False
    line: str = "From a@example.org %a %b %e %H:%M:%S %Y"
    options: tuple[str, ...] = ()
    text: Callable[[bytes], bytes] = bytes  # This conversion also changes the messages.
    saved: Callable[[bytes], bytes] = bytes


def replace_invalid_utf8(raw: bytes) -> bytes:
    """Replace invalid UTF-8, as a text editor would."""
    return raw.decode("utf-8", "replace").encode()


MBOXES = {
    "mboxrd": MboxStyle(),
    "mboxo": MboxStyle(quoted=b"From ", options=("--dialect", "mboxo")),
    "mboxcl": MboxStyle(quoted=b"From ", counted=True, options=("--dialect", "mboxcl")),
    "mboxcl2-mutt": MboxStyle("Work", b"(?!)", counted=True),
    "thunderbird": MboxStyle("Work", fields=b"X-Mozilla-Status: 0001\n", line="From - %c"),
    "pine": MboxStyle("Work", line="From a@example.org %c +0000", saved=PINE.__add__),
    "takeout": MboxStyle(
        "All mail.mbox",
        fields=b"X-Gmail-Labels: Opened,Work\n",
        line="From 1@xxx %a %b %d %T +0000 %Y",
    ),
    "apple": MboxStyle("Work.mbox/mbox"),
    "byte-order-mark": MboxStyle("Work.MBOX", saved=codecs.BOM_UTF8.__add__),
    "crlf": MboxStyle("Work.MBX", text=lambda raw: re.sub(rb"\r?\n", b"\r\n", raw)),
    "cr": MboxStyle(
        text=lambda raw: raw.replace(b"\r", b""), saved=lambda raw: raw.replace(b"\n", b"\r")
    ),
    "utf-16": MboxStyle(text=replace_invalid_utf8, saved=lambda raw: raw.decode().encode("utf-16")),
}


def make_emlx(raw: bytes, when_s: int) -> bytes:
    """Return the content of an .emlx file for a message that has been read."""
    return b"%d\n%b%b" % (len(raw), raw, plistlib.dumps({"date-received": when_s, "flags": 1}))


FILES: dict[str, tuple[str, Callable[[bytes, int], bytes]]] = {
    "maildir": (".Work/cur/{}.M1P1.host:2,S", lambda raw, _: raw),
    "maildir-fs-gzip": ("Work/cur/{}.M1P1.host:2,S", lambda raw, _: gzip.compress(raw, 1)),
    "maildir-windows": ("Work/CUR/{}.M1P1.HOST;2,S", lambda raw, _: raw),
    "emlx": ("Work.mbox/Data/Messages/{}.emlx", make_emlx),
    "eml": ("Work/{}.eml", lambda raw, _: raw),
    "eml-byte-order-mark": ("Work/{}.EML", lambda raw, _: codecs.BOM_UTF8 + raw),
}


def write_mbox(directory: Path, style: MboxStyle) -> list[bytes]:
    """Write the corpus as an mbox file, and return the messages that an import should find."""
    parts, messages = [], []
    for when_s, each in enumerate(load_corpus(), FIRST_S):
        raw = style.text(
            style.fields + OWN_FIELDS.sub(b"", each).removesuffix(b"\n") + b"\n\nFrom me\n"
        )
        quoted = re.sub(rb"(?m)^(?=%b)" % style.quoted, b">", raw)
        if style.quoted == b"From ":  # mboxo cannot distinguish these two lines.
            raw = raw.replace(b"\n>From ", b"\nFrom ")
        text = re.split(rb"\n\r?\n", quoted, maxsplit=1)[1]
        length = b"Content-Length: %d\n" % len(text) if style.counted else b""
        line = time.strftime(style.line, time.gmtime(when_s)).encode()
        parts.append(style.text(b"%b\n%b%b\n" % (line, length, quoted)))
        messages.append(length + raw)
    write(directory / style.file, style.saved(b"".join(parts)))
    return messages


async def import_and_compare(
    store: MigrationCluster, name: str, raws: list[bytes], *options: str
) -> None:
    """Import the directory `name` and compare the result with the expected messages.

    Dates and flags are not compared for .eml files, which have none.
    """
    await store.run("import", name, name, "--create", *options)
    actual = {
        (mailbox, uid): entry
        for (mailbox, _, uid), entry in (await store.fetch_messages(name)).items()
    }
    expected = {
        ("Work", index + 1): ComparedMessage(raw, FIRST_S + index, SEEN)
        for index, raw in enumerate(raws)
    }
    if name.split("-", maxsplit=1)[0] == "eml":
        actual = {key: expected[key]._replace(raw=entry.raw) for key, entry in actual.items()}
    compare(name, actual, expected)


@pytest.mark.parametrize("name", MBOXES)
async def test_mbox_formats(name: str, store: MigrationCluster, directory: Path) -> None:
    """An import preserves bytes, dates, flags, folder and order for each mbox format."""
    await import_and_compare(
        store, name, write_mbox(directory / name, MBOXES[name]), *MBOXES[name].options
    )


@pytest.mark.parametrize("name", FILES)
async def test_file_per_message_formats(
    name: str, store: MigrationCluster, directory: Path
) -> None:
    """An import preserves bytes, dates, flags, folder and order for each file-per-message
    format.
    """
    (path, content), raws = FILES[name], load_corpus()
    for when_s, raw in enumerate(raws, FIRST_S):
        write(directory / name / path.format(when_s), content(raw, when_s))
    await import_and_compare(store, name, raws)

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
from tests.compat.migration.store import Mail, Store, compare, corpus
from tests.unit.cluster.migrate.test_reading import write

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


class Mbox(NamedTuple):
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


def unicode(raw: bytes) -> bytes:
    """Replace invalid UTF-8, as a text editor would."""
    return raw.decode("utf-8", "replace").encode()


MBOXES = {
    "mboxrd": Mbox(),
    "mboxo": Mbox(quoted=b"From ", options=("--dialect", "mboxo")),
    "mboxcl": Mbox(quoted=b"From ", counted=True, options=("--dialect", "mboxcl")),
    "mboxcl2-mutt": Mbox("Work", b"(?!)", counted=True),
    "thunderbird": Mbox("Work", fields=b"X-Mozilla-Status: 0001\n", line="From - %c"),
    "pine": Mbox("Work", line="From a@example.org %c +0000", saved=PINE.__add__),
    "takeout": Mbox(
        "All mail.mbox",
        fields=b"X-Gmail-Labels: Opened,Work\n",
        line="From 1@xxx %a %b %d %T +0000 %Y",
    ),
    "apple": Mbox("Work.mbox/mbox"),
    "byte-order-mark": Mbox("Work.MBOX", saved=codecs.BOM_UTF8.__add__),
    "crlf": Mbox("Work.MBX", text=lambda raw: re.sub(rb"\r?\n", b"\r\n", raw)),
    "cr": Mbox(
        text=lambda raw: raw.replace(b"\r", b""), saved=lambda raw: raw.replace(b"\n", b"\r")
    ),
    "utf-16": Mbox(text=unicode, saved=lambda raw: raw.decode().encode("utf-16")),
}


def emlx(raw: bytes, when_s: int) -> bytes:
    """Return the content of an .emlx file for a message that has been read."""
    return b"%d\n%b%b" % (len(raw), raw, plistlib.dumps({"date-received": when_s, "flags": 1}))


FILES: dict[str, tuple[str, Callable[[bytes, int], bytes]]] = {
    "maildir": (".Work/cur/{}.M1P1.host:2,S", lambda raw, _: raw),
    "maildir-fs-gzip": ("Work/cur/{}.M1P1.host:2,S", lambda raw, _: gzip.compress(raw, 1)),
    "maildir-windows": ("Work/CUR/{}.M1P1.HOST;2,S", lambda raw, _: raw),
    "emlx": ("Work.mbox/Data/Messages/{}.emlx", emlx),
    "eml": ("Work/{}.eml", lambda raw, _: raw),
    "eml-byte-order-mark": ("Work/{}.EML", lambda raw, _: codecs.BOM_UTF8 + raw),
}


def write_mbox(folder: Path, how: Mbox) -> list[bytes]:
    """Write the corpus as an mbox file, and return the messages that an import should find."""
    parts, held = [], []
    for when_s, each in enumerate(corpus(), FIRST_S):
        raw = how.text(
            how.fields + OWN_FIELDS.sub(b"", each).removesuffix(b"\n") + b"\n\nFrom me\n"
        )
        quoted = re.sub(rb"(?m)^(?=%b)" % how.quoted, b">", raw)
        if how.quoted == b"From ":  # mboxo cannot distinguish these two lines.
            raw = raw.replace(b"\n>From ", b"\nFrom ")
        text = re.split(rb"\n\r?\n", quoted, maxsplit=1)[1]
        length = b"Content-Length: %d\n" % len(text) if how.counted else b""
        line = time.strftime(how.line, time.gmtime(when_s)).encode()
        parts.append(how.text(b"%b\n%b%b\n" % (line, length, quoted)))
        held.append(length + raw)
    write(folder / how.file, how.saved(b"".join(parts)))
    return held


async def check(store: Store, name: str, raws: list[bytes], *options: str) -> None:
    """Import the directory `name` and compare the result with the expected messages.

    Dates and flags are not compared for .eml files, which have none.
    """
    await store.run("import", name, name, "--create", *options)
    found = {(place, uid): it for (place, _, uid), it in (await store.mails(name)).items()}
    wanted = {("Work", at + 1): Mail(raw, FIRST_S + at, SEEN) for at, raw in enumerate(raws)}
    if name.split("-", maxsplit=1)[0] == "eml":
        found = {key: wanted[key]._replace(raw=it.raw) for key, it in found.items()}
    compare(name, found, wanted)


@pytest.mark.parametrize("name", MBOXES)
async def test_mbox_formats(name: str, store: Store, folder: Path) -> None:
    """An import preserves bytes, dates, flags, folder and order for each mbox format."""
    await check(store, name, write_mbox(folder / name, MBOXES[name]), *MBOXES[name].options)


@pytest.mark.parametrize("name", FILES)
async def test_file_per_message_formats(name: str, store: Store, folder: Path) -> None:
    """An import preserves bytes, dates, flags, folder and order for each file-per-message
    format.
    """
    (path, content), raws = FILES[name], corpus()
    for when_s, raw in enumerate(raws, FIRST_S):
        write(folder / name / path.format(when_s), content(raw, when_s))
    await check(store, name, raws)

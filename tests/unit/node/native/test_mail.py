"""Tests that the native core parses messages exactly as the Python parser does.

tests/conftest.py compares every native result with the Python result.
"""

import base64
import quopri
import random

import pytest

import fuzzing
from both_cores import needs_core
from mailraft.cluster.migrate.corpus import Corpus, default_path
from mailraft.node.native.library import core
from mailraft.node.services.mime.derive import is_complete

pytestmark = [needs_core, pytest.mark.timeout(120 + fuzzing.inputs() // 10)]


def words(text):
    """Split text at "|" into byte strings. Surrogates stand for bytes that are not UTF-8."""
    return text.encode("utf-8", "surrogateescape").split(b"|")


SIGNS = words(
    " |\t|,|;|\"|\\|<|>|(|)|@|:|=|[|]|/|-|*|?|?=|=?|_|0|a|é|\u212a|\n |\r|\x1c|'s |=?utf-8?q?x?="
)
ADDRESSES = words('ann@a.org|Ann B <k@b>|"B, A" <b@c>, c@d|<x@y>|d@e (Dee)|all: a@b;|')
ENCODED = words(
    "=?UTF-8?B?w6k=?= =?utf-8?b?w6lh?=|=?iso-8859-1?Q?=E9_a?= b =?utf-8?q?=C3=A9?=|=?utf-8?q??="
)
ADDRESSES += [each + b" <e@f>" for each in ENCODED]
IDS = words("<1@a>|<1@a> <2@b>,<3@c>|<K@b>|<1@a>; from ann@a.org on Monday|1@a|Your message <k@b>")
FIELDS = {
    **dict.fromkeys(words("From|TO|Cc|Bcc|Sender|Reply-To"), ADDRESSES),
    **dict.fromkeys(words("Message-ID|In-Reply-To|References"), IDS),
    b"Subject": [b"one two", b"s" * 2_048, *ENCODED],
    b"Date": words(
        "Tue, 2 Mar 2010 09:41:07 +0100 (CET)|31 feb 1900 23:59:60 -0399|1 Jan 1970 00:00 GMT"
    ),
}
TYPES = words(
    "text/plain|text/plain|text/html|TEXT/HTML|text/enriched|text/calendar|image/png|message/rfc822"
    "|application/x-pgp-signature|font/ttf|text"
)
PARAMETERS = words(
    '||; charset=utf-8|;\n charset="ISO-8859-1"|; charset=us-ascii; format=flowed|; name*0=a'
    "|; charset=windows-1251|; charset=utf-16"
)
MULTIPARTS = words("mixed|alternative|related|signed|report|digest")
TEXT = words(
    "\n|\n|\n| |word|some more words than twenty letters|> |\n>|wrote:\n|2010|٣|-----|_____|é|€|😀"
    "|\xa0|\u200b|\ufffd|\udc80|\udce2\udc82|\udced\udca0\udc80|\0|\r|=|=4|=\n|\x1f|" + "long " * 70
)
HTML = words(
    '<p>|</p> |<b>|</B>|<a href="x>y">|<|>|"|<blockquote>|</blockquote>|<!--|-->|<style>|</style>'
    "|<title |/|<o:p>|<body|<BODY>|<?x>|<ſpan>|&amp;|&nbsp;|&#65;|&#8217;|& |&shy;|&gt;|charset="
)


def line(rng, name, value):
    """Return a header line in which characters are occasionally inserted or removed."""
    while rng.randrange(7) == 0:
        at = rng.randrange(len(value) + 1)
        value = value[:at] + rng.choice([b"", *SIGNS]) + value[at + rng.randrange(2) :]
    return name + b": " + value + b"\n"


def part(rng, level=0):
    """Return a random MIME part, including its Content-* header fields."""
    if rng.random() < 0.5 / (1 + 2 * level):
        mark = b"b%d" % level
        kind = (
            rng.choice(MULTIPARTS) + rng.choice((b"; boundary=%s", b';a=1; Boundary="%s"')) % mark
        )
        parts = [b"\n--%s\n" % mark + part(rng, level + 1) for _ in range(rng.randrange(4))]
        end = rng.choice((b"\n--%s--\n", b"\n--%s-- ", b"--%s")) % mark
        return line(rng, b"Content-Type", b"multipart/" + kind) + b"".join(parts) + end
    kind = rng.choice(TYPES)
    header = line(rng, b"Content-Type", kind + rng.choice(PARAMETERS))
    if rng.randrange(3) == 0:
        header += line(
            rng, b"Content-Disposition", rng.choice(words("inline|attachment|x; filename=a"))
        )
    header += rng.choice((b"", b"", b"Content-ID: <1>\n"))
    pieces = rng.sample(TEXT + HTML * 2 * (b"html" in kind.lower()), 14)
    body = b"".join(rng.choices(pieces, k=rng.choice((2, 8, 20, 20, 20, 900))))
    encoding = rng.choice(words("8bit|8bit|base64|quoted-printable"))
    if rng.randrange(4):
        encoders = {b"base64": base64.encodebytes, b"quoted-printable": quopri.encodestring}
        body = encoders.get(encoding, bytes)(body)
    return header + line(rng, b"Content-Transfer-Encoding", encoding) + b"\n" + body


def made_mail(rng):
    """Return a random message built from fragments that exercise the parser's rules."""
    names = rng.choices(list(FIELDS), k=rng.randrange(5))
    raw = b"".join(line(rng, name, rng.choice(FIELDS[name])) for name in names) + part(rng)
    return raw.replace(b"\n", rng.choice((b"\n", b"\r\n")))


def share_read(mails):
    """Return the fraction of the messages that the native core parses without Python's help."""
    read = [core.derive(raw) for raw in mails]
    return sum(each is not None and is_complete(each) for each in read) / len(read)


def test_generated_messages():
    """Both parsers agree on generated edge-case messages, both intact and corrupted."""
    rng = random.Random(fuzzing.seed())
    mails = [made_mail(rng) for _ in range(fuzzing.inputs())]
    fuzzing.run("made mail", mails, core.derive)
    assert share_read(mails[:500]) > 0.2


def test_corpus_messages():
    """Both parsers agree on the available corpus of real messages, both intact and corrupted."""
    places = (default_path(), default_path().parents[2] / "shared" / "corpus")
    mails = [each.raw for place in places if place.exists() for each in Corpus(place)]
    fuzzing.run("real mail", mails, core.derive)
    assert share_read(mails[:: len(mails) // 300 + 1]) > 0.3

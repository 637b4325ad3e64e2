"""Tests that the native core parses messages exactly as the Python parser does.

tests/conftest.py compares every native result with the Python result.
"""

import base64
import quopri
import random

import pytest

import fuzzing
from corpora import list_corpora
from mailraft.migrate.corpus import Corpus
from mailraft.node.native.library import core
from mailraft.node.services.mime.derive import is_complete
from native_comparison import needs_core

pytestmark = [needs_core, pytest.mark.timeout(120 + fuzzing.get_input_count() // 10)]


def split_bytes(text):
    """Split text at "|" into byte strings. Surrogates stand for bytes that are not UTF-8."""
    return text.encode("utf-8", "surrogateescape").split(b"|")


SPECIAL_TOKENS = split_bytes(
    " |\t|,|;|\"|\\|<|>|(|)|@|:|=|[|]|/|-|*|?|?=|=?|_|0|a|é|\u212a|\n |\r|\x1c|'s |=?utf-8?q?x?="
)
ADDRESSES = split_bytes('ann@a.org|Ann B <k@b>|"B, A" <b@c>, c@d|<x@y>|d@e (Dee)|all: a@b;|')
ENCODED = split_bytes(
    "=?UTF-8?B?w6k=?= =?utf-8?b?w6lh?=|=?iso-8859-1?Q?=E9_a?= b =?utf-8?q?=C3=A9?=|=?utf-8?q??="
)
ADDRESSES += [each + b" <e@f>" for each in ENCODED]
IDS = split_bytes(
    "<1@a>|<1@a> <2@b>,<3@c>|<K@b>|<1@a>; from ann@a.org on Monday|1@a|Your message <k@b>"
)
FIELDS = {
    **dict.fromkeys(split_bytes("From|TO|Cc|Bcc|Sender|Reply-To"), ADDRESSES),
    **dict.fromkeys(split_bytes("Message-ID|In-Reply-To|References"), IDS),
    b"Subject": [b"one two", b"s" * 2_048, *ENCODED],
    b"Date": split_bytes(
        "Tue, 2 Mar 2010 09:41:07 +0100 (CET)|31 feb 1900 23:59:60 -0399|1 Jan 1970 00:00 GMT"
    ),
}
TYPES = split_bytes(
    "text/plain|text/plain|text/html|TEXT/HTML|text/enriched|text/calendar|image/png|message/rfc822"
    "|application/x-pgp-signature|font/ttf|text"
)
PARAMETERS = split_bytes(
    '||; charset=utf-8|;\n charset="ISO-8859-1"|; charset=us-ascii; format=flowed|; name*0=a'
    "|; format=flowed; DelSp=yes"
    "|; charset=windows-1251|; charset=utf-16"
)
MULTIPARTS = split_bytes("mixed|alternative|related|signed|report|digest")
TEXT = split_bytes(
    "\n|\n|\n| |word|some more words than twenty letters|> |\n>|wrote:\n|2010|٣|-----|_____|é|€|😀"
    "|\xa0|\u200b|\ufffd|\udc80|\udce2\udc82|\udced\udca0\udc80|\0|\r|=|=4|=\n|\x1f|" + "long " * 70
)
HTML = split_bytes(
    '<p>|</p> |<b>|</B>|<a href="x>y">|<|>|"|<blockquote>|</blockquote>|<!--|-->|<style>|</style>'
    "|<title |/|<o:p>|<body|<BODY>|<?x>|<ſpan>|&amp;|&nbsp;|&#65;|&#8217;|& |&shy;|&gt;|charset="
)


def make_header_line(rng, name, value):
    """Return a header line in which characters are occasionally inserted or removed."""
    while rng.randrange(7) == 0:
        at = rng.randrange(len(value) + 1)
        value = value[:at] + rng.choice([b"", *SPECIAL_TOKENS]) + value[at + rng.randrange(2) :]
    return name + b": " + value + b"\n"


def make_part(rng, level=0):
    """Return a random MIME part, including its Content-* header fields."""
    if rng.random() < 0.5 / (1 + 2 * level):
        mark = b"b%d" % level
        kind = (
            rng.choice(MULTIPARTS) + rng.choice((b"; boundary=%s", b';a=1; Boundary="%s"')) % mark
        )
        parts = [b"\n--%s\n" % mark + make_part(rng, level + 1) for _ in range(rng.randrange(4))]
        end = rng.choice((b"\n--%s--\n", b"\n--%s-- ", b"--%s")) % mark
        return make_header_line(rng, b"Content-Type", b"multipart/" + kind) + b"".join(parts) + end
    kind = rng.choice(TYPES)
    header = make_header_line(rng, b"Content-Type", kind + rng.choice(PARAMETERS))
    if rng.randrange(3) == 0:
        header += make_header_line(
            rng, b"Content-Disposition", rng.choice(split_bytes("inline|attachment|x; filename=a"))
        )
    header += rng.choice((b"", b"", b"Content-ID: <1>\n"))
    pieces = rng.sample(TEXT + HTML * 2 * (b"html" in kind.lower()), 14)
    body = b"".join(rng.choices(pieces, k=rng.choice((2, 8, 20, 20, 20, 900))))
    encoding = rng.choice(split_bytes("8bit|8bit|base64|quoted-printable"))
    if rng.randrange(4):
        encoders = {b"base64": base64.encodebytes, b"quoted-printable": quopri.encodestring}
        body = encoders.get(encoding, bytes)(body)
    return header + make_header_line(rng, b"Content-Transfer-Encoding", encoding) + b"\n" + body


def make_message(rng):
    """Return a random message built from fragments that exercise the parser's rules."""
    names = rng.choices(list(FIELDS), k=rng.randrange(5))
    raw = b"".join(
        make_header_line(rng, name, rng.choice(FIELDS[name])) for name in names
    ) + make_part(rng)
    return raw.replace(b"\n", rng.choice((b"\n", b"\r\n")))


def measure_native_share(messages):
    """Return the fraction of the messages that the native core parses without Python's help."""
    read = [core.derive(raw) for raw in messages]
    return sum(each is not None and is_complete(each) for each in read) / len(read)


@pytest.mark.slow
def test_generated_messages():
    """Both parsers agree on generated edge-case messages, both intact and corrupted."""
    rng = random.Random(fuzzing.get_seed())
    messages = [make_message(rng) for _ in range(fuzzing.get_input_count())]
    fuzzing.run("made mail", messages, core.derive)
    assert measure_native_share(messages[:500]) > 0.2


@pytest.mark.slow
def test_corpus_messages():
    """Both parsers agree on the available corpus of real messages, both intact and corrupted."""
    messages = [each.raw for directory in list_corpora() for each in Corpus(directory)]
    fuzzing.run("real mail", messages, core.derive)
    assert measure_native_share(messages[:: len(messages) // 300 + 1]) > 0.3

"""Tests composed messages by reading them with Python's `email` package."""

import asyncio
import email
import email.policy
import re
from collections.abc import AsyncIterator
from email.header import decode_header, make_header
from email.message import EmailMessage
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from imap_gateway import run_single_node
from mailraft.accounts.submissions.composing import Authorship, compose, reads_stored_mail
from mailraft.accounts.submissions.reply_recipients import ReplyIdentity
from mailraft.client import AsyncClient
from mailraft.mime.compose.quotation import sanitize_html
from mailraft.v1.compose_pb2 import MessageFields
from mailraft.wire import errors, limits
from mime_mail import make_file, make_multipart, make_part

IDENTITY = ReplyIdentity().with_addresses("help@example.org")
AUTHORSHIP = Authorship("desk@example.org", IDENTITY, bytes(16), 1_800_000_000)
HEADER = (
    b"From: =?utf-8?q?J=C3=BCrgen?= <j@example.net>\r\nTo: Help@example.org, a@example.net\r\n"
    b"Cc: Team: j@example.net, b@example.net;\r\nBcc: secret@example.net\r\n"
    b"Subject: Printer\r\nMessage-ID: <2@x>\r\nIn-Reply-To: <1@x>\r\n"
)
RELATED = make_multipart(
    "related",
    make_part("text/html", b'<p>It is &lt;broken&gt;.<img src="cid:logo">'),
    make_part("image/png", b"png", "Content-ID: <logo>"),
)
ORIGINAL = HEADER + make_multipart("mixed", RELATED, make_file("log.bin", b"\0\xff"))
WORDS = st.sampled_from([*"aZ9üß日😀\"\\,;:<>@()'%*=", "=?utf-8?q?a=0Ab?=", "x y", "Пушкин"])
LINES = st.lists(WORDS, max_size=8).map(lambda words: f"a{''.join(words)}z")
TEXTS = st.lists(WORDS | st.sampled_from([*"\n\t .", "--", "x" * 1_200])).map("".join)


@pytest.fixture
async def mail(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node that has the account desk."""
    async with run_single_node(tmp_path) as address, AsyncClient(address, insecure=True) as client:
        await client.create_account("desk")
        yield client


async def build(mail: AsyncClient | None = None, **fields: Any) -> EmailMessage:
    """Compose a message twice, check its syntax, and parse it."""
    raw = await compose(mail, "desk", MessageFields(**fields), AUTHORSHIP)
    assert raw == await compose(mail, "desk", MessageFields(**fields), AUTHORSHIP)
    assert all(re.fullmatch(rb"[ -~\t]{0,998}", line) for line in raw.split(b"\r\n"))
    message = email.message_from_bytes(raw, policy=email.policy.default)
    assert not any(part.defects for part in message.walk())
    return message


async def store(mail: AsyncClient, raw: bytes) -> str:
    """Store a message, and return its ID."""
    [stored] = await mail.append("desk", [raw])
    return stored.message_id


def read_text(message: EmailMessage, subtype: str = "plain") -> str:
    """Return one body of a message with LF line ends."""
    return message.get_body([subtype]).get_content().replace("\r\n", "\n")


def read_name(message: EmailMessage, field: str) -> str:
    """Return the display name of the only address in a field."""
    phrase = dict(message.raw_items())[field].rpartition("<")[0].strip()
    if len(phrase.split("?=")) > 2:  # The address parser keeps the space between encoded words.
        return str(make_header(decode_header(phrase)))
    return message[field].addresses[0].display_name


@settings(max_examples=60, deadline=None)
@given(name=LINES, subject=LINES, file_name=LINES, text=TEXTS, data=st.binary())
def test_values_survive(name: str, subject: str, file_name: str, text: str, data: bytes) -> None:
    """Another parser reads exactly the values that were given."""
    file_name = file_name.replace("=?", "")  # Python decodes such a file name twice.
    message = asyncio.run(
        build(
            to=[{"name": name, "email": "a@bücher.example"}],
            subject=subject,
            text=f"{text}\n",
            attachments=[{"name": file_name, "data": data}],
        )
    )
    [address] = message["To"].addresses
    assert address.addr_spec == "a@xn--bcher-kva.example"
    assert read_name(message, "To") == name
    assert message["Subject"] == subject
    assert read_text(message) == f"{text}\n"
    [file] = message.iter_attachments()
    assert (file.get_filename(), file.get_content()) == (file_name, data)


async def test_the_longest_values() -> None:
    """Values at their limits fit into the lines of SMTP."""
    files = [{"name": "😀" * 255, "data": b""}]
    message = await build(from_address={"name": "😀" * 150}, subject="x" * 2_000, attachments=files)
    assert message["Subject"] == "x" * 2_000
    assert read_name(message, "From") == "😀" * 150
    assert next(message.iter_attachments()).get_filename() == "😀" * 255


async def test_a_file_name_for_readers_without_rfc_2231() -> None:
    """Content-Type repeats the name in encoded words."""
    name = "基础教程" * 10 + ".txt"
    message = await build(attachments=[{"name": name, "data": b""}])
    [file] = message.iter_attachments()
    assert 'name="=?utf-8?' in dict(file.raw_items())["Content-Type"]
    assert file.get_param("name") == name


async def test_structure() -> None:
    """Inline images belong to the HTML, and types follow from names."""
    files = [
        {"name": "logo.PNG", "content_id": "logo", "data": b"png"},
        {"media_type": "text/calendar; method=REQUEST", "data": "ü".encode()},
        {"name": "long.eml", "data": b"A: b\r\n\r\n" + b"x" * 999},
    ]
    parts = list((await build(text="a", html="<p>a", attachments=files)).walk())
    assert [each.get_content_subtype() for each in parts] == [
        *("mixed", "alternative", "plain", "related", "html", "png", "calendar", "octet-stream")
    ]
    assert (parts[5]["Content-ID"], parts[5].get_content_disposition()) == ("<logo>", "inline")
    assert (parts[6].get_param("method"), parts[6].get_content()) == ("REQUEST", "ü")


@pytest.mark.parametrize("separator", ["\r\n", "\n", "\r", "\0", "\x85", "\u2028"])
async def test_no_value_adds_a_field(separator: str) -> None:
    """A line break in any value of the header is refused."""
    value = f"a{separator}Bcc: b@example.net"
    cases = [
        {"subject": value},
        *({"from_address": {key: value}} for key in ("name", "email")),
        *({"cc": [{"email": "a@x", key: value}]} for key in ("name", "email")),
        *({"headers": [{"name": "X", key: value}]} for key in ("name", "value")),
        *(
            {"attachments": [{"data": b"", key: value}]}
            for key in ("name", "media_type", "content_id")
        ),
    ]
    for fields in cases:
        with pytest.raises(errors.BadFieldError, match=f"fields.{next(iter(fields))}"):
            await build(**fields)


@pytest.mark.parametrize(
    "fields",
    [
        *({"headers": [{"name": name}]} for name in ("BCC", "From", "Resent-To", "Content-Type")),
        *({"to": [{"email": address}]} for address in ("", "a@x, b@x", "a b@x", "a@x..y")),
        {"headers": [{"name": "List-Id", "value": "<büro.example.org>"}]},
        {"to": [{"email": "a@x"}] * 1_001},
        {"attachments": [{"name": "a"}]},
        {"attachments": [{"data": b"", "media_type": "multipart/mixed"}]},
        {"text": "\0"},
    ],
)
async def test_bad_fields(fields: dict[str, Any]) -> None:
    """The error names the field."""
    with pytest.raises(errors.BadFieldError, match=f"fields.{next(iter(fields))}"):
        await build(**fields)


async def test_the_encoded_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file that fits only before it is encoded is refused."""
    monkeypatch.setattr(limits, "UPLOAD_MAX_BYTES", 10_000)
    with pytest.raises(errors.MessageTooLargeError):
        await build(attachments=[{"data": bytes(9_000)}])


async def test_reply(mail: AsyncClient) -> None:
    """A reply to all omits the account, duplicates and hidden recipients, and quotes safely."""
    reply = {"message_id": await store(mail, ORIGINAL), "to_all": True, "quote": True}
    message = await build(mail, reply=reply, text="Fixed.", html="<p>Fixed.")
    assert message["To"] == "Jürgen <j@example.net>"
    assert (message["Cc"], message["Bcc"]) == ("a@example.net, b@example.net", None)
    assert message["Subject"] == "Re: Printer"
    assert (message["In-Reply-To"], message["References"]) == ("<2@x>", "<1@x> <2@x>")
    assert read_text(message) == "Fixed.\n\nJürgen <j@example.net> wrote:\n> It is <broken>.\n"
    assert "&lt;broken&gt;" in read_text(message, "html")
    with pytest.raises(errors.MessageNotFoundError, match="does not exist: T1"):
        await build(mail, reply={"message_id": "T1"})


async def test_subject_prefixes_do_not_accumulate(mail: AsyncClient) -> None:
    """A prefix with the same meaning is recognized in other spellings and languages."""
    for kind, subject, expected in (
        ("reply", "AW: a", "AW: a"),
        ("reply", "RE : a", "RE : a"),
        ("reply", "FW: a", "Re: FW: a"),
        ("reply", "Result: a", "Re: Result: a"),
        ("forward", "FW: a", "FW: a"),
    ):
        message_id = await store(mail, f"From: a@x\r\nSubject: {subject}\r\n\r\n".encode())
        message = await build(mail, **{kind: {"message_id": message_id}})
        assert message["Subject"] == expected


async def test_the_recipient_of_a_reply(mail: AsyncClient) -> None:
    """Reply-To counts, also from a contact form, but sent mail is answered to its recipient."""
    for header in (
        b"From: a@x\r\nReply-To: b@x\r\nTo: help@example.org",
        b"From: desk@example.org\r\nReply-To: b@x\r\nTo: help@example.org",
        b"From: desk@example.org\r\nReply-To: help@example.org\r\nTo: b@x",
    ):
        message_id = await store(mail, header + b"\r\nCc: c@x\r\nSubject: RE: a\r\n\r\n")
        message = await build(mail, reply={"message_id": message_id})
        assert (message["To"], message["Cc"], message["Subject"]) == ("b@x", None, "RE: a")


@pytest.mark.parametrize("as_attachment", [False, True])
async def test_forward(mail: AsyncClient, as_attachment: bool) -> None:
    """A forward carries the text, the images and the files of the original, but not its Bcc."""
    forward = {"message_id": await store(mail, ORIGINAL), "as_attachment": as_attachment}
    message = await build(mail, forward=forward, text="See below.")
    assert (message["Subject"], message["References"]) == ("Fwd: Printer", "<1@x> <2@x>")
    assert b"secret" not in message.as_bytes()
    parts = {each.get_content_type(): each for each in message.walk()}
    assert ("message/rfc822" in parts) == as_attachment
    assert "cid:logo" in parts["text/html"].get_content()
    assert parts["image/png"]["Content-ID"] == "<logo>"
    assert parts["application/octet-stream"].get_content() == b"\0\xff"


async def test_a_stored_part_keeps_its_parameters(mail: AsyncClient) -> None:
    """An invitation keeps its method (RFC 6047 section 2.4), in a forward and as an attachment."""
    invitation = make_part("text/calendar; method=REQUEST; charset=utf-8; name=a.ics")
    raw = make_multipart("alternative", make_part("text/plain"), invitation)
    original = {"message_id": await store(mail, raw)}
    attachment = {"part": {**original, "part_id": "2"}}
    for fields in ({"forward": original}, {"attachments": [attachment]}):
        [file] = (await build(mail, **fields)).iter_attachments()
        expected = {"charset": "utf-8", "method": "REQUEST", "name": "a.ics"}
        assert file["Content-Type"].params == expected


async def test_a_forward_keeps_images_with_a_location(mail: AsyncClient) -> None:
    """The HTML still finds its images (RFC 2557), and an unused one is a named file."""
    markup = b'<img src="https://x/a.png?b&amp;c"><img src=img/b.png>'
    parts = [make_part("text/html", markup, "Content-Location: https://x/page.html")]
    paths = ("a.png?b&c", "img/b.png", "c%20d.png")
    parts += [make_part("image/png", b"x", f"Content-Location: https://x/{each}") for each in paths]
    forward = {"message_id": await store(mail, make_multipart("related", *parts))}
    message = await build(mail, forward=forward)
    images = message.get_body(["related"]).iter_attachments()
    assert [each["Content-Location"] for each in images] == ["https://x/a.png?b&c", "img/b.png"]
    assert [each.get_filename() for each in message.get_payload()[1:]] == ["c d.png"]


async def test_stored_attachments(mail: AsyncClient) -> None:
    """An upload and a part of a stored message can be attached, and both count as reading."""
    files = [
        {"name": "a.pdf", "blob_id": await mail.upload("desk", b"%PDF")},
        {"part": {"message_id": await store(mail, ORIGINAL), "part_id": "2"}},
    ]
    message = await build(mail, attachments=files)
    attached = {each.get_filename(): each.get_content() for each in message.iter_attachments()}
    assert attached == {"a.pdf": b"%PDF", "log.bin": b"\0\xff"}
    assert all(reads_stored_mail(MessageFields(attachments=[each])) for each in files)
    assert reads_stored_mail(MessageFields(forward={}))
    assert not reads_stored_mail(MessageFields(attachments=[{"data": b""}]))


async def test_an_original_is_placed_within_the_body(mail: AsyncClient) -> None:
    """A quotation and a forward keep the formatting, and precede the only end of the document."""
    original = make_part("text/html", b"<html><body><b>Urgent</b></body></html>")
    message_id = await store(mail, HEADER + original)
    for kind, options in (("reply", {"quote": True}), ("forward", {})):
        fields = {kind: {"message_id": message_id, **options}}
        message = await build(mail, html="<html><body>Done.</BODY>\n</html>", **fields)
        body, _, rest = read_text(message, "html").lower().partition("</body></html>")
        assert "<b>urgent</b>" in body
        assert not rest.strip()


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("<ul><li>a<li><i>b</ul>", "<ul><li>a</li><li><i>b</i></li></ul>"),
        ("<table><tbody><tr><td>a<td>b", "<table><tr><td>a</td><td>b</td></tr></table>"),
        ('<a href="https://x.test/?a&b" onclick=f()>a', '<a href="https://x.test/?a&amp;b">a</a>'),
        ('<a href="javascript:f()">&lt;b&gt;', "<a>&lt;b&gt;</a>"),
        ("<style>p{}</style><p style=a><img src=b alt=c><script>d", "<p>c</p>"),
        ("</blockquote>a<!--", "<br>a"),
        ("<table><blockquote><table>", "<table><br><br></table>"),
        ("<b>" * 100, "<b>" * 64 + "</b>" * 64),
    ],
)
def test_a_quotation_keeps_only_structure_and_links(source: str, expected: str) -> None:
    """The original can neither change the look of the reply nor end its quotation."""
    assert sanitize_html(source).replace(" ", "") == expected.replace(" ", "")

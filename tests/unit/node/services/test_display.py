"""Tests DisplayService with plain stubs, which keep gRPC's receive limit of 4 MiB."""

import email
import email.policy
import random
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    FakeNode,
    ServiceStubs,
    expect_error,
    item,
    start_fake_node,
)
from tests.unit.node.services.test_upload import chunks, header, send

from mailraft.migrate.corpus import Corpus, default_path
from mailraft.v1 import delivery_pb2, display_pb2_grpc
from mailraft.v1 import display_pb2 as pb
from mailraft.wire import errors
from mime_mail import make_file, make_multipart, make_part, make_signed

MIB = 1024 * 1024


class Viewer:
    """Stores a message, and then displays it and downloads its parts."""

    def __init__(self, node: FakeNode, calls: ServiceStubs) -> None:
        self.node, self.calls, self.message_id = node, calls, ""
        self.stub = display_pb2_grpc.DisplayServiceStub(calls.channel)

    async def show(self, raw: bytes, **fields: Any) -> pb.GetDisplayMessageResponse:
        new = item(raw)
        if len(raw) > MIB:
            upload = await send(self.calls, header(raw), chunks(raw))
            new = delivery_pb2.AppendItem(blob_id=upload.blob_id)
        self.message_id = (await self.calls.append(ALICE, new)).messages[0].message_id
        return await self.stub.GetDisplayMessage(
            pb.GetDisplayMessageRequest(account_id=ALICE, message_id=self.message_id, **fields)
        )

    async def download(self, part_id: str, offset: int = 0) -> bytes:
        request = pb.DownloadPartRequest(
            account_id=ALICE, message_id=self.message_id, part_id=part_id, offset_bytes=offset
        )
        first, *rest = [each async for each in self.stub.DownloadPart(request)]
        data = b"".join(each.chunk.data for each in rest)
        assert len(data) == max(0, first.header.part.size_bytes - offset)
        return data


@pytest.fixture
async def viewer() -> AsyncIterator[Viewer]:
    """Yield a viewer for an empty account."""
    async with start_fake_node() as (node, calls):
        await calls.create(ALICE)
        yield Viewer(node, calls)


def label(letter: str, content_type: str, *fields: str) -> bytes:
    """Return a part whose Content-ID is a letter."""
    return make_part(content_type, b"x", f"Content-ID: <{letter}>", *fields)


def list_labels(parts: Iterable[pb.DisplayPart]) -> str:
    """Return the letters of parts."""
    return "".join(each.content_id for each in parts)


PLAIN, HTML, IMAGE = label("P", "text/plain"), label("H", "text/html"), label("I", "image/png")
RFC_EXAMPLE = make_multipart(
    "mixed",
    label("A", "text/plain"),
    make_multipart(
        "mixed",
        make_multipart(
            "alternative",
            make_multipart(
                "mixed",
                label("B", "text/plain"),
                label("C", "image/jpeg"),
                label("D", "text/plain"),
            ),
            make_multipart("related", label("E", "text/html"), label("F", "image/jpeg")),
        ),
        label("G", "image/jpeg", "Content-Disposition: attachment"),
        label("H", "application/x-excel"),
        label("J", "message/rfc822"),
    ),
    label("K", "text/plain"),
)


async def test_bodies_and_attachments(viewer: Viewer) -> None:
    """Parts are sorted as RFC 8621 section 4.1.4 describes, and none is lost."""
    for raw, expected in (
        (RFC_EXAMPLE, ["ABCDK", "AEK", "CFGHJ"]),
        (PLAIN, ["P", "P", ""]),
        (HTML, ["H", "H", ""]),
        (label("F", "application/pdf"), ["", "", "F"]),
        (make_multipart("alternative", PLAIN, HTML, label("C", "text/calendar")), ["P", "H", "C"]),
        (make_multipart("alternative", HTML, IMAGE), ["H", "H", "I"]),
        (
            make_multipart("mixed", PLAIN, IMAGE, label("N", "text/plain; name=a")),
            ["PI", "PI", "N"],
        ),
        (make_multipart("alternative", make_multipart("mixed", PLAIN, HTML)), ["P", "P", "H"]),
    ):
        shown = await viewer.show(raw)
        lists = shown.text_body, shown.html_body, shown.attachments
        assert [list_labels(each) for each in lists] == expected


async def test_everything_is_decoded(viewer: Viewer) -> None:
    """The subject, the text, and the names, sizes and bytes of attachments are decoded."""
    inner = make_multipart("mixed", PLAIN, make_file("inner", b"nested"))
    raw = b"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n" + make_multipart(
        "mixed",
        make_part(
            "text/plain; charset=latin1",
            b"K=E4=\r\nse\r\n",
            "Content-Transfer-Encoding: quoted-printable",
        ),
        make_file("=?utf-8?q?M=C3=A4rz.pdf?=", b"\0\1\2\3"),
        make_part("message/rfc822; name*0*=utf-8''%E2%82; name*1*=%AC.eml", inner),
    )
    shown = await viewer.show(raw)
    assert shown.message.derived.envelope.subject == "Grüße"
    assert list(shown.text_body) == [
        pb.DisplayPart(
            part_id="1", media_type="text/plain", size_bytes=6, charset="latin1", text="Käse\n"
        )
    ]
    files = [(each.name, each.size_bytes) for each in shown.attachments]
    assert files == [("März.pdf", 4), ("€.eml", len(inner))]
    downloads = [await viewer.download(each) for each in ("1", "2", "3", "3.2")]
    assert downloads == [b"K\xe4se\r\n", b"\0\1\2\3", inner, b"nested"]
    [short] = (await viewer.show(raw, max_text_bytes=2)).html_body
    assert (short.text, short.text_truncated, short.encoding_problem) == ("K", True, False)


async def test_downloads_from_any_offset(viewer: Viewer) -> None:
    """A download can start anywhere in a part that spans several stored bodies."""
    content = random.Random(1).randbytes(MIB + 1)
    await viewer.show(make_multipart("mixed", make_file("a", content), make_part("a/b", content)))
    for part_id in ("1", "2"):
        for offset in (0, 1, 700_001, MIB, MIB + 1, 2**64 - 1):
            assert await viewer.download(part_id, offset) == content[offset:]


@pytest.mark.slow
async def test_the_largest_response_fits(viewer: Viewer) -> None:
    """Text and names that triple in UTF-8, and appear in both bodies, stay below 4 MiB."""
    text = make_part("text/plain; charset=cp1252", b"\x80" * MIB)
    image = b'Content-Type: image/png; name="' + b"\x80" * 2_000 + b'"\r\n\r\nx'
    shown = await viewer.show(make_multipart("mixed", text, text, *[image] * 2_000))
    assert shown.truncated
    assert shown.text_body == shown.html_body
    texts = [(each.text, each.text_truncated) for each in shown.text_body[:2]]
    assert texts == [("€" * (MIB // 3), True), ("", True)]
    assert 2.9 * MIB < shown.ByteSize() < 3.1 * MIB


async def test_malformed_mail(viewer: Viewer) -> None:
    """A missing boundary, an unknown encoding and deep nesting do not fail the call."""
    shown = await viewer.show(make_part("multipart/mixed; boundary=b", b"no parts"))
    assert shown.text_body[0].text == "no parts"
    shown = await viewer.show(make_part("text/plain", b"a\0", "Content-Transfer-Encoding: rot13"))
    assert (shown.text_body[0].text, shown.text_body[0].encoding_problem) == ("a\0", True)
    nested = HTML
    for _ in range(100):
        nested = make_multipart("mixed", nested)
    shown = await viewer.show(make_multipart("mixed", nested, PLAIN))
    assert (list_labels(shown.text_body), shown.truncated) == ("P", True)


async def test_errors_name_their_cause(viewer: Viewer) -> None:
    """A bad part ID, a missing part, a lost body and a missing message have distinct errors."""
    await viewer.show(RFC_EXAMPLE)
    for part_id in ("", "report.pdf", "1." * 5_000):
        error = await expect_error(viewer.download(part_id))
        assert isinstance(error, errors.BadFieldError)
        assert "part_id" in error.message
    for part_id in ("4", "2", "1.1"):
        error = await expect_error(viewer.download(part_id))
        assert isinstance(error, errors.BlobNotFoundError)
        assert f"has no part {part_id} " in error.message
    viewer.node.shard_of(ALICE).bodies.clear()
    request = pb.DownloadPartRequest(account_id=ALICE, message_id=viewer.message_id, part_id="1")
    first_response = viewer.stub.DownloadPart(request).read()
    assert isinstance(await expect_error(first_response), errors.BlobCorruptError)
    viewer.message_id = "Mzz"
    assert isinstance(await expect_error(viewer.download("1")), errors.MessageNotFoundError)


@pytest.mark.slow
async def test_samples_agree_with_the_email_package(viewer: Viewer) -> None:
    """The well-formed parts of the sample mail have the name, bytes and text that Python finds."""
    compared = 0
    for sample in Corpus(default_path()):
        raw = sample.raw.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        message = email.message_from_bytes(raw, policy=email.policy.default)
        if not raw or any(each.defects for each in message.walk()):
            continue
        shown = await viewer.show(raw)
        for part in (*shown.text_body, *shown.html_body, *shown.attachments):
            expected = message
            for number in part.part_id.split(".") if message.is_multipart() else ():
                expected = expected.get_payload(int(number) - 1)
            if expected.is_multipart() or part.encoding_problem:
                continue
            assert part.name == expected.get_filename(""), sample.name
            content = await viewer.download(part.part_id)
            assert content == expected.get_payload(decode=True), sample.name
            if part.text and "\ufffd" not in (text := expected.get_content()):
                assert part.text == text.replace("\r\n", "\n"), sample.name
            compared += 1
    assert compared >= 20


@pytest.mark.parametrize(
    ("parameters", "body", "expected"),
    [
        ("format=flowed", "one \ntwo\nthree\n", "one two\nthree\n"),
        ("format=Flowed; DelSp=Yes", "tok \nen  \nnext", "token next"),
        ("format=flowed", "> one \n> two \n>> three \nfour", "> one two \n>> three \nfour"),
        ("format=flowed", "bye \n-- \nAnna\n From \n >here", "bye \n-- \nAnna\nFrom >here"),
        ("format=flowed", "\n>\none \n\ntwo", "\n>\none \ntwo"),
        ("delsp=yes", "one \ntwo", "one \ntwo"),
    ],
)
async def test_flowed_text(viewer: Viewer, parameters: str, body: str, expected: str) -> None:
    """Soft line breaks are removed, but not across quote depths or before a signature."""
    raw = make_part(f"text/plain; {parameters}", body.replace("\n", "\r\n").encode())
    assert (await viewer.show(raw)).text_body[0].text == expected


@pytest.mark.parametrize(("start", "body_id"), [("<root>", "2"), ("root", "2"), ("<none>", "1")])
async def test_the_root_of_related_parts(viewer: Viewer, start: str, body_id: str) -> None:
    """The parameter `start` names the body, and the first part is the default."""
    parts = [make_part("text/html", b"x", f"Content-ID: <{name}>") for name in ("frame", "root")]
    shown = await viewer.show(make_multipart(f'related; start="{start}"', *parts))
    assert [each.part_id for each in shown.html_body] == [body_id]
    assert len(shown.attachments) == 1


async def test_the_preview_has_the_displayed_text(viewer: Viewer) -> None:
    """Both choose the same root of related parts, and remove the same soft line breaks."""
    image = make_part("image/png")
    other = make_part("text/plain", b"Other")
    root = make_part("text/html", b"Hello", "Content-ID: <root>")
    for raw in (
        make_multipart('related; type="text/html"', image, other, root),
        make_multipart('related; start="<root>"', other, root),
        make_multipart("related", image, root),
        make_part("text/plain; format=flowed; DelSp=Yes", b"Hel \r\nlo"),
    ):
        shown = await viewer.show(raw)
        assert [each.text for each in shown.html_body] == ["Hello"]
        assert shown.message.derived.preview == "Hello"


async def test_opaque_signed_mail(viewer: Viewer) -> None:
    """The signed content is displayed and previewed, and its files can be downloaded."""
    entity = make_multipart("mixed", make_part("text/plain", b"Hello"), make_file("a.bin", b"\0\1"))
    shown = await viewer.show(make_signed(entity))
    assert shown.text_body[0].text == shown.message.derived.preview == "Hello"
    assert shown.message.derived.has_attachment
    assert [each.name for each in shown.attachments] == ["a.bin", "smime.p7m"]
    assert await viewer.download(shown.attachments[0].part_id) == b"\0\1"
    assert entity in await viewer.download(shown.attachments[1].part_id)


@pytest.mark.parametrize("before", [[], [make_part("text/plain")]])
async def test_a_signed_file_is_an_attachment(viewer: Viewer, before: list[bytes]) -> None:
    """A signed document is not mistaken for signed mail."""
    raw = make_multipart("mixed", *before, make_signed(b"%PDF", "invoice.pdf.p7m"))
    shown = await viewer.show(raw)
    assert shown.message.derived.has_attachment
    assert [each.name for each in shown.attachments] == ["invoice.pdf.p7m"]


@pytest.mark.parametrize("is_encoded", [False, True])
async def test_an_attached_message_is_opened(viewer: Viewer, is_encoded: bool) -> None:
    """A part ID selects the header, the text and the files of an attached message."""
    entity = make_multipart("mixed", make_part("text/plain", b"Inner"), make_file("a.bin", b"abc"))
    inner = b"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n" + entity
    attached = make_file("a.eml", inner) if is_encoded else make_part("message/rfc822", inner)
    raw = b"Subject: Outer\r\n" + make_multipart("mixed", make_part("text/plain"), attached)
    shown = await viewer.show(raw, part_id="2", header_names=["SUBJECT"])
    assert shown.attached_envelope.subject == "Grüße"
    assert [(each.name, each.value) for each in shown.headers] == [("subject", "Grüße")]
    assert shown.text_body[0].text == "Inner"
    assert await viewer.download(shown.attachments[0].part_id) == b"abc"
    for part_id in ("1", "3"):
        error = await expect_error(viewer.show(raw, part_id=part_id))
        assert isinstance(error, errors.BlobNotFoundError)


async def test_header_fields_are_bounded(viewer: Viewer) -> None:
    """Fields are unfolded and keep their order, and a huge header is reported as truncated."""
    raw = b"List-Id: a\r\n b\r\nX: 1\r\nList-Id: c\r\n\r\nList-Id: body"
    shown = await viewer.show(raw, header_names=["list-id"])
    assert [each.value for each in shown.headers] == ["a b", "c"]
    shown = await viewer.show((b"X: " + b"\xff" * 900 + b"\r\n") * 200 + raw, header_names=["*"])
    assert shown.truncated
    assert 200_000 < shown.ByteSize() < 300_000


async def test_html_is_converted_to_text(viewer: Viewer) -> None:
    """The text keeps paragraphs, lists, quotations and links, also after long styles."""
    html = (
        f"<style>{'p{}' * 9_000}</style><p>Hello\n <b>An</b>na,<br>see "
        '<a href="https://example.org/?a&amp;b">this</a>.</p><ul><li>one<li>1 &lt; 2</ul>'
        "<blockquote>Why?</blockquote><pre>a\n  b</pre><table><tr><td>x<td>y</table>"
    )
    raw = make_part("text/html", html.encode())
    shown = await viewer.show(raw, convert_html=True, max_text_bytes=200)
    assert shown.text_body[0].text == (
        "Hello Anna,\nsee this <https://example.org/?a&b>.\n\n- one\n- 1 < 2\n\n> Why?\n\n"
        "a\n  b\n\nx y"
    )
    assert shown.text_body[0].media_type == "text/plain"
    assert shown.html_body[0].media_type == "text/html"


@pytest.mark.parametrize(
    ("charset", "body"),
    [("iso-2022-jp", b'\x1b$B-!-j|b$"\x1b(B'), ("euc-jp", b"\xad\xa1\xad\xea\xfc\xe2\xa4\xa2")],
)
async def test_japanese_vendor_characters(viewer: Viewer, charset: str, body: bytes) -> None:
    """The characters that Windows adds to JIS X 0208 are decoded."""
    shown = await viewer.show(make_part(f"text/plain; charset={charset}", body))
    assert shown.text_body[0].text == shown.message.derived.preview == "①㈱髙あ"
    assert not shown.text_body[0].encoding_problem


@pytest.mark.parametrize("padding", ["<td>&nbsp;</td>", "&zwnj;&nbsp;", "<td>&#847; &shy;</td>"])
async def test_padding_does_not_fill_the_preview(viewer: Viewer, padding: str) -> None:
    """The preview shows the text that follows empty cells and invisible characters."""
    shown = await viewer.show(make_part("text/html", f"{padding * 500}<p>Your order".encode()))
    assert shown.message.derived.preview == "Your order"

"""Tests of the snippets that SearchMessages returns, through the client and a real node."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator

import grpc
import pytest
from tests.unit.node.services.test_node import expect_error
from tests.unit.node.services.test_search import Filter, filter_list, header, text

from mailraft.client import AsyncClient, Client
from mailraft.node.services.reading import snippets
from mailraft.v1 import message_service_pb2_grpc
from mailraft.v1 import search_pb2 as pb
from mailraft.wire import errors
from mime_mail import make_multipart, make_part
from served_node import serve_node

ANY, BODY, SUBJECT = pb.TEXT_FIELD_ANY, pb.TEXT_FIELD_BODY, pb.TEXT_FIELD_SUBJECT
OFFER = b"From: ann@example.org\r\nSubject: Red sofa\r\n\r\nThe red sofa is sold.\r\n"


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the address of a node that all tests in this module share."""
    with serve_node(tmp_path_factory.mktemp("node")) as node_address:
        yield node_address


@pytest.fixture
async def mail(address: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node on which alice has an account."""
    async with AsyncClient(address, insecure=True) as client:
        await client.create_account("alice")
        yield client
        await client.delete_account("alice", force=True)


def highlight(excerpt: pb.Excerpt) -> str:
    """Return the text of an excerpt with its matches in brackets."""
    marked = excerpt.text
    for each in reversed(excerpt.matches):
        marked = f"{marked[: each.start]}[{marked[each.start : each.end]}]{marked[each.end :]}"
    return marked


async def find_snippet(mail: AsyncClient, only: Filter) -> tuple[str, str]:
    """Return the highlighted subject and body of the only message that matches."""
    page = await mail.search_messages("alice", only, snippets=True)
    [message] = page.messages
    return highlight(page.snippets[message.id].subject), highlight(page.snippets[message.id].body)


def negate(*conditions: Filter) -> Filter:
    """Return a filter that matches if none of the conditions holds."""
    return Filter(none_of=filter_list(*conditions))


async def test_conditions_are_highlighted_in_their_fields(mail: AsyncClient) -> None:
    """Only the conditions that search a field are highlighted in it, unless they are negated."""
    await mail.append("alice", [OFFER])
    red, sofa = text(BODY, "red"), text(SUBJECT, "SOFA")
    sold_and_blue = Filter(all_of=filter_list(text(BODY, "sold"), text(BODY, "blue")))
    for only, expected in [
        (text(ANY, "red"), ("[Red] sofa", "The [red] sofa is sold.")),
        (text(pb.TEXT_FIELD_WHOLE, "sold"), ("", "The red sofa is [sold].")),
        (Filter(all_of=filter_list(red, sofa)), ("Red [sofa]", "The [red] sofa is sold.")),
        (header("Subject", "red"), ("[Red] sofa", "")),
        (text(pb.TEXT_FIELD_FROM, "e"), ("", "")),
        (Filter(not_keyword="$seen"), ("", "")),
        (Filter(all_of=filter_list(red, negate(sold_and_blue))), ("", "The [red] sofa is sold.")),
        (negate(negate(red)), ("", "The [red] sofa is sold.")),
    ]:
        assert await find_snippet(mail, only) == expected, only
    assert not (await mail.search_messages("alice", red)).snippets


@pytest.mark.parametrize(
    ("fields", "body", "expected"),
    [
        (
            "text/plain; charset=latin-1\r\nContent-Transfer-Encoding: quoted-printable",
            b"Viele Gr=FC=\r\n=DFe!",
            "Viele [Grüße]!",
        ),
        (
            "text/plain; charset=utf-16\r\nContent-Transfer-Encoding: base64",
            base64.b64encode("😀 GRÜSSE".encode("utf-16")),
            "😀 [GRÜSSE]",
        ),
        (
            "text/html",
            b"<style>grusse</style><p>&lt;b&gt;</p>\r\n  <p>Gr<b>&uuml;</b>&szlig;e</p>",
            "<b> [Grüße]",
        ),
    ],
    ids=["quoted-printable", "base64", "html"],
)
async def test_text_is_decoded(mail: AsyncClient, fields: str, body: bytes, expected: str) -> None:
    """Snippets show the text that a reader sees, and their ranges count code points."""
    head = f"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?= aus Wien\r\nContent-Type: {fields}\r\n\r\n"
    await mail.append("alice", [head.encode() + body])
    assert await find_snippet(mail, text(ANY, "grusse")) == ("[Grüße] aus Wien", expected)


async def test_uploaded_message(mail: AsyncClient) -> None:
    """A message that is stored in several parts has a snippet too."""
    await mail.append("alice", [OFFER + b"filler\r\n" * 300_000])
    _, body = await find_snippet(mail, text(BODY, "sold"))
    assert body.startswith("The red sofa is [sold]. filler")


@pytest.mark.parametrize(
    ("limit", "value", "size"),
    [("SNIPPETS_MAX", 3, 3), ("READ_MAX_BYTES", 2 * len(OFFER), 2), ("TIME_SHARE", 0, 1)],
)
async def test_page_ends_at_a_limit(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, size: int
) -> None:
    """A page ends at each limit of snippets, and the following pages return the other messages."""
    monkeypatch.setattr(snippets, limit, value)
    stored = await mail.append("alice", [OFFER] * 7)
    for sort in ([], [pb.SortKey(property=pb.SORT_PROPERTY_SUBJECT)]):
        found, token = [], ""
        for _ in range(-(-len(stored) // size)):
            page = await mail.search_messages(
                "alice", text(BODY, "red"), page_token=token, snippets=True, sort=sort
            )
            assert list(page.snippets) == [each.id for each in page.messages]
            assert len(page.messages) <= size
            found += page.snippets
            token = page.next_page_token
        assert not token
        assert sorted(found) == sorted(each.message_id for each in stored)


async def test_account_is_replaced_during_the_call(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snippet never shows the mail of a later account that has the same name."""
    await mail.append("alice", [OFFER])
    add_snippets, loop = snippets.add_snippets, asyncio.get_running_loop()

    async def replace_account() -> None:
        await mail.delete_account("alice", force=True)
        await mail.create_account("alice")
        await mail.append("alice", [b"Subject: new\r\n\r\nA red secret.\r\n"])

    async def replace_account_first(*arguments):  # This runs in the node's thread.
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(replace_account(), loop))
        return await add_snippets(*arguments)

    monkeypatch.setattr(snippets, "add_snippets", replace_account_first)
    assert await find_snippet(mail, text(ANY, "red")) == ("[Red] sofa", "")


async def test_snippets_need_messages(address: str, mail: AsyncClient) -> None:
    """A request for both UIDs only and snippets is rejected."""
    request = pb.SearchMessagesRequest(
        account_id="alice",
        mailbox_id=(await mail.find_mailbox("alice", "INBOX")).id,
        sort=[pb.SortKey(property=pb.SORT_PROPERTY_UID)],
        uids_only=True,
        include_snippets=True,
    )
    async with grpc.aio.insecure_channel(address) as channel:
        stub = message_service_pb2_grpc.MessageServiceStub(channel)
        error = await expect_error(stub.SearchMessages(request))
    assert isinstance(error, errors.BadFieldError)
    assert "include_snippets" in error.message


def test_blocking_client(address: str) -> None:
    """The blocking client returns snippets too."""
    with Client(address, insecure=True) as client:
        client.create_account("bob")
        [stored] = client.append("bob", [OFFER])
        page = client.search_messages("bob", text(ANY, "sofa"), snippets=True)
        assert highlight(page.snippets[stored.message_id].subject) == "Red [sofa]"


async def test_a_snippet_shows_one_alternative(mail: AsyncClient) -> None:
    """The text is not followed by its HTML version, which is used if only that matches."""
    html = make_multipart("related", make_part("text/html", b"<p>The red sofa is sold."))
    plain = make_part("text/plain", b"The sofa is sold.")
    await mail.append("alice", [make_multipart("alternative", plain, html)])
    assert await find_snippet(mail, text(BODY, "sofa")) == ("", "The [sofa] is sold.")
    assert await find_snippet(mail, text(BODY, "red")) == ("", "The [red] sofa is sold.")

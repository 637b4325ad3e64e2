"""Parsing the message IDs in In-Reply-To and References, as various mail clients write them."""

from __future__ import annotations

import pytest
from tests.unit.node.services.test_node import ALICE, item, start_fake_node

from mailraft.mime.message_ids import parse_ids, parse_in_reply_to
from mailraft.node.services.mime.derive import derive

DATE = '"Fri, 5 Jun 2009 09:30:00 +0200"'


@pytest.mark.parametrize(
    ("value", "ids"),
    [
        ("<1@x.org>", "1@x.org"),
        ("<1@x.org> <2@x.org>", "1@x.org 2@x.org"),
        ("<1@x.org>,\t<2@x.org>", "1@x.org 2@x.org"),
        ("1@x.org", "1@x.org"),
        # These forms come from exmh and MH, Gnus, elm, Emacs and Z-Mail.
        (f"Message from Eve Dow <eve@x.org> of {DATE}. <1@x.org>", "1@x.org"),
        (f"Message from Eve Dow <eve@x.org> of {DATE}.", ""),
        (f"Your message of {DATE}. <morning@x.org>", "morning@x.org"),
        (f'<1@x.org> ("Eve Dow"\'s message of {DATE})', "1@x.org"),
        ("<1@x.org> from Eve Dow <eve@x.org> at Jun 5, 9 09:30:00 am", "1@x.org"),
        (f"<1@x.org> (message from Eve Dow <eve@x.org> on {DATE})", "1@x.org"),
        ('Eve Dow <eve@x.org>\n "Re: Garden" (Jun  5,  9:30am)', ""),
        ("Eve Dow <eve@x.org>", ""),
        ("eve@x.org", ""),
        ("eve@x.org (Eve Dow)", ""),
        # These IDs are encoded or folded.
        ("=?utf-8?q?=3C1=40x=2Eorg=3E?=", "1@x.org"),
        ("=?us-ascii?Q?=3C1=40x=2E?=\n =?us-ascii?Q?org=3E?=", "1@x.org"),
        ("&lt;1@x.org&gt;", "1@x.org"),
        ("%3C1%40x.org%3E", "1@x.org"),
        ("<1.long\n id@x.org>", "1.longid@x.org"),
        ("<>", ""),
        ("", ""),
    ],
)
def test_in_reply_to_formats(value: str, ids: str) -> None:
    """Parsing In-Reply-To yields its message IDs, but not the address of a person."""
    assert parse_in_reply_to(value) == ids.split()


def test_ids_of_other_fields() -> None:
    """Parsing References or Message-ID yields all IDs, but not a phrase in angle brackets."""
    assert parse_ids("<a@x.org> <b@x.org>") == ["a@x.org", "b@x.org"]
    assert parse_ids("<your mail> <odd>") == ["odd"]
    assert parse_ids("a@x.org") == ["a@x.org"]
    assert parse_ids("of yesterday") == []


def test_recipient_address_is_not_a_message_id() -> None:
    """The address of a recipient is removed from the In-Reply-To and References IDs."""
    header = "From: Ann <ann@x.org>\nTo: Eve Dow <Eve7@x.org>\n"
    derived = derive(f"{header}In-Reply-To: <eve7@x.org> <1@x.org>\n\n".encode())
    assert list(derived.envelope.in_reply_to) == ["1@x.org"]
    derived = derive(f"{header}References: <0@x.org> <eve7@x.org> <1@x.org>\n\n".encode())
    assert list(derived.references) == ["0@x.org", "1@x.org"]


async def test_replies_to_one_person_stay_in_separate_threads() -> None:
    """Each reply joins the thread of its parent message, however the parent's ID is encoded."""
    in_reply_to_values = (
        f"Message from Eve Dow <eve@x.org> of {DATE}. <{{}}@x.org>",
        "=?utf-8?q?=3C{}=40x=2Eorg=3E?=",
        "<{}@x.org> from Eve Dow <eve@x.org> at Jun 5, 9 09:30:00 am",
    )
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        raws = [f"Subject: a\nMessage-ID: <{n}@x.org>\n\nx".encode() for n in range(3)]
        first = await calls.append(ALICE, *map(item, raws))
        for each in in_reply_to_values:
            raws = [f"Subject: b\nIn-Reply-To: {each.format(n)}\n\nx".encode() for n in range(3)]
            response = await calls.append(ALICE, *map(item, raws))
            assert [m.thread_id for m in response.messages] == [m.thread_id for m in first.messages]

"""Which messages another one answers, as mail programs have written it."""

from __future__ import annotations

import pytest
from tests.unit.node.services.test_node import ALICE, item, running

from mailraft.mime.message_ids import answered, ids_of
from mailraft.node.services.mime.derive import derive

DATE = '"Fri, 5 Jun 2009 09:30:00 +0200"'


@pytest.mark.parametrize(
    ("value", "ids"),
    [
        ("<1@x.org>", "1@x.org"),
        ("<1@x.org> <2@x.org>", "1@x.org 2@x.org"),
        ("<1@x.org>,\t<2@x.org>", "1@x.org 2@x.org"),
        ("1@x.org", "1@x.org"),
        # exmh and MH, Gnus, elm, Emacs, Z-Mail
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
        # encoded
        ("=?utf-8?q?=3C1=40x=2Eorg=3E?=", "1@x.org"),
        ("=?us-ascii?Q?=3C1=40x=2E?=\n =?us-ascii?Q?org=3E?=", "1@x.org"),
        ("&lt;1@x.org&gt;", "1@x.org"),
        ("%3C1%40x.org%3E", "1@x.org"),
        ("<1.long\n id@x.org>", "1.longid@x.org"),
        ("<>", ""),
        ("", ""),
    ],
)
def test_what_is_answered(value: str, ids: str) -> None:
    """The message ids that an In-Reply-To has, and no address of a person."""
    assert answered(value) == ids.split()


def test_ids_of_other_fields() -> None:
    """All of them; a phrase in < > is none."""
    assert ids_of("<a@x.org> <b@x.org>") == ["a@x.org", "b@x.org"]
    assert ids_of("<your mail> <odd>") == ["odd"]
    assert ids_of("a@x.org") == ["a@x.org"]
    assert ids_of("of yesterday") == []


def test_who_is_answered_is_no_message() -> None:
    """An address that the mail goes to is no id, though it stands where one belongs."""
    header = "From: Ann <ann@x.org>\nTo: Eve Dow <Eve7@x.org>\n"
    derived = derive(f"{header}In-Reply-To: <eve7@x.org> <1@x.org>\n\n".encode())
    assert list(derived.envelope.in_reply_to) == ["1@x.org"]
    derived = derive(f"{header}References: <0@x.org> <eve7@x.org> <1@x.org>\n\n".encode())
    assert list(derived.references) == ["0@x.org", "1@x.org"]


async def test_answers_to_one_person_stay_apart() -> None:
    """Each joins the thread of the message that it answers, encoded as its id may be."""
    answers = (
        f"Message from Eve Dow <eve@x.org> of {DATE}. <{{}}@x.org>",
        "=?utf-8?q?=3C{}=40x=2Eorg=3E?=",
        "<{}@x.org> from Eve Dow <eve@x.org> at Jun 5, 9 09:30:00 am",
    )
    async with running() as (_, calls):
        await calls.create(ALICE)
        raws = [f"Subject: a\nMessage-ID: <{n}@x.org>\n\nx".encode() for n in range(3)]
        first = await calls.append(ALICE, *map(item, raws))
        for each in answers:
            raws = [f"Subject: b\nIn-Reply-To: {each.format(n)}\n\nx".encode() for n in range(3)]
            told = await calls.append(ALICE, *map(item, raws))
            assert [m.thread_id for m in told.messages] == [m.thread_id for m in first.messages]

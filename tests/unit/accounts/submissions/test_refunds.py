"""Mail that is cancelled before its first attempt does not use up the sending limit."""

from __future__ import annotations

import asyncio

import pytest

from mailraft.accounts.submissions import acceptance, counting
from mailraft.accounts.submissions.limits import DAY_MS, HOUR_MS, SendingUsage, set_limits
from mailraft.client import errors
from mailraft.v1.document_pb2 import Document
from sending_site import ANN, TOMORROW_MS, SendingSite


async def test_a_cancellation_is_refunded_once(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a concurrent nor a repeated cancellation frees the recipients of other mail."""
    time_ms = counting.now_ms()
    monkeypatch.setattr(acceptance, "now_ms", lambda: time_ms)
    monkeypatch.setattr(counting, "choose_counting_time_ms", lambda *_: time_ms)
    await set_limits(site.client, ANN, {"per_hour": 4})
    await site.send()
    sent = await site.send(send_time_ms=TOMORROW_MS)
    await asyncio.gather(site.cancel(sent.id), site.cancel(sent.id))
    await site.cancel(sent.id)
    await site.send()
    with pytest.raises(errors.RateLimitedError):
        await site.send()


@pytest.mark.parametrize("hours", [0, 1, 5, 30])
def test_a_refund_frees_no_later_mail(hours: int) -> None:
    """Otherwise an account could save up its limit in scheduled mail."""
    counted_ms = DAY_MS + 1
    time_ms = counted_ms + hours * HOUR_MS
    put = SendingUsage(None, counted_ms).build_put(7)
    put = SendingUsage(Document(content=put.content), time_ms).build_put(3)
    put = SendingUsage(Document(content=put.content), time_ms).build_refund(7, counted_ms)
    usage = SendingUsage(Document(content=put.content), time_ms)
    assert usage.count(HOUR_MS) == usage.count(DAY_MS) == 3

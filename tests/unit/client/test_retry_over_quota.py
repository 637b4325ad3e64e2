"""A retry is recognized before the quota is checked."""

from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, errors
from mailraft.client.ids import request_ids


@pytest.mark.slow
@pytest.mark.parametrize("level", [3, 4])
@pytest.mark.parametrize("lines", [10, 70_000], ids=["inline", "uploaded"])
async def test_a_retry_into_a_full_account(tmp_path: Path, level: int, lines: int) -> None:
    """A retry gets the original result, even with fewer recipients, while new messages are
    rejected.
    """
    raw = b"Subject: hello\r\n\r\n" + b"0123456789abcde\n" * lines
    async with run_single_node(tmp_path, level) as node, AsyncClient(node, insecure=True) as mail:
        for name in ("alice", "bob", "carol"):
            await mail.create_account(name, max_bytes=len(raw) * 3 // 2)
        delivery, append = request_ids.next(), request_ids.next()
        first = await mail.deliver(raw, ["alice", "bob"], request_id=delivery)
        again = await mail.deliver(raw, ["bob"], request_id=delivery)
        assert again.recipients[0].message_id == first.recipients[1].message_id
        appended = await mail.append("carol", [raw], request_id=append)
        assert await mail.append("carol", [raw], request_id=append) == appended
        with pytest.raises(errors.OverQuotaError):
            await mail.deliver(raw, ["bob"])
        with pytest.raises((errors.OverQuotaError, errors.RequestIdReusedError)):
            await mail.deliver(raw.replace(b"hello", b"other"), ["bob"], request_id=delivery)
        assert (await mail.get_account("bob")).usage.messages == 1

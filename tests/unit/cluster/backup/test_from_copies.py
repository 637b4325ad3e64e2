"""Tests of `restore account --from-copy`, and of what `unsafe drop-copies` says about a copy."""

from __future__ import annotations

import pytest

from recovered_site import RecoveredSite, hash_files

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(tmp_path):
    """Yield a site on which alice has the message "old", and whose expunged mail is purged."""
    async with RecoveredSite(tmp_path) as site:
        await site.client.create_account("alice")
        [site.old_id] = await site.deliver("alice", "old")
        yield site


async def test_lost_mail_is_previewed_and_restored_once(site):
    """Surviving UIDs stay, the copy is not modified, and `drop-copies` follows the progress."""
    await site.cut()
    await site.deliver("alice", "lost 1", "lost 2")
    old = await site.save()
    await site.recover()
    await site.deliver("alice", "new")
    kept = site.keep(old)
    before = await site.list_uids("alice")
    [found] = await site.check_copies()
    assert (found["state"], found["missing"]) == ("missing", {"alice": 2})
    files = hash_files(old) | hash_files(kept)
    preview = await site.restore(old, "--all --dry-run")
    assert "INBOX: 2 messages\n  lost 1\n  lost 2\n" in preview
    assert await site.list_uids("alice") == before
    assert "appended=2" in await site.restore(kept)
    for copy in (old, kept, site.data_dir(1)):
        assert "appended=0" in await site.restore(copy, "alice")
    assert hash_files(old) | hash_files(kept) == files
    assert await site.list_mail("alice") == {"INBOX": ["lost 1", "lost 2", "new", "old"]}
    assert before["INBOX"].items() <= (await site.list_uids("alice"))["INBOX"].items()
    [found] = await site.check_copies()
    assert found["state"] == "none"

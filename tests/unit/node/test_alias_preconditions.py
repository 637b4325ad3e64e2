"""Tests the preconditions of SetAlias and DeleteAlias."""

from __future__ import annotations

import pytest

from mailraft.v1 import login_pb2
from mailraft.wire import errors
from mailraft.wire.alias_etags import compute_alias_etag
from renamed_site import open_site, run_with_writes


async def test_only_an_unchanged_alias_is_written(tmp_path, monkeypatch):
    """A write with an outdated etag fails, also after the alias was deleted."""
    async with open_site(tmp_path, monkeypatch) as site:
        client = site.client
        await client.set_alias("info", ["ann", "bob"], if_absent=True)
        first = await client.get_alias("info")
        await client.set_alias("info", ["bob"], etag=first.etag, keep_created_time=True)
        for condition in ({"if_absent": True}, {"etag": first.etag}, {"etag": ""}):
            with pytest.raises(errors.EtagMismatchError):
                await client.set_alias("info", ["eve"], **condition)
        for condition in ({"if_absent": True, "etag": first.etag}, {"keep_created_time": True}):
            with pytest.raises(errors.BadFieldError):
                await client.set_alias("info", ["eve"], **condition)
        with pytest.raises(errors.EtagMismatchError):
            await client.delete_alias("info", etag=first.etag)
        [second] = [each async for each in client.list_aliases()]
        assert second.targets == ["bob"]
        assert second.created_time_ms == first.created_time_ms
        await client.delete_alias("info", etag=second.etag)
        with pytest.raises(errors.EtagMismatchError):
            await client.set_alias("info", ["eve"], etag=second.etag)


async def test_no_precondition_reaches_an_older_node(tmp_path, monkeypatch):
    """Below level 6, the client sends no precondition, and a node proposes none."""

    async def fail(*_):
        pytest.fail("the client has sent the request")

    async with open_site(tmp_path, monkeypatch, 5) as site:
        client = site.client
        await client.set_alias("info", ["ann"])
        assert not (await client.get_alias("info")).etag
        for condition in ({"if_absent": True}, {"etag": "1"}, {"etag": ""}):
            with pytest.raises(errors.FeatureNotEnabledError):
                await run_with_writes(client.set_alias("info", ["eve"], **condition), fail)
        with pytest.raises(errors.FeatureNotEnabledError):
            await run_with_writes(client.delete_alias("info", etag="1"), fail)
        request = login_pb2.SetAliasRequest(account_id="info", targets=["eve"], if_absent=True)
        with pytest.raises(errors.FeatureNotEnabledError):
            await client._write_by_name(request, {})


def test_the_etag_is_the_same_in_every_release():
    """Replicas of different releases must decide a precondition alike."""
    assert compute_alias_etag(["ann", "jörg"], 7) == "02ba93e509a38afcd15d6e4e868b8809"

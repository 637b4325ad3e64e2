"""Admins can log in and relieve a full disk over HTTP."""

import pytest

from mailraft.client import PutDocument, errors
from mailraft.node.engine.backend import DiskUsage
from web_site import run_web_site


async def test_administration_works_while_the_disk_is_full(tmp_path, monkeypatch):
    """Even the first admin, second factor and token can be created, but no other data."""
    async with run_web_site(tmp_path) as site:
        for name in ("root", "ann", "bob"):
            await site.add_user(f"{name}@example.org")
        site.node._space.update(DiskUsage(1 << 30, 0))
        monkeypatch.setattr(site.node._space, "update", lambda _: None)
        monkeypatch.setattr(site, "add_user", lambda name, *_: site.store.get_account(name))
        with pytest.raises(errors.DiskFullError):
            await site.store.write_documents("ann@example.org", [PutDocument("notes/1")])

        admin = await site.log_in_admin("root@example.org")
        path = "/admin/accounts/delete?name=bob@example.org"
        assert (await admin.post(path, confirmation="bob@example.org")).status == 303
        with pytest.raises(errors.AccountNotFoundError):
            await site.store.get_account("bob@example.org")

        api = await site.use_token()
        path = "/api/v1/accounts/ann@example.org"
        assert (await api.send("PUT", f"{path}/quota", json={"max_bytes": 1})).status == 200
        assert (await api.send("PATCH", path, json={"disabled": True})).status == 200
        assert (await api.send("DELETE", path)).status == 204

"""Tests that the processes of 0.8.0 set and remove their attributes in an upgraded cluster."""

import asyncio
import imaplib
import socket
import subprocess

import aiohttp
import pytest
from tests.compat.upgrade.release import install_release
from tests.compat.upgrade.versions import TREE_PYTHON, VersionedCluster
from tests.system.faults import armed

from mailraft.client import Consistency
from mailraft.cluster.local.cluster import LocalOptions
from mailraft.wire import reserved_attributes as keys
from managesieve_client import PASSWORD, PASSWORD_HASH

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

OWN = {"crm.customer": "4711"}


class ReleasedSite(VersionedCluster):
    """A cluster whose gateway, web process and commands also belong to the release."""

    def _make_gateway(self):
        return self._versioned(super()._make_gateway())

    def _make_web(self):
        return self._versioned(super()._make_web())

    async def run_command(self, *arguments, python=None):
        """Run a command, and return its output."""
        connection = ("--server", self.router_address, "--insecure")
        command = (python or self.python, "-P", "-m", armed.CLI, *arguments, *connection)
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def change_subscriptions(self, name):
        """Subscribe to two names without a mailbox, and unsubscribe from one of them."""
        host, port = self.imap_address.split(":")
        with imaplib.IMAP4(host, int(port)) as imap:
            imap.login(name, PASSWORD)
            for path in ("Kept", "Gone"):
                assert imap.subscribe(path)[0] == "OK"
            assert imap.unsubscribe("Gone")[0] == "OK"


async def check_writers(site, mail, domain, old_server):
    """Set and remove attributes with the commands, the web process and the gateway."""
    ann = f"ann@{domain}"
    amy = f"amy@{domain}"
    forwarding = (keys.FORWARD, keys.FORWARD_TIME)

    async def expect(*reserved, name=ann):
        account = await mail.get_account(name, consistency=Consistency.LEASE)
        assert set(account.attributes) == {*OWN, *reserved}

    await site.run_command("migration", "start", domain, old_server)
    await mail.create_account(ann, attributes=OWN)
    await mail.set_password(ann, PASSWORD_HASH)
    await mail.update_mailbox(ann, "INBOX", attributes=OWN)
    await site.run_command("migration", "move", ann, "--no-import", "--wait", "0")
    await site.run_command("migration", "move-back", ann, "--wait", "0")
    await expect()
    await site.run_command("migration", "move", ann, "--no-import", "--wait", "0")
    await site.run_command("account", "update", ann, "--personal-name", "Ann")
    await site.run_command("alias", "set", ann, ann, "zoe@remote.test")
    await expect(keys.MIGRATION, keys.PERSONAL_NAME, *forwarding)
    await site.run_command("account", "update", ann, "--personal-name", "")
    await site.run_command("alias", "delete", ann)
    await expect(keys.MIGRATION)

    key_file = site.folder / "web" / "web.secret"
    token = await site.run_command(
        "token", "create", domain, "--domain", domain, "--key-file", key_file
    )
    headers = {"Authorization": f"Bearer {token}"}
    url = f"{site.web_url}/api/v1/accounts/{ann}/forwarding"
    await mail.create_account(f"bob@{domain}")
    async with aiohttp.ClientSession(headers=headers, raise_for_status=True) as web:
        async with web.put(url, json={"targets": [f"bob@{domain}"]}):
            await expect(keys.MIGRATION, keys.FORWARD_NO_SEND_AS, *forwarding)
        async with web.put(url, json={"targets": []}):
            await expect(keys.MIGRATION)

    await asyncio.to_thread(site.change_subscriptions, ann)
    await site.run_command("account", "rename", ann, amy, "--yes")
    await expect(keys.MIGRATION, name=amy)
    inbox = await mail.get_mailbox(amy, "INBOX")
    assert set(inbox.attributes) == {*OWN, keys.DEFAULT_MAILBOXES, "imap-subscribed:Kept"}


async def test_released_writers_work_before_and_after_finalization(tmp_path):
    """Only the node is upgraded."""
    options = LocalOptions(nodes=1, shards=1, insecure=True, imap_port=0, lmtp_port=0, web_port=0)
    async with ReleasedSite(tmp_path, options, install_release("0.8.0").python, 7) as site:
        await site.wait_ready()
        await site.restart_with(1, TREE_PYTHON)
        async with site.client(deadline_s=60) as mail:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                old_server = f"127.0.0.1:{listener.getsockname()[1]}"
                await check_writers(site, mail, "before.test", old_server)
                await site.run_command("upgrade", "finalize", "--yes", python=TREE_PYTHON)
                await check_writers(site, mail, "after.test", old_server)
            account = await mail.update_account("amy@before.test", attributes={})
            assert set(account.attributes) == {keys.MIGRATION}

"""Stored domains behind a real Postfix, and across a split, a backup and a restore."""

from __future__ import annotations

import asyncio
import smtplib
from contextlib import AsyncExitStack

import aiohttp
import pytest

import postfix_instance
from local_up import invoke, run_up
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.client import Consistency
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.setup.host_files import postfix_settings
from mailraft.node.common.interfaces import META_GROUP
from mailraft.web.records.links import create_login_link
from three_nodes import ThreeNodes, wait_until
from web_site import WEB_KEY, WebVisitor

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ANNA = "anna@tenant.example"


async def send(postfix, recipient):
    """Send a message to Postfix, and return the reply code of MAIL or RCPT."""

    def converse():
        with smtplib.SMTP("127.0.0.1", postfix.smtp_port, "client", timeout=120) as smtp:
            try:
                smtp.sendmail("sender@example.com", [recipient], "Subject: test\r\n\r\n")
            except smtplib.SMTPRecipientsRefused as error:
                return error.recipients[recipient][0]
            except smtplib.SMTPSenderRefused as error:
                return error.smtp_code
            return 250

    code = await asyncio.to_thread(converse)
    await postfix.wait_for_empty_queue()
    return code


async def start_nodes(stack, directory):
    """Start three nodes, of which only n3 has a replica of the meta group."""
    nodes = ThreeNodes(directory)
    mapfile.add_meta(nodes.map)
    for replica in list(nodes.map.meta.replicas):
        if replica.node_id != 3:
            nodes.map.meta.replicas.remove(replica)
    return await stack.enter_async_context(nodes)


async def start_gateway(nodes, listeners):
    """Start a gateway with a client of its own, whose only configured domain is example.org."""
    return await nodes.start_gateway(
        name="mail.example.org",
        domains=["example.org"],
        lmtp=listeners["lmtp"],
        postfix_maps=listeners["maps"],
        postfix_policy=listeners["policy"],
    )


async def open_admin_pages(stack, nodes, client):
    """Start a web server, and return a browser in which an admin has logged in."""
    server = await nodes.start_web_server(key=WEB_KEY)
    http = aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar())
    admin = WebVisitor(await stack.enter_async_context(http), server.services.options.url)
    await admin.get(await create_login_link(client, WEB_KEY, ""))
    return admin


async def test_a_domain_from_a_page_receives_mail(tmp_path):
    """Nothing is restarted for the domain, and its mail does not depend on the meta group."""
    if reason := postfix_instance.find_missing_requirement():
        pytest.skip(reason)
    async with AsyncExitStack() as stack:
        nodes = await start_nodes(stack, tmp_path)
        client = await stack.enter_async_context(nodes.client())
        addresses = (f"127.0.0.1:{port}" for port in ports.choose(4))
        listeners = dict(zip(("lmtp", "maps", "sasl", "policy"), addresses, strict=True))
        main = postfix_settings("mail.example.org", ["example.org"], **listeners)[0]
        main = {name: value for name, value in main.items() if "_tls_" not in name}
        postfix = await stack.enter_async_context(postfix_instance.run_postfix(main, {}))
        gateway = await start_gateway(nodes, listeners)
        admin = await open_admin_pages(stack, nodes, client)
        await client.create_account("postmaster")  # An empty cluster defers unknown domains.
        assert await send(postfix, "early@tenant.example") == 454

        assert (await admin.post("/admin/domains/new", name="tenant.example")).status == 303
        await client.create_account(ANNA)
        assert await send(postfix, ANNA) == 250
        assert await send(postfix, "nobody@tenant.example") == 550
        assert (await admin.post("/admin/domains/suspend?name=tenant.example")).status == 303
        assert await send(postfix, ANNA) == 450
        assert (await admin.post("/admin/domains/resume?name=tenant.example")).status == 303

        await nodes.stop(3)
        groups = {each.group for node in nodes.running.values() for each in node.replicas()}
        assert META_GROUP not in groups
        await wait_until(lambda: nodes.leader != 0)
        assert await send(postfix, ANNA) == 250
        await gateway.stop(0)
        assert await send(postfix, "anna+outage@tenant.example") == 451
        await start_gateway(nodes, listeners)
        assert await send(postfix, ANNA) == 250
        await DomainStore(client).create(DomainRecord("alias.example", alias_of="tenant.example"))
        assert await send(postfix, "anna@alias.example") == 250
        assert (await client.get_account(ANNA, consistency=Consistency.LEASE)).usage.messages == 4
        assert not postfix.relayed


def test_domains_survive_a_split_and_a_restore(tmp_path, monkeypatch):
    """The restored domains join those of the new cluster, and their account stays hidden."""
    store = f"--store {tmp_path}/backup"
    monkeypatch.chdir(tmp_path)
    with run_up(tmp_path, 1):
        invoke("domain add tenant.example")
        invoke("domain add alias.example --alias-of tenant.example")
        invoke(f"account create {ANNA}")
        invoke("shard split s1 --wait")
        assert ANNA in invoke("account resolve anna@alias.example").output
        invoke(f"backup create {store}")
    (tmp_path / "new").mkdir()
    monkeypatch.chdir(tmp_path / "new")
    with run_up(tmp_path / "new", 1):
        invoke("domain add later.example")
        assert "API tokens" not in invoke(f"restore cluster {store}").output
        assert ANNA in invoke("account resolve anna@alias.example").output
        assert "later.example" in invoke("domain list").output
        assert "$web" not in invoke("account list").output

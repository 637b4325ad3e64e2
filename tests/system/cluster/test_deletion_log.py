"""`mailraft audit deletions` traces each way of deleting mail to its cause, on real processes."""

from __future__ import annotations

import asyncio
import imaplib
import json
import poplib
import ssl
import time

import aiohttp
import pytest

from cli_runner import run_line
from jmap_site import PASSWORD, JmapTestClient
from mailraft.client import Consistency
from mailraft.client.ids import request_ids
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority, web_key
from mailraft.passwords.hashes import hash_password
from mailraft.v1 import mailbox_pb2, message_service_pb2, message_service_pb2_grpc
from mailraft.web.records.second_factor import generate_code
from mailraft.wire.credentials import open_channel
from mailraft.wire.server.access import Role
from waiting import wait_until
from web_site import WebVisitor

ALICE = "alice@example.org"
BOSS = "boss@example.org"
SECRET = "the content of a message"  # noqa: S105
DEADLINE_S = 30


async def _run_command(cluster, line, status=0):
    options = f"--server {cluster.router_address} --certs {cluster.certs_folder}"
    result = await asyncio.to_thread(run_line, f"{line} {options}")
    assert result.exit_code == status, result.output
    return result


async def _read_report(cluster, status=0):
    result = await _run_command(cluster, f"audit deletions {ALICE} -o json", status)
    return json.loads(result.stdout)


def _delete_over_imap(cluster):
    host, _, port = cluster.imap_address.rpartition(":")
    with imaplib.IMAP4(host, int(port), timeout=DEADLINE_S) as imap:
        imap.starttls(ssl.create_default_context(cafile=cluster.certs_folder / "ca.pem"))
        imap.login(ALICE, PASSWORD)
        imap.select("INBOX")
        imap.store("1", "+FLAGS", r"\Deleted")
        assert imap.expunge()[0] == "OK"
        imap.create("Taxes")
        assert imap.delete("Taxes")[0] == "OK"


def _delete_over_pop3(cluster):
    host, _, port = cluster.pop3_address.rpartition(":")
    pop3 = poplib.POP3(host, int(port), timeout=DEADLINE_S)
    pop3.stls(ssl.create_default_context(cafile=cluster.certs_folder / "ca.pem"))
    pop3.user(ALICE)
    pop3.pass_(PASSWORD)
    pop3.dele(1)
    pop3.quit()


async def _delete_over_jmap(cluster, http):
    jmap = JmapTestClient(http, cluster.jmap_session_url.partition("/.well-known")[0], ALICE)
    await jmap.connect()
    oldest = await jmap.call("Email/query", sort=[{"property": "receivedAt"}], limit=1)
    assert (await jmap.call("Email/set", destroy=oldest["ids"]))["destroyed"]


async def _delete_with_stub(cluster, address, message_id):
    request = message_service_pb2.ExpungeMessagesRequest(
        account_id=ALICE, request_id=request_ids.next()
    )
    request.messages.ids.ids.append(message_id)
    async with open_channel(address, cluster.credentials("shop")) as channel:
        stub = message_service_pb2_grpc.MessageServiceStub(channel)
        assert (await stub.ExpungeMessages(request, timeout=DEADLINE_S)).destroyed_ids


async def _delete_on_the_pages(cluster, http):
    await _run_command(
        cluster, f"admin add {BOSS} --key-file {cluster.certs_folder / web_key.FILE_NAME}"
    )
    visitor = WebVisitor(http, cluster.web_url.rstrip("/"))
    assert (await visitor.post("/login", name=BOSS, password=PASSWORD)).status == 303
    secret = (await visitor.get("/login/code")).find_totp_secret()
    await visitor.post("/login/code", code=generate_code(secret, time.time_ns() // 1_000_000))
    path = "/admin/accounts/delete?name=alice%40example.org"
    assert (await visitor.post(path, confirmation=ALICE)).status in (200, 303)


async def _list_inbox(mail):
    page = await mail.list_messages(ALICE, "INBOX", consistency=Consistency.LINEARIZABLE)
    return [each.id for each in page.messages]


def _find_login(cluster, record):
    """Return the line of the mail log to which the session of a record leads."""
    texts = (each.read_text("utf-8") for each in cluster.logs_folder.iterdir())
    lines = [line for text in texts for line in text.splitlines() if record["session"] in line]
    [login] = [each for each in map(json.loads, lines) if each["event"] == "login"]
    return login


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_each_deletion_is_traced_to_its_cause(tmp_path):
    """The records name the certificate, the user and the login, and survive the account."""
    ports = dict.fromkeys(("imap_port", "lmtp_port", "pop3_port", "jmap_port", "web_port"), 0)
    async with (
        LocalCluster(tmp_path / "cluster", LocalOptions(nodes=3, shards=1, **ports)) as cluster,
        aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http,
    ):
        await cluster.wait_ready()
        authority.ensure(cluster.certs_folder, [("shop", Role.SERVICE)])
        async with cluster.client(deadline_s=DEADLINE_S) as mail:
            for name in (ALICE, BOSS):
                await mail.create_account(name)
                await mail.set_password(name, hash_password(PASSWORD))
            await mail.append(ALICE, [f"Subject: {SECRET}\r\n\r\n{SECRET}\r\n".encode()] * 11)

            await asyncio.to_thread(_delete_over_imap, cluster)
            await asyncio.to_thread(_delete_over_pop3, cluster)
            await _delete_over_jmap(cluster, http)
            ids = await _list_inbox(mail)
            await _run_command(cluster, f"mail expunge {ALICE} {ids.pop()} --yes")
            for address in (cluster.router_address, *map(cluster.address_of, cluster.nodes)):
                await _delete_with_stub(cluster, address, ids.pop())
            rule = mailbox_pb2.Retention(max_messages=1)
            await mail.update_mailbox(ALICE, "INBOX", retention=rule)

            async def has_expired():
                return len(await _list_inbox(mail)) == 1

            await wait_until(has_expired)
        await _delete_on_the_pages(cluster, http)

        report = await _read_report(cluster)
        records = report["records"]
        fields = ("action", "messages", "caller", "protocol", "user")
        assert [tuple(map(each.get, fields)) for each in records] == [
            ("expunge", 1, "gateway/gateway", "imap", ALICE),
            ("delete_mailbox", 0, "gateway/gateway", "imap", ALICE),
            ("expunge", 1, "gateway/gateway", "pop3", ALICE),
            ("expunge", 1, "gateway/gateway", "jmap", ALICE),
            ("expunge", 1, "service/client", None, None),
            *[("expunge", 1, "service/shop", None, None)] * 4,
            ("set_retention", None, "service/client", None, None),
            ("expire", 2, None, None, None),
            ("delete_account", 1, "web/web", "web", BOSS),
        ]
        assert report["complete"]
        assert records[1]["mailbox"] == "Taxes"
        stubs = records[5:9]
        assert len({each["serial"] for each in stubs}) == 1
        forwarders = sorted(each.get("via", "").partition("/")[0] for each in stubs)
        assert forwarders == ["", "node", "node", "router"]
        for record in (each for each in records if "user" in each):
            login = _find_login(cluster, record)
            assert (login["protocol"], login["client"]) == (record["protocol"], "127.0.0.1")
        text = (await _run_command(cluster, f"audit deletions {ALICE}")).stdout
        assert f"imap {records[0]['session']}" in text
        files = list(cluster.folder.glob("*/audit.jsonl.deletions-*/*.jsonl"))
        assert len(files) == 3
        assert not any(SECRET in each.read_text("utf-8") for each in files)

        cluster.kill(3)
        [problem] = (await _read_report(cluster, status=3))["logs"][2]["problems"]
        assert "its log was not read" in problem
        cluster.start(3)
        await cluster.wait_ready()

        async def reports_the_crash():
            return "stopped before" in (await _read_report(cluster, 3))["logs"][2]["problems"][0]

        await wait_until(reports_the_crash)

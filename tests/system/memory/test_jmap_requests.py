"""Sends oversized and deeply nested JMAP requests to a gateway process with limited memory."""

from __future__ import annotations

import asyncio
import io
import json
import resource
import time
from pathlib import Path

import aiohttp
import pytest
from tests.system.memory.test_peak_memory import BUDGET_BYTES, read_memory_bytes

from jmap_site import PASSWORD, JmapTestClient
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.gateway.jmap.core import limits
from mailraft.passwords.hashes import hash_password
from mailraft.wire.memory import MIB

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ACCOUNT = "alice@example.org"
DEADLINE_S = 300
# A body that repeats one of these units up to maxSizeRequest gets the given error.
UNITS = {
    b"[": "limit",
    b'{"a":': "limit",
    b"{},": "limit",
    b'"ab",': "limit",
    b"9": "notJSON",
    b'\\"': "notJSON",
}


def _encode(calls):
    return json.dumps({"using": limits.CAPABILITIES, "methodCalls": calls}).encode()


def _generate_requests(account_id):
    """Yield the description, the body and the expected error of each request."""
    for unit, error in UNITS.items():
        yield f"10 MB of {unit.decode()}", unit * (limits.REQUEST_MAX_BYTES // len(unit)), error
    yield "maxSizeRequest + 1", _encode([]).ljust(limits.REQUEST_MAX_BYTES + 1), "limit"
    yield "40,000 nested arrays", b"[" * 40_000 + b"]" * 40_000, "notJSON"
    yield "10,000 calls", _encode([["Core/echo", {}, "0"]] * 10_000), "limit"
    arguments = {"accountId": account_id, "ids": [f"M{each}" for each in range(90_000)]}
    yield "90,000 IDs", _encode([["Email/get", arguments, "0"]]), "requestTooLarge"
    nested = {}
    for _ in range(25):
        nested = {"operator": "NOT", "conditions": [nested]}
    arguments = {"accountId": account_id, "filter": nested}
    yield "25 nested filters", _encode([["Email/query", arguments, "0"]]), "unsupportedFilter"
    calls = [["Core/echo", {"text": "x" * 100}, "0"]]
    for number in range(1, limits.CALLS_MAX):
        reference = {"resultOf": str(number - 1), "name": "Core/echo", "path": ""}
        calls.append(["Core/echo", {"#a": reference, "#b": reference}, str(number)])
    yield "doubling references", _encode(calls), "invalidResultReference"


async def _read_error(user, body, *, chunked=None):
    """Return the type of the error of a request, or that of its last call."""
    headers = {"Content-Type": "application/json"}
    status, response = await user.fetch(
        "POST", "/jmap/api", headers=headers, data=io.BytesIO(body), chunked=chunked
    )
    if status == 200:
        return response["methodResponses"][-1][1]["type"]
    if status == 503:
        return "serverUnavailable"
    assert status == 400, response
    return response["type"].removeprefix("urn:ietf:params:jmap:error:")


async def _check_refusals(user):
    for description, body, expected in _generate_requests(user.account_id):
        started_s = time.monotonic()
        assert await _read_error(user, body) == expected, description
        print(f"  {description:22} {expected:24} {time.monotonic() - started_s:.3f} s")
    for description, body, expected in _generate_requests(user.account_id):
        # Without Content-Length, the gateway cannot refuse a body before it has read it.
        copies = range(limits.CONCURRENT_REQUESTS_MAX)
        refusals = await asyncio.gather(*(_read_error(user, body, chunked=True) for _ in copies))
        assert set(refusals) - {"serverUnavailable"} == {expected}, description


async def test_hostile_requests_are_refused_within_the_memory_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request gets its error, alone or concurrently, and the largest Email still fits."""
    start = ChildProcess.start

    def start_with_budget(child: ChildProcess) -> None:
        child.settings["memory_budget_bytes"] = str(BUDGET_BYTES)
        start(child)

    monkeypatch.setattr(ChildProcess, "start", start_with_budget)
    options = LocalOptions(nodes=1, shards=1, imap_port=0, lmtp_port=0, jmap_port=0)
    async with LocalCluster(tmp_path, options) as cluster, aiohttp.ClientSession() as http:
        await cluster.wait_ready(DEADLINE_S)
        async with cluster.client(deadline_s=DEADLINE_S) as client:
            await client.create_account(ACCOUNT)
            await client.set_password(ACCOUNT, hash_password(PASSWORD))
        user = JmapTestClient(http, f"http://{cluster.jmap_address}", ACCOUNT)
        await user.connect()
        [gateway] = [each for each in cluster.children() if "gateway" in each.name]
        idle_bytes = read_memory_bytes(gateway, "VmRSS")
        # The kernel's limit also counts pages that are not resident, such as those of stacks.
        limit_bytes = read_memory_bytes(gateway, "VmData") + BUDGET_BYTES - idle_bytes
        resource.prlimit(gateway.pid, resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
        print(f"\nJMAP gateway: {idle_bytes // MIB} MiB, limited to {BUDGET_BYTES // MIB} MiB")

        await _check_refusals(user)
        print(f"  peak after the refusals: {read_memory_bytes(gateway, 'VmHWM') // MIB} MiB")

        blob_id = await user.upload(bytes(range(256)) * (limits.ATTACHMENTS_MAX_BYTES // 256))
        created = await user.create("Email", user.make_draft(attachments=[{"blobId": blob_id}]))
        [attachment] = (await user.get("Email", created["id"], "attachments"))["attachments"]
        assert attachment["size"] == limits.ATTACHMENTS_MAX_BYTES
        peak_bytes = read_memory_bytes(gateway, "VmHWM")
        print(f"  peak after the largest Email: {peak_bytes // MIB} MiB")
        assert peak_bytes <= BUDGET_BYTES
        assert "Traceback" not in gateway.log_path.read_text("utf-8")

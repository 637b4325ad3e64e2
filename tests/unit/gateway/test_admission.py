"""Tests that every protocol takes a seat for its work, and how it reports a refusal."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from imap_client import connect_client
from jmap_site import run_jmap_site
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient, errors
from mailraft.gateway.common import admission
from mailraft.gateway.pop3.settings import Pop3Options
from managesieve_client import PASSWORD_HASH, connect
from pop3_client import connect_pop3
from session_gateways import run_full_gateway
from virtual_time import in_virtual_time
from waiting import wait_until

# A seat must not expire because the machine is slow.
pytestmark = pytest.mark.usefixtures("clock")

TEXT = b"Subject: hello\r\n\r\ntext\r\n"
LARGE = TEXT + (b"x" * 998 + b"\r\n") * 12_000  # This exceeds the buffers of a socket.
LOOPBACK = "127.0.0.1:0"


class RecordedSeat:
    def __init__(self, held: list[RecordedSeat]) -> None:
        self._held = held
        held.append(self)

    def release(self, *, succeeded: bool) -> None:
        self._held.remove(self)


class ScriptedQueue:
    """A queue that records its seats, and refuses the kinds of work in `refused`."""

    def __init__(self) -> None:
        self.refused: set[str] = set()
        self.requests: list[tuple[str, str, str]] = []
        self.sizes: dict[str, int] = {}
        self.held: list[RecordedSeat] = []

    async def acquire(
        self, caller: str, account: str, kind: str, budget_s: float, *, size_bytes: int
    ) -> RecordedSeat:
        self.requests.append((caller, account, kind))
        self.sizes[kind] = size_bytes
        if kind in self.refused and budget_s < math.inf:
            raise errors.OverloadedError(retry_after_ms=100)
        return RecordedSeat(self.held)


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> ScriptedQueue:
    """Return the queue of the gateways that start from now on."""
    scripted = ScriptedQueue()
    monkeypatch.setattr(admission, "FairQueue", lambda *_, **__: scripted)
    return scripted


@pytest.fixture
async def ports(
    node: str, store: AsyncClient, queue: ScriptedQueue
) -> AsyncIterator[dict[str, int]]:
    """Give alice a password and a message, and yield the ports of a gateway."""
    await store.set_password("alice", PASSWORD_HASH)
    await store.deliver(TEXT, to=["alice"])
    pop3 = Pop3Options(address=LOOPBACK, plain_login=True)
    async with run_full_gateway(
        node, pop3=pop3, postfix_maps=LOOPBACK, postfix_policy=LOOPBACK
    ) as listening:
        yield listening
    assert not queue.held


async def test_lmtp_defers_a_recipient_or_a_message(ports, queue) -> None:
    """The connection delivers the next message, and has no seat while it waits for the data."""
    reader, writer = await asyncio.open_connection("127.0.0.1", ports["lmtp"])

    async def send(data: bytes) -> bytes:
        writer.write(data + b"\r\n")
        while (line := await reader.readline())[3:4] == b"-":
            pass
        return line

    with closing(writer):
        await reader.readline()
        await send(b"LHLO mx")
        for refused, expected in (({"DATA"}, b"451 4.3.2"), (set(), b"250 2.0.0")):
            await send(b"MAIL FROM:<>")
            queue.refused = {"RCPT"}
            assert (await send(b"RCPT TO:<alice@example.org>")).startswith(b"451 4.3.2")
            queue.refused = refused
            assert (await send(b"RCPT TO:<Alice+x@example.org>")).startswith(b"250")
            assert (await send(b"DATA")).startswith(b"354")
            assert not queue.held
            assert (await send(TEXT + b".")).startswith(expected)
    assert set(queue.requests) == {("lmtp", "alice", "RCPT"), ("lmtp", "alice", "DATA")}
    assert queue.sizes == {"RCPT": 0, "DATA": len(TEXT)}


async def test_a_refused_imap_command_has_the_effects_of_a_failure(ports, queue) -> None:
    """Pipelined commands act neither on an earlier search result nor on the previous mailbox."""
    async with connect_client(ports["imap"]) as imap:
        await imap.ok("SELECT INBOX")
        await imap.ok("SEARCH RETURN (SAVE) ALL")
        queue.refused = {"SearchCommand", "SelectCommand", "LogoutCommand"}
        assert "NO [UNAVAILABLE]" in (await imap("SEARCH RETURN (SAVE) DRAFT"))[-1]
        assert await imap.ok("FETCH $ (UID)") == []
        closed, refusal = await imap("SELECT Other")
        assert "[CLOSED]" in closed
        assert "NO [UNAVAILABLE]" in refusal
        assert (await imap("FETCH 1 (UID)"))[-1].startswith("BAD")
        assert "Logging out" in (await imap("LOGOUT"))[0]


async def test_imap_commands_without_a_failure_are_not_refused(ports, queue) -> None:
    """RFC 9051 lists only OK and BAD for them."""
    async with connect_client(ports["imap"]) as imap:
        queue.refused = {"CapabilityCommand", "CloseCommand", "EnableCommand", "NoopCommand"}
        for command in ("CAPABILITY", "ENABLE QRESYNC", "SELECT INBOX", "NOOP", "UNSELECT"):
            await imap.ok(command)


async def test_imap_has_no_seat_while_it_waits_for_input(ports, queue, store) -> None:
    """That includes a literal and IDLE, whose updates take seats of their own."""
    async with connect_client(ports["imap"]) as imap:
        await imap.ok("SELECT INBOX")
        imap.send(f"a APPEND INBOX {{{len(TEXT)}}}\r\n")
        assert (await imap.read_line()).startswith("+")
        assert not queue.held
        imap.send(TEXT + b"\r\nb IDLE\r\n")
        await imap.read_until_tag("a")
        assert (await imap.read_line()).startswith("+")
        await store.deliver(TEXT, to=["alice"])
        assert "3 EXISTS" in await imap.read_line()
        assert not queue.held
    assert ("imap", "alice", "updates") in queue.requests
    assert queue.sizes["AppendCommand"] == len(TEXT)
    assert queue.sizes["IdleCommand"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["imap", "pop3"])
async def test_a_stalled_download_has_no_seat(ports, queue, store, protocol) -> None:
    """It is completed when the client reads again, even if the queue is then overloaded."""
    await store.deliver(LARGE, to=["alice"])
    is_imap = protocol == "imap"
    kind = "FetchCommand" if is_imap else "RETR"
    async with (connect_client if is_imap else connect_pop3)(ports[protocol]) as client:
        client.writer.transport.pause_reading()
        command = b"a SELECT INBOX\r\nb FETCH 2 BODY.PEEK[]\r\n" if is_imap else b"RETR 2\r\n"
        client.writer.write(command)
        await wait_until(lambda: (protocol, "alice", kind) in queue.requests and not queue.held)
        queue.refused = {kind}
        client.writer.transport.resume_reading()
        if is_imap:
            assert (await client.read_until_tag("b"))[-1].startswith("OK")
        else:
            assert (await client.read(multi_line=True)).data == LARGE
    assert queue.requests.count((protocol, "alice", kind)) > 1


async def test_pop3_keeps_a_message_whose_retrieval_was_refused(ports, queue) -> None:
    """DELE fails until RETR has succeeded. QUIT is never refused."""
    async with connect_pop3(ports["pop3"]) as pop3:
        queue.refused = {"RETR"}
        assert (await pop3("RETR 1")).result == "-ERR SYS/TEMP"
        assert (await pop3("DELE 1")).result == "-ERR SYS/TEMP"
        queue.refused = {"QUIT"}
        assert (await pop3("RETR 1")).data == TEXT
        assert (await pop3("DELE 1")).result == "+OK"
        assert "1 messages deleted" in (await pop3("QUIT")).text


async def test_managesieve_says_trylater(ports, queue) -> None:
    """The session remains usable."""
    async with connect(ports["managesieve"]) as client:
        queue.refused = {"LISTSCRIPTS"}
        assert (await client("LISTSCRIPTS")).result == "NO TRYLATER"
        queue.refused = set()
        await client.ok("LISTSCRIPTS")


@pytest.mark.parametrize(
    ("listener", "query", "expected"),
    [
        ("postfix_maps", b"19:mailboxes alice@a.b,", b"TEMP OVERLOADED"),
        ("postfix_policy", b"recipient=alice@a.b\n\n", b"action=DUNNO"),
    ],
)
async def test_a_refused_lookup_bounces_no_mail(ports, queue, listener, query, expected) -> None:
    """Postfix defers the mail, or leaves the check of the quota to LMTP."""
    queue.refused = {"mailboxes", "quota"}
    reader, writer = await asyncio.open_connection("127.0.0.1", ports[listener])
    with closing(writer):
        writer.write(query)
        writer.write_eof()
        assert expected in await reader.read()
    assert [each[:2] for each in queue.requests] == [("postfix", "alice")]


@pytest.mark.slow
async def test_jmap_responds_with_503(tmp_path, queue) -> None:
    """Every resource but the push stream can be refused, and an open stream has no seat."""
    async with run_jmap_site(tmp_path) as site:
        user = await site.add_user()
        blob_id = await user.upload(TEXT)
        queue.refused = {"session", "api", "upload", "download", "push"}
        for method, path, options in (
            ("GET", "/.well-known/jmap", {}),
            ("POST", "/jmap/api", {"json": {"using": [], "methodCalls": []}}),
            ("POST", f"/jmap/upload/{user.account_id}", {"data": TEXT}),
            ("GET", f"/jmap/download/{user.account_id}/{blob_id}/f", {}),
        ):
            async with user.open(method, path, **options) as response:
                assert response.status == 503
                assert int(response.headers["Retry-After"]) > 0
        assert queue.sizes["upload"] == len(TEXT)
        assert queue.sizes["api"] == len('{"using": [], "methodCalls": []}')
        queue.refused = set()
        assert await user.download(blob_id) == (200, TEXT)
        async with user.open("GET", "/jmap/events?types=*&closeafter=no&ping=0") as response:
            assert response.status == 200
            await wait_until(lambda: not queue.held)


@in_virtual_time
async def test_a_seat_expires_and_is_taken_again(clock, queue) -> None:
    """A command that hangs in the store does not keep the others from starting."""
    with admission.GatewayAdmission().create_seat("imap") as seat:
        await seat.take("alice", "FetchCommand")
        clock.advance(2 * admission.SEAT_EXPIRY_S)
        await wait_until(lambda: not queue.held)
        await seat.checkpoint()
        assert len(queue.held) == 1
    await seat.checkpoint()
    await wait_until(lambda: not queue.held)
    assert len(queue.requests) == 2


async def test_a_long_response_queues_again(clock, queue) -> None:
    """The other commands of its account get a turn after each time slice."""
    with admission.GatewayAdmission().create_seat("imap") as seat:
        await seat.take("alice", "FetchCommand")
        for expected in (1, 2):
            clock.advance(0.6 * admission.SLICE_S)
            await seat.checkpoint()
            assert len(queue.requests) == expected


@in_virtual_time
async def test_large_deliveries_take_turns_beside_a_quiet_protocol() -> None:
    """Two of them are enough to make an IMAP user quiet, and a third one then waits."""
    shared = admission.GatewayAdmission()
    seats = [shared.create_seat("lmtp") for _ in range(3)]
    for seat in seats[:2]:
        await seat.take("alice", "large DATA", len(LARGE))
    with shared.create_seat("imap") as seat:
        await seat.take("bob", "FetchCommand")
    third = asyncio.create_task(seats[2].take("alice", "large DATA", len(LARGE)))
    await asyncio.sleep(0)
    assert shared.queue.count_calls()["lmtp", "alice"] == (2, 1)
    for seat in seats[:2]:
        seat.release()
    await third
    seats[2].release()


def test_the_same_user_of_two_tenants_has_two_queues() -> None:
    """Only a local domain is removed, and any key of Postfix has a printable name."""
    addresses = AddressResolver(None, ["example.org"])
    names = ["Info+a@Example.org", "info@tenant.test", "\udcff@example.org"]
    derived = [admission.derive_queue_name(addresses, each) for each in names]
    assert derived == ["info", "info@tenant.test", "?"]

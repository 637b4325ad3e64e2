"""Runs examples/go/inbox.go against real processes, and counts the round trips of its screens."""

import asyncio
import re
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from email.message import EmailMessage
from pathlib import Path

import grpc
import pytest

import commands
from local_up import run_up
from mailraft.client import AsyncClient, MailboxRole
from mailraft.v1.batch_pb2 import ExecuteRequest
from mailraft.v1.change_pb2 import WatchRequest
from waiting import wait_until

PAGE = (Path(__file__).parents[3] / "docs/inbox.md").read_text("utf-8")
ANNA = "anna@example.org"
BEN = "ben@example.org"
TEAM = "help@example.org"
PASSWORD = "correct horse"  # noqa: S105
PERMISSIONS = re.search(r"with the permissions `(.+?)`", PAGE)[1]
SETUP_COMMANDS = (
    f"account create {ANNA} --password-stdin",
    f"account create {BEN} --password-stdin",
    f"share create {TEAM} --member {ANNA}",
    f"certs issue desk --permissions {PERMISSIONS} --domains example.org",
)
FILE_CONTENT = bytes(range(256)) * 8192  # A download of this size has several chunks.
DEADLINE_S = 120  # This only ends a test that hangs.

pytestmark = pytest.mark.timeout(900)  # Go compiles gRPC the first time.


class CountingProxy(grpc.GenericRpcHandler):
    """Forwards gRPC calls, so that they are counted outside the example, and injects faults."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.calls: list[list[str]] = []  # Each round trip has its method and its batch items.
        self.losing: set[str] = set()  # The next response of each of these methods is lost.
        self.rewrites: dict[str, Callable[[bytes], bytes]] = {}  # Each applies to one request.
        self.uncounted: set[str] = set()
        self._channel = channel

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        path = handler_call_details.method
        name = path.rpartition("/")[2]

        async def forward(requests, context):
            request = await anext(aiter(requests))  # The example sends one request in each call.
            if name not in self.uncounted:
                self.calls.append([name, *(list_items(request) if name == "Execute" else ())])
            call = self._channel.stream_stream(path)()
            try:
                await call.write(self.rewrites.pop(name, bytes)(request))
                if name != "Watch":
                    await call.done_writing()
                async for response in call:
                    if name in self.losing:
                        self.losing.remove(name)
                        await context.abort(grpc.StatusCode.UNAVAILABLE, "the response was lost")
                    yield response
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details(), tuple(error.trailing_metadata()))
            finally:
                call.cancel()

        return grpc.stream_stream_rpc_method_handler(forward)


def list_items(request: bytes) -> list[str]:
    """Return the methods of the items of a batch."""
    items = ExecuteRequest.FromString(request).items
    return [each.WhichOneof("request").title().replace("_", "") for each in items]


@dataclass
class Terminal:
    """Drives the example, and records the round trips of each screen."""

    process: asyncio.subprocess.Process
    proxy: CountingProxy
    screens: dict[str, list[list[str]]] = field(default_factory=dict)

    def enter(self, line: str) -> None:
        self.proxy.calls.clear()
        self.process.stdin.write(f"{line}\n".encode())

    async def read_until(self, end: str) -> str:
        data = await asyncio.wait_for(self.process.stdout.readuntil(end.encode()), DEADLINE_S)
        return data.decode()

    async def run(self, line: str, screen: str = "") -> str:
        """Enter a line, and return what the example prints before its next prompt."""
        self.enter(line)
        output = await self.read_until("\n> ")
        if screen:
            self.record(screen)
        return output.removesuffix("\n> ")

    def record(self, screen: str) -> None:
        """Attribute the calls since the last line to a screen, whose calls must never vary."""
        assert self.screens.setdefault(screen, self.proxy.calls.copy()) == self.proxy.calls
        self.proxy.calls.clear()

    async def run_to_failure(self, line: str) -> str:
        """Enter a line that ends the example, and return its error."""
        self.enter(line)
        _, error = await asyncio.wait_for(self.process.communicate(), DEADLINE_S)
        assert self.process.returncode == 1
        return error.decode()


@dataclass
class InboxSite:
    """Holds a cluster of one node, and starts the example behind the proxy."""

    directory: Path
    address: str
    proxy: CountingProxy
    mail: AsyncClient
    processes: list[asyncio.subprocess.Process] = field(default_factory=list)

    async def start(self) -> Terminal:
        process = await asyncio.create_subprocess_exec(
            "build/inbox",
            ".mailraft/certs",
            self.address,
            cwd=self.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self.processes.append(process)
        terminal = Terminal(process, self.proxy)
        await terminal.read_until("\n> ")
        return terminal

    async def deliver(self, subject: str, text: str = "Hello.", **headers: str) -> None:
        """Deliver a message from Ben to Anna. The one with the subject Photos has a file."""
        message = EmailMessage()
        for name, value in {"From": BEN, "To": ANNA, "Subject": subject, **headers}.items():
            message[name.replace("_", "-")] = value
        message.set_content(text)
        if subject == "Photos":
            message.add_attachment(FILE_CONTENT, "application", "zip", filename="Zürich.zip")
        await self.mail.deliver(message.as_bytes(), [ANNA])

    async def list_subjects(self, account: str, role: MailboxRole = MailboxRole.INBOX) -> list[str]:
        page = await self.mail.query_messages(account, role)
        return [row.message.derived.envelope.subject for row in page.rows]


@pytest.fixture
async def site(go_example: Path) -> AsyncIterator[InboxSite]:
    """Yield a site whose proxy calls the router with only the permissions that the page names."""
    certs = go_example / ".mailraft/certs"

    def read(name: str) -> bytes:
        return (certs / name).read_bytes()

    async with AsyncExitStack() as stack:
        router = stack.enter_context(run_up(go_example, 1))["router"]
        for command in SETUP_COMMANDS:
            await commands.run(*command.split(), directory=go_example, stdin=f"{PASSWORD}\n")
        desk = grpc.ssl_channel_credentials(read("ca.pem"), read("desk.key"), read("desk.pem"))
        options = [("grpc.ssl_target_name_override", "mailraft")]
        channel = await stack.enter_async_context(grpc.aio.secure_channel(router, desk, options))
        proxy = CountingProxy(channel)
        server = grpc.aio.server(handlers=[proxy])
        identity = grpc.ssl_server_credentials([(read("node-1.key"), read("node-1.pem"))])
        port = server.add_secure_port("127.0.0.1:0", identity)
        await server.start()
        stack.push_async_callback(server.stop, None)
        mail = await stack.enter_async_context(AsyncClient(router, certs=certs, deadline_s=60))
        running = InboxSite(go_example, f"127.0.0.1:{port}", proxy, mail)
        yield running
        for process in running.processes:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


def read_stated_screens() -> dict[str, tuple[list[str], int]]:
    """Return the calls and the round trips that the page states for each screen."""
    rows = re.findall(r"(?m)^\| (.+?) \| (.+?) \| (\d+) \|$", PAGE)
    return {
        screen: (re.findall(r"\b[A-Z]\w+\b(?!\.)", calls), int(trips))
        for screen, calls, trips in rows
    }


def parse(output: str) -> dict[str, tuple[str, str]]:
    """Return the ID and the description of each folder or thread by its name, in their order."""
    rows = re.findall(r'(?m)^(\S+) "(.*)": (.*)$', output)
    return {name: (identifier, description) for identifier, name, description in rows}


def describe(output: str) -> list[str]:
    """Return the folders and threads of an output without their IDs."""
    return [f"{name}: {description}" for name, (_, description) in parse(output).items()]


async def check_reading(site: InboxSite, terminal: Terminal, folders: dict[str, str]) -> str:
    """Check the lists, a thread and a download, and return the ID of the newest message."""
    listed = await terminal.run(f"list {folders['INBOX']}", "Message list")
    assert describe(listed) == [
        "Photos: 1 unread of 1, flagged false",
        "Re: Lunch: 2 unread of 2, flagged false",
    ]
    found = await terminal.run("search from:ben NOON", "Search")
    assert describe(found) == ["Lunch: 2 unread of 2, flagged false"]

    opened = await terminal.run(f"open {parse(found)['Lunch'][0]}", "Open a thread")
    assert re.fullmatch(r'\S+ "At noon\?\\n"\n\S+ "Or later\.\\n"\nmarked 2 as \$seen', opened)

    opened = await terminal.run(f"open {parse(listed)['Photos'][0]}", "Open a thread")
    message, part = re.search(r'(\S+) part (\S+): "Zürich.zip", 2097152 bytes', opened).groups()
    saved = await terminal.run(f"save {message} {part} photos.zip", "Download an attachment")
    assert saved == "saved photos.zip"
    assert (site.directory / "photos.zip").read_bytes() == FILE_CONTENT
    return message


async def check_sending(site: InboxSite, terminal: Terminal, message: str) -> None:
    """Check a reply and a new message, and that a retry sends no second message."""
    assert await terminal.run(f"reply {message} Nice.", "Reply or send") == f"queued for {BEN}"
    assert await terminal.run(f"send {BEN} Coffee", "Reply or send") == f"queued for {BEN}"
    site.proxy.losing.add("SendMessage")
    await terminal.run(f"send {BEN} Tea")
    assert site.proxy.calls == [["SendMessage"], ["SendMessage"]]
    assert await site.list_subjects(ANNA, MailboxRole.SENT) == ["Tea", "Coffee", "Re: Photos"]

    async def has_arrived() -> bool:
        return sorted(await site.list_subjects(BEN)) == ["Coffee", "Re: Photos", "Tea"]

    await wait_until(has_arrived, DEADLINE_S, poll_s=0.2)


async def check_moving(site: InboxSite, terminal: Terminal, folders: dict[str, str]) -> None:
    """Check that a thread is flagged with its reply, and moves to the Trash and back without it."""
    thread, _ = parse(await terminal.run(f"list {folders['INBOX']}"))["Photos"]
    assert await terminal.run(f"flag {thread}", "Mark") == "marked 2 as $flagged"
    assert await terminal.run(f"move {thread} {folders['Trash']}", "Move") == "moved 1"
    assert await site.list_subjects(ANNA) == ["Re: Lunch", "Lunch"]
    trash = await terminal.run(f"list {folders['Trash']}")
    assert describe(trash) == ["Photos: 0 unread of 1, flagged true"]
    opened = await terminal.run(f"open {thread}")
    assert "Zürich.zip" in opened
    assert "Nice." not in opened
    assert await terminal.run(f"move {thread} {folders['INBOX']}", "Move") == "moved 1"
    listed = await terminal.run(f"list {folders['INBOX']}")
    assert describe(listed)[0] == "Photos: 0 unread of 2, flagged true"


async def check_watching(site: InboxSite, terminal: Terminal) -> None:
    """Check that the list follows new mail and an expunge, also across a broken stream."""

    async def read_update() -> str:
        output = await terminal.read_until(" threads\n")
        page = await site.mail.query_messages(ANNA, collapse_threads=True)
        assert list(parse(output))[-len(page.rows) :] == [
            row.message.derived.envelope.subject for row in page.rows
        ]
        assert output.endswith(f"\n{len(page.rows)} of {page.total} threads\n")
        return output

    terminal.enter("watch")
    await terminal.read_until("subscribed\n")
    terminal.record("Subscribe to changes")
    await site.deliver("Re: Re: Lunch", In_Reply_To="<lunch@example.org>")
    update = describe(await read_update())
    assert update[0] == "INBOX: 1 unread of 4"
    assert update[-2] == "Re: Re: Lunch: 1 unread of 3, flagged false"
    terminal.record("Show a change")

    site.proxy.losing.add("Watch")
    await site.deliver("Missed")
    assert "Missed" in await read_update()
    assert [each[0] for each in site.proxy.calls] == ["Watch", "Execute"]

    # The store refuses the state of another account as too old.
    foreign_state = (await site.mail.query_messages(BEN)).state

    def replace_subscribed_state(data: bytes) -> bytes:
        request = WatchRequest.FromString(data)
        request.subscribe.since_state = foreign_state
        return request.SerializeToString()

    def replace_listed_state(data: bytes) -> bytes:
        request = ExecuteRequest.FromString(data)
        request.items[1].list_query_changes.since_state = foreign_state
        return request.SerializeToString()

    site.proxy.calls.clear()
    site.proxy.rewrites["Execute"] = replace_listed_state
    await site.deliver("Old list")
    assert "Old list" in await read_update()
    assert [each[0] for each in site.proxy.calls] == ["Execute", "ListMailboxes", "QueryMessages"]

    site.proxy.calls.clear()
    site.proxy.rewrites["Watch"] = replace_subscribed_state
    site.proxy.losing.add("Watch")
    await site.deliver("Old subscription")
    assert "Old subscription" in await read_update()
    await terminal.read_until("subscribed\n")
    assert site.proxy.calls == [["Watch"], ["ListMailboxes"], ["QueryMessages"], ["Watch"]]

    for number in range(50):
        await site.deliver(f"Note {number}")
        await read_update()
    newest = (await site.mail.query_messages(ANNA)).rows[0].message.id
    site.proxy.calls.clear()
    await site.mail.expunge_messages(ANNA, [newest])
    assert "Old subscription" in await read_update()  # This row was on the second page.
    assert [each[0] for each in site.proxy.calls] == ["Execute", "QueryMessages"]


async def check_access(site: InboxSite) -> None:
    """Check that the principal limits the user, and that a new password ends the session."""
    terminal = await site.start()
    assert "Unauthenticated" in await terminal.run_to_failure(f"{ANNA} wrong horse")

    terminal = await site.start()
    await terminal.run(f"{ANNA} {PASSWORD}")
    assert "INBOX" in parse(await terminal.run(f"account {TEAM}"))
    assert await terminal.run(f"send {BEN} From the team") == f"queued for {BEN}"
    assert await terminal.run(f"account {BEN}") == f"using {BEN}"  # No folder is visible.
    assert "PermissionDenied" in await terminal.run_to_failure(f"send {ANNA} Forged")

    terminal = await site.start()
    await terminal.run(f"{ANNA} {PASSWORD}")
    await site.mail.change_password(ANNA, "battery staple")
    assert "Unauthenticated" in await terminal.run_to_failure("session")


async def test_go_inbox(site: InboxSite) -> None:
    """Each screen shows the right mail, with the calls and the round trips that the page states."""
    await site.deliver("Lunch", "At noon?", Message_ID="<lunch@example.org>")
    await site.deliver("Re: Lunch", "Or later.", In_Reply_To="<lunch@example.org>")
    await site.deliver("Photos", Message_ID="<photos@example.org>")
    terminal = await site.start()
    greeting = await terminal.run(f"{ANNA.upper()} {PASSWORD}", "Log in")
    assert greeting.startswith(f"shared: {TEAM}\n")
    assert await terminal.run("session", "Check the session") == "the session is valid"
    site.proxy.uncounted.add("ResolveUser")  # In a slow run, the periodic check meets any screen.
    listed = await terminal.run("folders", "Folder list")
    assert describe(listed)[0] == "INBOX: 3 unread of 3"
    folders = {name: identifier for name, (identifier, _) in parse(listed).items()}
    assert set(folders) == {"INBOX", "Sent", "Drafts", "Trash", "Junk", "Archive"}

    message = await check_reading(site, terminal, folders)
    await check_sending(site, terminal, message)
    await check_moving(site, terminal, folders)
    await check_watching(site, terminal)
    counted = {
        screen: ([name for call in calls for name in call], len(calls))
        for screen, calls in terminal.screens.items()
    }
    assert counted == read_stated_screens()

    terminal.process.kill()
    await check_access(site)

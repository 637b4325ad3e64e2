"""A mail client that knows only what the server has sent, and caches it as RFC 7162 describes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.sim.imap_model.model import FaultError, Flags, Mailbox, ModelReport

from imap_client import ImapTestClient
from imap_gateway import PASSWORD

_NUMBERED = re.compile(r"\* (\d+) (EXISTS|EXPUNGE|FETCH)\b(.*)", re.DOTALL)
_NO_EXPUNGES = ("FETCH", "STORE", "SEARCH", "SORT")
_NOTIFY = "NOTIFY SET (selected (MessageNew (UID FLAGS) MessageExpunge FlagChange))"


def find_number(name: str, text: str) -> int:
    """Return the number that follows `name` in an IMAP response, or 0 if there is none."""
    match = re.search(rf"\b{name} \(?(\d+)", text)
    return int(match[1]) if match else 0


def parse_flags(text: str) -> Flags | None:
    r"""Return the flags of a FETCH response without \Recent, or None if it has none."""
    match = re.search(r"\bFLAGS \(([^)]*)\)", text)
    return frozenset(match[1].lower().split()) - {"\\recent"} if match else None


def expand(sequence_set: str) -> list[int]:
    """Return the numbers of a sequence set in their order."""
    spans = [[int(end) for end in part.split(":")] for part in sequence_set.split(",")]
    return [number for span in spans for number in range(min(span), max(span) + 1)]


@dataclass
class ViewEntry:
    """The UID and flags that a client knows for one sequence number. A UID of 0 means unknown."""

    uid: int = 0
    flags: Flags | None = None


@dataclass
class MailboxCache:
    """The state of a mailbox that a client keeps between sessions for resynchronization."""

    uid_validity: int
    modseq: int
    flags: dict[int, Flags] = field(default_factory=dict)


class ModelClient:
    """A simulated IMAP client that builds its view of a mailbox only from the server's responses.

    `extension` is "", "CONDSTORE" or "QRESYNC", and `push` is "", "IDLE" or "NOTIFY".
    """

    def __init__(
        self, name: str, extension: str, push: str, report: ModelReport, log: list[str]
    ) -> None:
        self.name, self.extension, self.push = name, extension, push
        self._report, self._log = report, log
        self.connection: ImapTestClient | None = None
        self.mailbox = ""
        self.view: list[ViewEntry] = []
        self.idling = False
        self.caches: dict[str, MailboxCache] = {}
        self.modseq = self._uid_validity = 0
        self._fetched_modseq = 0  # The highest MODSEQ since the last tagged response.

    async def connect(self, port: int, account: str) -> None:
        """Open a connection and log in."""
        self.connection = ImapTestClient(
            *await asyncio.open_connection("127.0.0.1", port, limit=2**20)
        )
        await self.connection.read_line()
        await self.ok(f"LOGIN {account} {PASSWORD}")
        if self.extension:
            await self.ok(f"ENABLE {self.extension}")

    def disconnect(self) -> None:
        """Drop the connection without LOGOUT."""
        self._log.append(f"{self.name} disconnects")
        self.leave_mailbox()
        if self.connection is not None:
            self.connection.writer.close()
        self.connection, self.idling = None, False

    def leave_mailbox(self) -> None:
        """Leave the selected mailbox, and cache its messages up to the first that is not fetched
        yet.
        """
        if self.mailbox:
            cache = self.caches[self.mailbox] = MailboxCache(self._uid_validity, self.modseq)
            for entry in self.view:
                if not entry.uid or entry.flags is None:
                    break
                cache.flags[entry.uid] = entry.flags
        self.mailbox, self.view, self._fetched_modseq = "", [], 0

    async def send(
        self, command: str, *literals: bytes, on_tagged: Callable[[str], None] | None = None
    ) -> list[str]:
        """Run an IMAP command, apply its responses to the client's view, and return them.

        If `on_tagged` is given, it is called with the tagged response before the responses are
        applied.
        """
        assert self.connection is not None
        self._log.append(f"{self.name} C: {command:.200}")
        lines = await self.connection(command, *literals)
        if on_tagged is not None:
            on_tagged(lines[-1])
        for line in lines:
            self._apply(line, expunges_allowed=not command.startswith(_NO_EXPUNGES))
        self.modseq, self._fetched_modseq = max(self.modseq, self._fetched_modseq), 0
        return lines

    async def ok(
        self, command: str, *literals: bytes, on_tagged: Callable[[str], None] | None = None
    ) -> list[str]:
        """Run an IMAP command, check that its result is OK, and return its responses."""
        lines = await self.send(command, *literals, on_tagged=on_tagged)
        self._report.check(lines[-1].startswith("OK"), f"{self.name}: {command}: {lines[-1]}")
        return lines

    async def select(self, mailbox: str) -> None:
        """Select a mailbox, and update the cache with the cheapest commands that are available."""
        if self.push == "NOTIFY":
            await self.ok("NOTIFY NONE")
        self.leave_mailbox()
        cache = self.caches.get(mailbox, MailboxCache(0, 0))
        known = f" 1:{max(cache.flags)}" if len(cache.flags) % 2 else ""
        resync = self.extension == "QRESYNC" and cache.uid_validity
        options = f" (QRESYNC ({cache.uid_validity} {cache.modseq}{known}))" if resync else ""
        lines = await self.ok(f"SELECT {mailbox}{options}")
        text = "\n".join(lines)
        self._uid_validity = find_number("UIDVALIDITY", text)
        count = int(re.findall(r"\* (\d+) EXISTS", text)[-1])
        cached = dict(cache.flags) if cache.uid_validity == self._uid_validity else {}
        if not self.extension:
            cached = {}
        elif cached:
            self._report.check(self.modseq >= cache.modseq, "HIGHESTMODSEQ went back")
            await self._resynchronize(cached, cache.modseq, lines)
        self._report.check(len(cached) <= count, f"{self.name} has cached expunged messages")
        self.view = [ViewEntry(uid, flags) for uid, flags in cached.items()]
        self.view += [ViewEntry() for _ in range(count - len(cached))]
        self.mailbox = mailbox
        await self.fetch_unknown()
        if self.push == "NOTIFY":
            await self.ok(_NOTIFY)

    async def _resynchronize(self, cached: dict[int, Flags], modseq: int, lines: list[str]) -> None:
        if self.extension == "CONDSTORE":
            lines = await self.ok(f"UID FETCH 1:* (FLAGS) (CHANGEDSINCE {modseq})")
            search_response = next(
                each for each in await self.ok("UID SEARCH ALL") if each.startswith("* SEARCH")
            )
            for uid in cached.keys() - set(map(int, search_response.split()[2:])):
                del cached[uid]
        for line in lines:
            if line.startswith("* VANISHED (EARLIER) "):
                for uid in expand(line.split()[-1]):
                    cached.pop(uid, None)
            elif (uid := find_number("UID", line)) in cached and " FETCH " in line:
                cached[uid] = parse_flags(line) or frozenset()

    async def fetch_unknown(self) -> None:
        """Fetch the UID and flags of those messages for which the client does not know them yet."""
        unknown = [n for n, each in enumerate(self.view, 1) if not each.uid or each.flags is None]
        if unknown:
            await self.ok(f"FETCH {','.join(map(str, unknown))} (UID FLAGS)")

    async def start_idle(self) -> None:
        """Send IDLE and wait for the continuation request."""
        assert self.connection is not None
        self.connection.send("idle IDLE\r\n")
        self.idling = True
        while not (await self.receive()).startswith("+"):
            pass

    async def stop_idle(self) -> None:
        """Send DONE and wait for the tagged response."""
        assert self.connection is not None
        self.connection.send("DONE\r\n")
        self.idling = False
        while not (await self.receive()).startswith("idle OK"):
            pass
        self.modseq, self._fetched_modseq = max(self.modseq, self._fetched_modseq), 0

    async def receive(self) -> str:
        """Wait for one response from the server, apply it to the client's view, and return it."""
        assert self.connection is not None
        line = await self.connection.read_line()
        self._report.check(line, f"{self.name}: the connection ended without BYE")
        self._apply(line, expunges_allowed=True)
        return line

    async def receive_updates(self, mailbox: Mailbox) -> None:
        """In IDLE or with NOTIFY, wait until the view equals the model, and then end any IDLE."""
        if self.idling or self.push == "NOTIFY":
            while differences := self.find_differences(mailbox):
                try:
                    await self.receive()
                except TimeoutError:
                    raise FaultError(f"{self.name} got no update: {differences}") from None
            if self.idling:
                await self.stop_idle()

    def find_differences(self, mailbox: Mailbox) -> list[str]:
        """Describe how the client's view contradicts a mailbox of the model."""
        expected = mailbox.flags_by_uid()
        if len(self.view) != len(expected):
            return [f"{len(self.view)} messages instead of {len(expected)}"]
        return [
            f"{entry} instead of UID {uid} with {set(flags)}"
            for entry, (uid, flags) in zip(self.view, expected.items(), strict=True)
            if entry.uid not in (0, uid) or entry.flags not in (None, flags)
        ]

    def _apply(self, line: str, *, expunges_allowed: bool) -> None:
        self._log.append(f"{self.name} S: {line:.200}")
        if "[HIGHESTMODSEQ " in line:
            self.modseq, self._fetched_modseq = find_number("HIGHESTMODSEQ", line), 0
        if not self.mailbox:
            return
        if line.startswith("* VANISHED ") and "(EARLIER)" not in line:
            self._report.check(expunges_allowed and self.extension == "QRESYNC", f"illegal {line}")
            self._apply_vanished(expand(line.rsplit(maxsplit=1)[-1]))
        elif match := _NUMBERED.match(line):
            number, kind = int(match[1]), match[2]
            if kind == "EXISTS":
                self._report.check(number >= len(self.view), f"{line} lowers the count")
                self.view += [ViewEntry() for _ in range(number - len(self.view))]
                return
            self._report.check(1 <= number <= len(self.view), f"{line}: no such sequence number")
            if kind == "FETCH":
                self._apply_fetch(self.view[number - 1], match[3])
            else:
                self._report.check(
                    expunges_allowed and self.extension != "QRESYNC", f"illegal {line}"
                )
                del self.view[number - 1]

    def _apply_fetch(self, entry: ViewEntry, data: str) -> None:
        if uid := find_number("UID", data):
            self._report.check(entry.uid in (0, uid), f"UID {entry.uid} turned into {uid}")
            entry.uid = uid
        if (flags := parse_flags(data)) is not None:
            entry.flags = flags
        self._fetched_modseq = max(self._fetched_modseq, find_number("MODSEQ", data))

    def _apply_vanished(self, uids: list[int]) -> None:
        for uid in uids:
            # If the UID is unknown, it belongs to the last entry before the next higher UID.
            end = next((n for n, each in enumerate(self.view) if each.uid > uid), len(self.view))
            known = end and self.view[end - 1].uid in (0, uid)
            position = next(
                (n for n in range(end) if self.view[n].uid == uid), end - 1 if known else -1
            )
            self._report.check(position >= 0, f"VANISHED {uid} is not in the mailbox")
            del self.view[position]

"""The state that the operations of one scenario share: the model, the sessions and the servers."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from tests.sim.imap_model.client import ModelClient
from tests.sim.imap_model.model import FaultError, Flags, Mailbox, Membership, Message
from tests.sim.imap_model.sharing.model import (
    NO_RIGHTS,
    Account,
    Folder,
    Group,
    Rights,
    SharingReport,
)
from tests.sim.imap_model.sharing.site import Site

from mailraft.client import Consistency, MessageView


def build_message(subject: str) -> bytes:
    """Return the only content that a message with this subject may have."""
    # A message of more than 1 MiB is transferred between accounts as an upload.
    lines = 80_000 if subject.startswith("large") else 1
    return f"Subject: {subject}\r\n\r\n".encode() + f"text of {subject}\r\n".encode() * lines


def count_subjects(*mailboxes: Mailbox) -> Counter[str]:
    """Count the copies of each message in some mailboxes."""
    return Counter(each.message.subject for box in mailboxes for each in box.messages.values())


class UserSession(ModelClient):
    """A client of one user. `rights` are those that the user has had since selecting `folder`."""

    def __init__(self, world: World, user: Account, extension: str = "", push: str = "") -> None:
        name = f"{user.name.partition('@')[0]}:{extension or 'plain'}:{push}"
        super().__init__(name, extension, push, world.report, world.log)
        self.user, self.port, self.rights = user, 0, NO_RIGHTS
        self.folder: Folder | None = None

    def leave_mailbox(self) -> None:
        super().leave_mailbox()
        self.folder = None

    async def select_folder(self, folder: Folder) -> None:
        """Select a mailbox, and check the result of the resynchronization."""
        await self.select(folder.get_name(self.user))
        self.folder, self.rights = folder, folder.get_rights(self.user)
        self.check_view()

    def check_view(self) -> None:
        """Check that the client's view of the selected mailbox equals the model."""
        differences = self.find_differences(self.folder.mailbox)
        self._report.check_equal(differences, [], f"the view of {self.name}")

    async def expect(self, allowed: bool, command: str, *literals: bytes) -> list[str]:
        """Run a command, and check that it succeeds if it is allowed and is refused otherwise."""
        lines = await self.send(command, *literals)
        self._report.check_equal(lines[-1][:2], "OK" if allowed else "NO", f"{self.name} {command}")
        self._report.check(not lines[-1].startswith(("NO [SERVERBUG", "NO [UNAVAIL")), lines[-1])
        self._report.events["allowed commands" if allowed else "refused commands"] += 1
        return lines


class World:
    """Holds the model, and keeps the sessions and the store comparable with it."""

    def __init__(self, site: Site, seed: int, report: SharingReport) -> None:
        self.site, self.random, self.report = site, random.Random(seed), report
        self.log: list[str] = []
        self.users: list[Account] = []  # These can log in, and are in the domain.
        self.teams: list[Account] = []
        self.groups: list[Group] = []
        self.sessions: list[UserSession] = []
        self._subjects = 0

    @property
    def owners(self) -> list[Account]:
        return [*self.users, *self.teams]

    def list_folders(self, user: Account | None = None, rights: str = "") -> list[Folder]:
        """Return all mailboxes of the domain, or those on which a user has certain rights."""
        folders = (folder for owner in self.owners for folder in owner.folders.values())
        return [each for each in folders if user is None or Rights(rights) <= each.get_rights(user)]

    def choose_folder(self, user: Account, rights: str) -> Folder:
        """Choose a mailbox, preferably a shared one on which the user has these rights."""
        shared = [each for each in self.list_folders(user, rights) if each.owner is not user]
        prefers_shared = shared and self.random.random() < 0.75
        return self.random.choice(shared if prefers_shared else self.list_folders())

    def create_subject(self, kind: str = "mail") -> str:
        self._subjects += 1
        return f"{kind}-{self._subjects}"

    async def run_command(self, line: str) -> None:
        """Run a `mailraft` command, and add it to the transcript."""
        self.log.append(f"$ mailraft {line}")
        await self.site.run_command(line)

    async def prepare(self, session: UserSession) -> None:
        """Connect a session, or wait for the updates that the server must push to it."""
        if session.connection is None:
            session.port = self.random.choice(self.site.ports)
            await session.connect(session.port, session.user.name)
        elif session.folder:
            await session.receive_updates(session.folder.mailbox)

    @asynccontextmanager
    async def connect(self, user: Account) -> AsyncIterator[UserSession]:
        """Yield an additional session of a user."""
        session = UserSession(self, user)
        try:
            await self.prepare(session)
            yield session
        finally:
            session.disconnect()

    async def check_revocations(self) -> None:
        """Check that each session has ended that may no longer read its selected mailbox."""
        for session in self.sessions:
            if session.folder:
                session.rights &= session.folder.get_rights(session.user)
                if "r" not in session.rights:
                    await self.expect_end(session)

    async def expect_end(self, session: UserSession) -> None:
        """Check that the server ends an IDLE, or else refuses the session's next read."""
        if session.idling or session.push == "NOTIFY":
            self.report.events["waiting sessions that were ended"] += 1
            try:
                while not (await session.receive()).startswith("* BYE"):
                    pass
            except TimeoutError:
                raise FaultError(f"{session.name} still waits in {session.folder}") from None
        else:
            self.report.events["reads directly after a revocation"] += 1
            reads = ("FETCH 1:* BODY.PEEK[]", "FETCH 1:* (FLAGS ENVELOPE)", "SEARCH ALL")
            lines = await session.send(f"UID {self.random.choice(reads)}")
            self.report.check(lines[0].startswith(("* BYE", "NO")), f"{session.name} still reads")
        session.disconnect()

    async def read_stored(self, folder: Folder, *, check_bodies: bool = False) -> Mailbox:
        """Read a mailbox through the API, which is independent of the gateways and their caches."""
        mail, owner, level = self.site.mail, folder.owner.name, Consistency.LINEARIZABLE
        found = await mail.find_mailbox(owner, folder.path, consistency=level)
        messages = {}
        async for each in mail.iter_messages(owner, found.id, view=MessageView.FULL):
            [place], subject = each.memberships, each.derived.envelope.subject
            flags = Flags(keyword.replace("$", "\\") for keyword in each.keywords)
            messages[place.uid] = Membership(Message(subject, flags), place.deleted)
            if check_bodies:
                body = await mail.fetch_body(owner, each.id)
                self.report.check(body == build_message(subject), f"{subject} has another body")
        return Mailbox(dict(sorted(messages.items())), found.uid_next)

    def check_nothing_lost(self, expected: Counter[str], stored: Counter[str]) -> None:
        """Count the expected messages that are not stored as lost, and fail if there are any."""
        self.report.lost += (expected - stored).total()
        self.report.check_equal(sorted(expected - stored), [], "lost mails")

    async def audit(self, folders: Iterable[Folder], *, check_bodies: bool = False) -> None:
        """Check that the store holds exactly the messages, UIDs and flags of the model."""
        for folder in folders:
            stored = await self.read_stored(folder, check_bodies=check_bodies)
            self.check_nothing_lost(count_subjects(folder.mailbox), count_subjects(stored))
            self.report.check_equal(describe(stored), describe(folder.mailbox), str(folder))


def describe(mailbox: Mailbox) -> dict[int, tuple[str, ...]]:
    """Return the subject and the flags of each message, by UID."""
    return {
        uid: (each.message.subject, *sorted(each.flags)) for uid, each in mailbox.messages.items()
    }
